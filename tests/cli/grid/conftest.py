import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.grid.support import SCRATCH, Grid, map_lines, write_export


@pytest.fixture
def grid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Grid]:
    """A grid in a temporary working directory. The test ends with an error that lists all of its bad cells."""
    monkeypatch.chdir(tmp_path)
    for name in [each for each in os.environ if each.startswith("COPYCAT_")]:
        monkeypatch.delenv(name)
    SCRATCH.mkdir()
    for name in ("small", "other"):
        write_export(f"{name}.jsonl", map_lines(name, 3))
    grid = Grid()
    yield grid
    grid.kill_processes()
    assert not grid.bad_cells, "\n".join(grid.bad_cells)
