"""Tests of the leader's per-follower progress, flow control and quorum calculation."""

import heapq

import pytest

from copycat.raft.core.member_lists import agreed, majority
from copycat.raft.core.progress import PACE_FIRST, PACE_LEAST, Flow, Progress


@pytest.fixture
def streaming() -> Progress:
    """A member that has accepted an append, and has two more of 100 bytes on the way."""
    progress = Progress(next_index=4, contact_ms=0, match_index=3, probing=False)
    progress.sent(5, 100)
    progress.sent(8, 100)
    return progress


def test_a_member_is_probed_at_first_with_nothing_known_of_it() -> None:
    progress = Progress(next_index=9, contact_ms=5)
    assert (progress.match_index, progress.probing, progress.probe_sent) == (0, True, False)
    assert (progress.reachable, progress.refilling) == (True, False)
    assert (progress.acknowledged_round, progress.told_commit, progress.echo_ms) == (0, 0, 0)
    assert (progress.inflight_bytes, len(progress.inflight)) == (0, 0)


def test_a_probe_is_sent_once_and_moves_nothing_until_it_is_answered() -> None:
    progress = Progress(next_index=4, contact_ms=0)
    progress.sent(6, 50)
    assert (progress.probe_sent, progress.next_index, progress.inflight_bytes) == (True, 4, 50)
    progress.matched(3)
    progress.pipeline()
    assert (progress.probing, progress.probe_sent, progress.next_index) == (False, False, 7)


def test_an_answered_heartbeat_probe_streams_from_where_it_stood() -> None:
    progress = Progress(next_index=4, contact_ms=0)
    progress.pipeline()
    assert (progress.probing, progress.next_index) == (False, 4)


def test_a_stream_moves_on_with_what_is_sent(streaming: Progress) -> None:
    assert (streaming.next_index, streaming.inflight_bytes, streaming.probe_sent) == (9, 200, False)
    streaming.pipeline()
    assert streaming.next_index == 9


def test_what_is_matched_is_no_longer_in_flight(streaming: Progress) -> None:
    streaming.matched(4)
    assert (streaming.match_index, streaming.inflight_bytes) == (4, 200)
    streaming.matched(5)
    assert (streaming.match_index, streaming.next_index, streaming.inflight_bytes) == (5, 9, 100)
    streaming.matched(4)
    assert (streaming.match_index, streaming.inflight_bytes) == (5, 100)
    streaming.matched(12)
    assert (streaming.match_index, streaming.next_index, streaming.inflight_bytes) == (12, 13, 0)


def test_a_new_probe_forgets_what_was_on_the_way_and_stays_above_what_matches(streaming: Progress) -> None:
    streaming.probe(7)
    assert (streaming.probing, streaming.probe_sent, streaming.next_index) == (True, False, 7)
    assert (streaming.inflight_bytes, len(streaming.inflight)) == (0, 0)
    streaming.probe(2)
    assert streaming.next_index == 4


def test_what_a_member_has_lost_it_no_longer_matches(streaming: Progress) -> None:
    streaming.lost(5)
    assert streaming.match_index == 3
    streaming.lost(1)
    assert streaming.match_index == 1


def test_a_majority_is_more_than_half() -> None:
    assert [majority(voters) for voters in range(1, 8)] == [1, 2, 2, 3, 3, 4, 4]


@pytest.mark.parametrize(
    ("values", "expected"),
    [([7], 7), ([7, 3], 3), ([3, 9, 5], 5), ([4, 1, 3, 2], 2), ([5, 1, 4, 2, 3], 3), ([8, 8, 0], 8)],
)
def test_agreed_is_the_highest_value_that_a_majority_has_reached(values: list[int], expected: int) -> None:
    assert agreed(values) == expected


# -- how much may be on its way to a member ----------------------------------------------------------------------------

TRANSIT = 100
BLOCK = 200_000


class Way:
    """A link that carries `pace` bytes a millisecond, after `length` milliseconds; its member flushes for `disk`."""

    def __init__(self, pace: float, length: int = 1, disk: int = 0, block: int = BLOCK) -> None:
        self.flow = Flow()
        self.pace, self.length, self.disk, self.block = pace, length, disk, block
        self.now = self.round = self.carried = self.longest = 0
        self._free = 0.0
        self._answers: list[tuple[float, int, int]] = []  # when, round, sent

    def run(self, ms: int) -> float:
        """Send as much as may be, and a heartbeat every 100 ms. Returns the bytes carried in each."""
        before = self.carried
        for _ in range(ms):
            self.now += 1
            while self._answers and self._answers[0][0] <= self.now:
                _, number, sent = heapq.heappop(self._answers)
                if number > self.flow.answered_round:  # else its disk was slow, and a later round has been answered
                    self.longest = max(self.longest, self.now - sent)
                    self.flow.answer(number, self.now - sent, self.now, TRANSIT)
            while self.flow.room > 0:
                self._send(self.block)
            if self.now % 100 == 0:
                self._send(0)
        return (self.carried - before) / ms

    def _send(self, size: int) -> None:
        self.round += 1
        is_asked = size == 0 or self.flow.asks(size)
        self.flow.send(size, self.round, self.now, asked=is_asked)
        self._free = max(self._free, self.now) + size / self.pace
        self.carried += size
        wait = 2 * self.length + (0 if is_asked else self.disk)
        heapq.heappush(self._answers, (self._free + wait, self.round, self.now))


@pytest.mark.parametrize("length", [1, 20, 150])
@pytest.mark.parametrize("megabits", [20, 50, 100, 300, 1000])
def test_a_way_is_filled_and_nothing_waits_for_long_behind_what_fills_it(megabits: int, length: int) -> None:
    pace = megabits * 125
    way = Way(pace, length)
    way.run(3_000)
    way.longest = 0
    assert way.run(5_000) > 0.5 * pace
    assert way.longest <= 2 * length + 3 * TRANSIT + BLOCK / pace


@pytest.mark.parametrize("disk", [10, 200, 2_000])
def test_a_slow_disk_makes_no_way_look_narrow(disk: int) -> None:
    way = Way(12_500, disk=disk, block=20_000)
    way.run(3_000)
    assert way.flow.pace > 6_000


def test_a_way_that_becomes_slower_is_found_out_and_one_that_becomes_faster_too() -> None:
    way = Way(100_000)
    way.run(2_000)
    way.pace = 2_500
    way.run(5_000)
    assert way.flow.pace < 5_000
    way.pace = 50_000
    way.run(2_000)
    assert way.flow.pace > 20_000


def test_a_way_that_nobody_has_filled_for_a_while_is_taken_for_a_slow_one() -> None:
    flow = Flow()
    flow.send(1_000_000, 1, 0, asked=True)
    flow.answer(1, 2, 2, TRANSIT)
    assert flow.pace > 100 * PACE_FIRST
    flow.send(100, 2, 900, asked=True)
    flow.answer(2, 2, 902, TRANSIT)
    assert flow.pace > 100 * PACE_FIRST
    flow.send(100, 3, 1_100, asked=False)
    assert flow.pace == PACE_FIRST


def test_a_way_that_was_slow_for_a_moment_is_not_taken_for_a_slow_one_afterwards() -> None:
    flow = Flow()
    flow.send(0, 1, 0, asked=True)
    flow.answer(1, 5, 5, TRANSIT)
    flow.send(0, 2, 100, asked=True)
    flow.answer(2, 300, 400, TRANSIT)
    assert flow.pace < PACE_FIRST / 100
    for round in range(3, 15):
        flow.send(0, round, 200 * round, asked=True)
        flow.answer(round, 5, 200 * round + 5, TRANSIT)
    assert flow.pace == PACE_FIRST


def test_a_large_block_goes_alone() -> None:
    flow = Flow()
    flow.send(1_000_000, 1, 0, asked=True)
    assert flow.room == 0


def test_what_else_leaves_on_the_link_is_under_way_until_the_next_append_is_answered() -> None:
    flow = Flow()
    room = flow.room
    flow.send_beside(50_000)
    assert flow.room == room - 50_000
    flow.send(0, 1, 0, asked=True)
    assert flow.under_way > 50_000
    flow.answer(1, 45, 45, TRANSIT)
    assert flow.under_way == 0


def test_an_answer_says_that_all_before_it_has_arrived_and_a_late_one_nothing() -> None:
    flow = Flow()
    for round in (1, 2, 3):
        flow.send(1_000, round, 0, asked=True)
    flow.answer(2, 1, 1, TRANSIT)
    assert flow.under_way < 2_000
    left = flow.under_way
    flow.answer(1, 1, 2, TRANSIT)
    assert flow.under_way == left


def test_however_slow_a_way_is_heartbeats_alone_never_fill_it() -> None:
    flow = Flow(pace=PACE_LEAST)
    for round in range(10):
        flow.send(0, round, 100 * round, asked=True)
    assert flow.room > 0
