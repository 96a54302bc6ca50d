"""Tests of the leader's per-follower progress, flow control and quorum calculation."""

import heapq

import pytest

from copycat.raft.core.membership_log import quorum_size, quorum_value
from copycat.raft.core.progress import BYTES_PER_MS_MIN, INITIAL_BYTES_PER_MS, FlowControl, Progress


def available_bytes(flow):
    return max(0, flow.window_bytes - flow.in_transit_bytes)


@pytest.fixture
def streaming() -> Progress:
    """A member that has accepted an append, and has two more of 100 bytes on the way."""
    progress = Progress(next_index=4, acknowledged_round_sent_ms=0, match_index=3, probing=False)
    progress.record_sent(5, 100)
    progress.record_sent(8, 100)
    return progress


def test_new_progress_starts_in_the_probe_state() -> None:
    progress = Progress(next_index=9, acknowledged_round_sent_ms=5)
    assert (progress.match_index, progress.probing, progress.probe_sent) == (0, True, False)
    assert (progress.reachable, progress.is_recovering) == (True, False)
    assert (progress.acknowledged_round, progress.sent_commit_index, progress.echo_ms) == (0, 0, 0)
    assert (progress.inflight_bytes, len(progress.inflight)) == (0, 0)


def test_probe_does_not_advance_next_index_until_it_is_answered() -> None:
    progress = Progress(next_index=4, acknowledged_round_sent_ms=0)
    progress.record_sent(6, 50)
    assert (progress.probe_sent, progress.next_index, progress.inflight_bytes) == (True, 4, 50)
    progress.advance_match_index(3)
    progress.start_pipelining()
    assert (progress.probing, progress.probe_sent, progress.next_index) == (False, False, 7)


def test_pipelining_after_an_empty_probe_keeps_next_index() -> None:
    progress = Progress(next_index=4, acknowledged_round_sent_ms=0)
    progress.start_pipelining()
    assert (progress.probing, progress.next_index) == (False, 4)


def test_pipelined_sends_advance_next_index(streaming: Progress) -> None:
    assert (streaming.next_index, streaming.inflight_bytes, streaming.probe_sent) == (9, 200, False)
    streaming.start_pipelining()
    assert streaming.next_index == 9


def test_matched_entries_no_longer_count_as_in_flight(streaming: Progress) -> None:
    streaming.advance_match_index(4)
    assert (streaming.match_index, streaming.inflight_bytes) == (4, 200)
    streaming.advance_match_index(5)
    assert (streaming.match_index, streaming.next_index, streaming.inflight_bytes) == (5, 9, 100)
    streaming.advance_match_index(4)
    assert (streaming.match_index, streaming.inflight_bytes) == (5, 100)
    streaming.advance_match_index(12)
    assert (streaming.match_index, streaming.next_index, streaming.inflight_bytes) == (12, 13, 0)


def test_new_probe_clears_in_flight_data_and_stays_above_the_match_index(streaming: Progress) -> None:
    streaming.start_probing(7)
    assert (streaming.probing, streaming.probe_sent, streaming.next_index) == (True, False, 7)
    assert (streaming.inflight_bytes, len(streaming.inflight)) == (0, 0)
    streaming.start_probing(2)
    assert streaming.next_index == 4


def test_lost_entries_lower_the_match_index(streaming: Progress) -> None:
    streaming.lower_match_index(5)
    assert streaming.match_index == 3
    streaming.lower_match_index(1)
    assert streaming.match_index == 1


def test_quorum_is_more_than_half_of_the_voters() -> None:
    assert [quorum_size(voters) for voters in range(1, 8)] == [1, 2, 2, 3, 3, 4, 4]


@pytest.mark.parametrize(
    ("values", "expected"),
    [([7], 7), ([7, 3], 3), ([3, 9, 5], 5), ([4, 1, 3, 2], 2), ([5, 1, 4, 2, 3], 3), ([8, 8, 0], 8)],
)
def test_quorum_value_is_the_highest_value_reached_by_a_majority(values: list[int], expected: int) -> None:
    assert quorum_value(values) == expected


# -- how much may be on its way to a member ----------------------------------------------------------------------------

TRANSIT = 100
BLOCK = 200_000


class Way:
    """A link that carries `pace` bytes a millisecond, after `length` milliseconds; its member flushes for `disk`."""

    def __init__(self, pace: float, length: int = 1, disk: int = 0, block: int = BLOCK) -> None:
        self.flow = FlowControl()
        self.pace, self.length, self.disk, self.block = pace, length, disk, block
        self.now = self.round = self.answered_round = self.carried = self.longest = 0
        self._free = 0.0
        self._answers: list[tuple[float, int, int]] = []  # when, round, sent

    def run(self, ms: int) -> float:
        """Send as much as may be, and a heartbeat every 100 ms. Returns the bytes carried in each."""
        before = self.carried
        for _ in range(ms):
            self.now += 1
            while self._answers and self._answers[0][0] <= self.now:
                _, number, sent = heapq.heappop(self._answers)
                if number > self.answered_round:  # else its disk was slow, and a later round has been answered
                    self.answered_round = number
                    self.longest = max(self.longest, self.now - sent)
                    self.flow.record_response(number, self.now - sent, self.now, TRANSIT)
            while available_bytes(self.flow) > 0:
                self._send(self.block)
            if self.now % 100 == 0:
                self._send(0)
        return (self.carried - before) / ms

    def _send(self, size: int) -> None:
        self.round += 1
        is_asked = size == 0 or self.flow.needs_confirmation(size)
        self.flow.record_append(size, self.round, self.now, confirm=is_asked)
        self._free = max(self._free, self.now) + size / self.pace
        self.carried += size
        wait = 2 * self.length + (0 if is_asked else self.disk)
        heapq.heappush(self._answers, (self._free + wait, self.round, self.now))


@pytest.mark.parametrize("length", [1, 20, 150])
@pytest.mark.parametrize("megabits", [20, 50, 100, 300, 1000])
def test_flow_control_saturates_the_link_with_bounded_queueing_delay(megabits: int, length: int) -> None:
    pace = megabits * 125
    way = Way(pace, length)
    way.run(3_000)
    way.longest = 0
    assert way.run(5_000) > 0.5 * pace
    assert way.longest <= 2 * length + 3 * TRANSIT + BLOCK / pace


@pytest.mark.parametrize("disk", [10, 200, 2_000])
def test_slow_disk_does_not_collapse_the_bandwidth_estimate(disk: int) -> None:
    way = Way(12_500, disk=disk, block=20_000)
    way.run(3_000)
    assert way.flow.bytes_per_ms > 6_000


def test_bandwidth_estimate_tracks_link_speed_changes() -> None:
    way = Way(100_000)
    way.run(2_000)
    way.pace = 2_500
    way.run(5_000)
    assert way.flow.bytes_per_ms < 5_000
    way.pace = 50_000
    way.run(2_000)
    assert way.flow.bytes_per_ms > 20_000


def test_bandwidth_estimate_resets_after_the_link_was_underused() -> None:
    flow = FlowControl()
    flow.record_append(1_000_000, 1, 0, confirm=True)
    flow.record_response(1, 2, 2, TRANSIT)
    assert flow.bytes_per_ms > 100 * INITIAL_BYTES_PER_MS
    flow.record_append(100, 2, 900, confirm=True)
    flow.record_response(2, 2, 902, TRANSIT)
    assert flow.bytes_per_ms > 100 * INITIAL_BYTES_PER_MS
    flow.record_append(100, 3, 1_100, confirm=False)
    assert flow.bytes_per_ms == INITIAL_BYTES_PER_MS


def test_bandwidth_estimate_recovers_after_a_brief_delay() -> None:
    flow = FlowControl()
    flow.record_append(0, 1, 0, confirm=True)
    flow.record_response(1, 5, 5, TRANSIT)
    flow.record_append(0, 2, 100, confirm=True)
    flow.record_response(2, 300, 400, TRANSIT)
    assert flow.bytes_per_ms < INITIAL_BYTES_PER_MS / 100
    for round in range(3, 15):
        flow.record_append(0, round, 200 * round, confirm=True)
        flow.record_response(round, 5, 200 * round + 5, TRANSIT)
    assert flow.bytes_per_ms == INITIAL_BYTES_PER_MS


def test_large_block_uses_the_whole_send_window() -> None:
    flow = FlowControl()
    flow.record_append(1_000_000, 1, 0, confirm=True)
    assert available_bytes(flow) == 0


def test_other_traffic_counts_as_in_flight_until_the_next_append_response() -> None:
    flow = FlowControl()
    room = available_bytes(flow)
    flow.record_other_traffic(50_000)
    assert available_bytes(flow) == room - 50_000
    flow.record_append(0, 1, 0, confirm=True)
    assert flow.in_transit_bytes > 50_000
    flow.record_response(1, 45, 45, TRANSIT)
    assert flow.in_transit_bytes == 0


def test_response_clears_all_earlier_in_flight_data_and_a_late_response_is_ignored() -> None:
    flow = FlowControl()
    for round in (1, 2, 3):
        flow.record_append(1_000, round, 0, confirm=True)
    flow.record_response(2, 1, 1, TRANSIT)
    assert flow.in_transit_bytes < 2_000
    left = flow.in_transit_bytes
    flow.record_response(1, 1, 2, TRANSIT)
    assert flow.in_transit_bytes == left


def test_heartbeats_alone_never_fill_the_send_window() -> None:
    flow = FlowControl(bytes_per_ms=BYTES_PER_MS_MIN)
    for round in range(10):
        flow.record_append(0, round, 100 * round, confirm=True)
    assert available_bytes(flow) > 0
