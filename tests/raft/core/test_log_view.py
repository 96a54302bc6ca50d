"""Tests of `LogView`, the Raft core's record of the blocks in the log."""

import pytest

from copycat.errors import InvariantError
from copycat.raft.core.log_view import LogView


@pytest.fixture
def log() -> LogView:
    """Entries 1 to 10 in blocks of two: terms 1, 1, 3, 3, 4; chains 101 to 105; sizes 10 to 50."""
    log = LogView()
    for number, term in enumerate((1, 1, 3, 3, 4)):
        log.append(1 + 2 * number, 2, term, 101 + number, 10 * (number + 1))
    return log


def test_empty_log_has_zero_index_term_and_checksum() -> None:
    log = LogView()
    assert (log.base_index, log.base_term, log.base_checksum) == (0, 0, 0)
    assert (log.last_index, log.last_term, log.last_checksum) == (0, 0, 0)
    assert (log.term_at(0), log.checksum_at(0), log.term_at(1), log.checksum_at(1)) == (0, 0, None, None)
    assert (log.block_end_at_or_below(0), log.block_end_at_or_below(9), log.index_before_term(0)) == (0, 0, 0)


def test_log_has_a_term_per_entry_and_a_checksum_per_block_end(log: LogView) -> None:
    assert (log.last_index, log.last_term, log.last_checksum) == (10, 4, 105)
    assert [log.term_at(index) for index in range(-1, 12)] == [None, 0, 1, 1, 1, 1, 3, 3, 3, 3, 4, 4, None]
    assert [log.checksum_at(index) for index in range(12)] == [
        *(0, None, 101, None, 102, None, 103, None, 104, None, 105, None)
    ]


def test_index_is_rounded_down_to_the_nearest_block_boundary(log: LogView) -> None:
    assert [log.block_end_at_or_below(index) for index in range(13)] == [0, 0, 2, 2, 4, 4, 6, 6, 8, 8, 10, 10, 10]


def test_only_block_ends_and_the_base_index_are_boundaries(log: LogView) -> None:
    assert [log.term_and_checksum_at(index) for index in range(-1, 12)] == [
        *(None, (0, 0), None, (1, 101), None, (1, 102), None, (3, 103), None, (3, 104), None, (4, 105), None)
    ]
    log.discard_to(4)
    assert [log.term_and_checksum_at(index) for index in range(2, 8)] == [
        None,
        None,
        (1, 102),
        None,
        (3, 103),
        None,
    ]
    log.reset(20, 5, 7)
    assert [log.term_and_checksum_at(index) for index in (4, 19, 20, 21)] == [None, None, (5, 7), None]


def test_conflict_hint_is_the_index_before_the_terms_first_entry(log: LogView) -> None:
    assert [log.index_before_term(index) for index in range(11)] == [0, 0, 0, 0, 0, 4, 4, 4, 4, 8, 8]
    for index in (-1, 11):
        with pytest.raises(InvariantError, match="outside the log"):
            log.index_before_term(index)


def test_block_range_has_at_least_one_whole_block_and_respects_the_byte_limit(log: LogView) -> None:
    assert log.blocks_within_size(1, 1) == (2, 10)
    assert log.blocks_within_size(1, 29) == (2, 10)
    assert log.blocks_within_size(1, 30) == (4, 30)
    assert log.blocks_within_size(3, 20 + 30 + 40) == (8, 90)
    assert log.blocks_within_size(3, 1 << 20) == (10, 140)
    assert log.blocks_within_size(9, 1 << 20) == (10, 50)


@pytest.mark.parametrize("first", [0, 2, 10, 11])
def test_block_range_must_start_at_a_block_boundary(log: LogView, first: int) -> None:
    with pytest.raises(InvariantError, match="first index of a block"):
        log.blocks_within_size(first, 100)


def test_truncate_after_drops_later_blocks_and_allows_new_appends(log: LogView) -> None:
    log.truncate_after(4)
    assert (log.last_index, log.last_term, log.last_checksum) == (4, 1, 102)
    assert (log.term_at(5), log.checksum_at(6), log.blocks_within_size(3, 1 << 20)) == (None, None, (4, 20))
    log.append(5, 1, 2, 99, 7)
    assert (log.last_index, log.last_term, log.last_checksum, log.blocks_within_size(1, 1 << 20)) == (5, 2, 99, (5, 37))
    log.truncate_after(0)
    assert (log.last_index, log.last_term, log.last_checksum) == (0, 0, 0)


@pytest.mark.parametrize("index", [1, 3, 9, 11])
def test_truncation_must_be_at_a_block_boundary(log: LogView, index: int) -> None:
    with pytest.raises(InvariantError, match="between blocks"):
        log.truncate_after(index)
    assert log.last_index == 10


@pytest.mark.parametrize(("first", "count", "term"), [(10, 1, 4), (12, 1, 4), (11, 0, 4), (11, 1, 3)])
def test_append_rejects_a_block_that_does_not_continue_the_log(log: LogView, first: int, count: int, term: int) -> None:
    with pytest.raises(InvariantError):
        log.append(first, count, term, 7, 7)
    assert log.last_index == 10


def test_log_can_start_after_a_base_index() -> None:
    log = LogView(base_index=7, base_term=2, base_chain=77)
    assert (log.last_index, log.last_term, log.last_checksum) == (7, 2, 77)
    assert (log.term_at(7), log.checksum_at(7), log.index_before_term(7)) == (2, 77, 7)
    log.append(8, 2, 2, 88, 5)
    assert [log.term_at(index) for index in (6, 7, 8, 9, 10)] == [None, 2, 2, 2, None]
    assert [log.checksum_at(index) for index in (6, 7, 8, 9, 10)] == [None, 77, None, 88, None]
    log.append(10, 1, 2, 99, 5)
    assert [log.block_end_at_or_below(index) for index in (3, 7, 8, 9)] == [7, 7, 7, 9]
    assert log.index_before_term(9) == 7
    with pytest.raises(InvariantError, match="outside the log"):
        log.index_before_term(6)


def test_discarding_a_prefix_keeps_the_base_term_and_checksum() -> None:
    log = LogView()
    for first, term in ((1, 1), (3, 1), (5, 2)):
        log.append(first, 2, term, first * 10, 7)
    log.discard_to(4)
    assert (log.base_index, log.base_term, log.base_checksum, log.last_index) == (4, 1, 30, 6)
    assert (log.term_at(3), log.term_at(4), log.term_at(5), log.checksum_at(4)) == (None, 1, 2, 30)
    assert log.blocks_within_size(5, 100) == (6, 7)
    log.discard_to(6)
    assert (log.last_index, log.last_term, log.last_checksum) == (6, 2, 50)
    log.append(7, 1, 2, 70, 7)
    assert log.term_at(7) == 2


@pytest.mark.parametrize("index", [3, 7])
def test_discard_must_be_at_a_block_boundary(index: int) -> None:
    log = LogView()
    for first in (1, 3, 5):
        log.append(first, 2, 1, first, 7)
    with pytest.raises(InvariantError, match=f"end of a block, and index {index} is not"):
        log.discard_to(index)


def test_reset_empties_the_log_and_sets_a_new_base() -> None:
    log = LogView()
    log.append(1, 2, 5, 10, 7)
    log.reset(9, 3, 90)
    assert (log.base_index, log.last_index, log.last_term, log.last_checksum) == (9, 9, 3, 90)
    assert log.term_at(2) is None
