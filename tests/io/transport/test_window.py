"""Tests that the send window keeps links of any speed busy while keeping queueing delay low."""

import pytest

from copycat.io.transport.connection import (
    LOW_LATENCY_DELAY_TARGET_SECONDS,
    PING_INTERVAL_BYTES_MIN,
    QUEUE_DELAY_TARGET_SECONDS,
    WINDOW_BYTES_INITIAL,
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    CongestionWindow,
)


class Link:
    """Carries so many bytes a second, after a delay, and echoes marks. Its own buffers hold whatever it is given."""

    def __init__(self, rate: float, delay: float) -> None:
        self.rate, self.delay = rate, delay
        self.now = self.free_at = 0.0
        self.echoes: list[tuple[float, int]] = []
        self.window = CongestionWindow()
        self.waits: list[float] = []
        self.has_small_calls = False

    def write(self, size: int) -> None:
        self.free_at = max(self.free_at, self.now) + size / self.rate
        self.waits.append(self.free_at - self.now)
        self.window.add_written_bytes(size)
        self.window.has_small_frame_bypassed_queue = self.has_small_calls
        self._mark()

    def _mark(self) -> None:
        if self.window.needs_ping:
            self.echoes.append((self.free_at + self.delay, self.window.record_ping_sent(self.now)))

    def carry(self, size: int, piece: int = PING_INTERVAL_BYTES_MIN) -> float:
        """Send so much, as soon as there is room. Returns how long it takes."""
        began = self.now
        for _ in range(size // piece):
            while not self.window.is_open:
                self.hear()
            self.write(piece)
        while self.echoes:
            self.hear()
        return self.now - began

    def hear(self) -> None:
        self.now, number = self.echoes.pop(0)
        self.window.on_pong(number, self.now)
        self._mark()


@pytest.mark.parametrize("delay", [0.001, 0.05, 0.3])
@pytest.mark.parametrize("rate", [30e3, 125e3, 1e6, 10e6])
def test_send_window_saturates_the_link_with_low_queueing_delay(rate: float, delay: float) -> None:
    link, size = Link(rate, delay), int(max(30 * PING_INTERVAL_BYTES_MIN, 4 * rate))
    took = link.carry(size)
    assert took < 1.3 * size / rate + 12 * delay  # it begins slowly
    later = link.waits[len(link.waits) // 2 :]
    assert max(later) < QUEUE_DELAY_TARGET_SECONDS + 3 * PING_INTERVAL_BYTES_MIN / rate + delay


@pytest.mark.long
@pytest.mark.parametrize("delay", [0.001, 0.05, 0.3])
@pytest.mark.parametrize("rate", [125e3, 1e6, 10e6])
@pytest.mark.parametrize("seemed_longer", [0, 0.2])
def test_send_window_lowers_queueing_delay_when_small_calls_share_the_link(
    rate: float, delay: float, seemed_longer: float
) -> None:
    link, size = Link(rate, delay + seemed_longer), int(20 * rate)
    link.carry(PING_INTERVAL_BYTES_MIN)  # while the other direction was full
    link.delay, link.has_small_calls = delay, True
    took = link.carry(size)
    assert took < 1.3 * size / rate + 12 * delay
    later = link.waits[3 * len(link.waits) // 4 :]
    assert max(later) < 1.5 * max(LOW_LATENCY_DELAY_TARGET_SECONDS, delay / 3) + 3 * PING_INTERVAL_BYTES_MIN / rate


def test_send_window_shrinks_when_bandwidth_drops() -> None:
    link = Link(100e6, 0.001)
    link.carry(200_000_000, 64 << 10)
    assert link.window.size > WINDOW_BYTES_INITIAL
    link.rate = 125e3
    link.now += 2
    link.carry(2_000_000)
    assert link.window.size < 3 * PING_INTERVAL_BYTES_MIN
    assert max(link.waits[-100:]) < 1


def test_shrunken_send_window_requests_an_acknowledgement_and_reopens() -> None:
    window = CongestionWindow()
    window.add_written_bytes(WINDOW_BYTES_INITIAL)
    first = window.record_ping_sent(0.0)
    window.add_written_bytes(PING_INTERVAL_BYTES_MIN - 1)
    window.on_pong(first, 0.0)
    assert not window.needs_ping
    window.size = PING_INTERVAL_BYTES_MIN - 1
    assert window.needs_ping
    window.on_pong(window.record_ping_sent(0.0), 0.0)
    assert window.is_open


def test_sparse_traffic_does_not_change_the_window_size() -> None:
    window = CongestionWindow()
    for at in range(5):
        window.add_written_bytes(10)
        window.on_pong(window.record_ping_sent(float(at)), at + 0.9)
    assert window.size == WINDOW_BYTES_INITIAL
    assert window.round_trip_seconds == pytest.approx(0.9)
    assert not window.is_awaiting_pong


def test_acknowledgements_are_cumulative_and_unknown_acknowledgements_are_ignored() -> None:
    window = CongestionWindow()
    window.add_written_bytes(PING_INTERVAL_BYTES_MIN)
    first = window.record_ping_sent(0.0)
    window.add_written_bytes(PING_INTERVAL_BYTES_MIN)
    second = window.record_ping_sent(0.0)
    window.on_pong(second + 1, 1.0)
    assert (window.acknowledged_bytes, window.is_awaiting_pong) == (0, True)
    window.on_pong(second, 1.0)
    assert (window.acknowledged_bytes, window.is_awaiting_pong) == (2 * PING_INTERVAL_BYTES_MIN, False)
    window.on_pong(first, 1.0)
    assert window.acknowledged_bytes == 2 * PING_INTERVAL_BYTES_MIN
    assert WINDOW_BYTES_MIN <= window.size <= WINDOW_BYTES_MAX
