"""Tests of splitting state entries into flat snapshot parts, and of reading them back."""

from typing import Any

import pytest

from copycat.resource import iter_parts, rows, section
from copycat.resource.state import PART_BYTES


@pytest.mark.parametrize("size", [0, 1, 100, PART_BYTES, 3 * PART_BYTES])
@pytest.mark.parametrize("kind", [bytes, str])
def test_entries_round_trip_through_size_limited_parts(kind: Any, size: int) -> None:
    value = b"x" * size if kind is bytes else "x" * size
    entries = [(number, value, None) for number in range(2_000)]
    parts = list(iter_parts(entries))

    assert [entry for part in parts for entry in rows(part, 3)] == entries
    weights = [sum(size + 16 for _ in rows(part, 3)) for part in parts]
    assert all(PART_BYTES <= weight < PART_BYTES + size + 16 for weight in weights[:-1])


def test_iter_parts_is_lazy() -> None:
    entries = iter([(number, bytes(PART_BYTES)) for number in range(3)])

    next(iter_parts(entries))
    assert next(entries)[0] == 1


def test_iter_parts_yields_nothing_for_empty_input() -> None:
    assert list(iter_parts([])) == []


def test_rows_rejects_part_with_incomplete_entry() -> None:
    with pytest.raises(ValueError, match="shorter"):
        list(rows([1, 2, 3], 2))


def test_section_labels_each_part_with_its_name() -> None:
    assert list(section("members", iter([[1], [2]]))) == [("members", [1]), ("members", [2])]
