"""The benchmark of shapes, without valgrind."""

from pathlib import Path

import pytest
from benchmarks import shapes
from benchmarks.instructions import Cases


@pytest.mark.slow
async def test_each_shape_arrives_unless_a_map_refuses_it(tmp_path: Path) -> None:
    names: list[str] = []

    async def run(cases: Cases) -> None:
        for name, case in cases.items():
            await case()
            names.append(name)

    await shapes.run_cells(str(tmp_path), "list of 30", run)

    assert {", ".join(each) for each in shapes.select_cells("list of 30")} - {*names} == {
        "named tuple, list of 30, map's value"
    }


def test_unannotated_result_is_compared_with_the_annotated_dataclass() -> None:
    counts = {
        "dataclass, alone, library": 100.0,
        "dataclass, alone, result": 1000.0,
        "attrs, alone, library": 200.0,
        "attrs, alone, unannotated result": 2900.0,
    }

    assert shapes.format_table("attrs, alone, unannotated", counts).splitlines()[2:] == [
        "| dataclass | alone | result | 1,000 | 100 | 1.00 | 1.00 |",
        "| attrs | alone | unannotated result | 2,900 | 200 | 2.90 | 3.00 |",
    ]
