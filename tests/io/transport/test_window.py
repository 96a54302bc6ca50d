"""Tests that the send window keeps links of any speed busy while keeping queueing delay low."""

import pytest

from copycat.io.transport.connection import (
    BYTES_FIRST,
    BYTES_MAX,
    BYTES_MIN,
    DELAY_SECONDS,
    HURRIED_DELAY_SECONDS,
    MARK_BYTES,
    Window,
)


class Link:
    """Carries so many bytes a second, after a delay, and echoes marks. Its own buffers hold whatever it is given."""

    def __init__(self, rate: float, delay: float) -> None:
        self.rate, self.delay = rate, delay
        self.now = self.free_at = 0.0
        self.echoes: list[tuple[float, int]] = []
        self.window = Window()
        self.waits: list[float] = []
        self.has_small_calls = False

    def write(self, size: int) -> None:
        self.free_at = max(self.free_at, self.now) + size / self.rate
        self.waits.append(self.free_at - self.now)
        self.window.wrote(size)
        self.window.is_passed = self.has_small_calls
        self._mark()

    def _mark(self) -> None:
        if self.window.wants_mark:
            self.echoes.append((self.free_at + self.delay, self.window.mark(self.now)))

    def carry(self, size: int, piece: int = MARK_BYTES) -> float:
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
        self.window.echoed(number, self.now)
        self._mark()


@pytest.mark.parametrize("delay", [0.001, 0.05, 0.3])
@pytest.mark.parametrize("rate", [30e3, 125e3, 1e6, 10e6])
def test_a_link_is_kept_busy_and_what_comes_next_waits_little(rate: float, delay: float) -> None:
    link, size = Link(rate, delay), int(max(30 * MARK_BYTES, 4 * rate))
    took = link.carry(size)
    assert took < 1.3 * size / rate + 12 * delay  # it begins slowly
    later = link.waits[len(link.waits) // 2 :]
    assert max(later) < DELAY_SECONDS + 3 * MARK_BYTES / rate + delay


@pytest.mark.parametrize("delay", [0.001, 0.05, 0.3])
@pytest.mark.parametrize("rate", [125e3, 1e6, 10e6])
@pytest.mark.parametrize("seemed_longer", [0, 0.2])
def test_small_calls_wait_less_and_the_link_is_still_busy(rate: float, delay: float, seemed_longer: float) -> None:
    link, size = Link(rate, delay + seemed_longer), int(20 * rate)
    link.carry(MARK_BYTES)  # while the other direction was full
    link.delay, link.has_small_calls = delay, True
    took = link.carry(size)
    assert took < 1.3 * size / rate + 12 * delay
    later = link.waits[3 * len(link.waits) // 4 :]
    assert max(later) < 1.5 * max(HURRIED_DELAY_SECONDS, delay / 3) + 3 * MARK_BYTES / rate


def test_a_link_that_becomes_narrow_is_noticed_with_the_next_echoes() -> None:
    link = Link(100e6, 0.001)
    link.carry(200_000_000, 64 << 10)
    assert link.window.size > BYTES_FIRST
    link.rate = 125e3
    link.now += 2
    link.carry(2_000_000)
    assert link.window.size < 3 * MARK_BYTES
    assert max(link.waits[-100:]) < 1


def test_a_window_that_shrinks_while_little_is_unmarked_opens_again() -> None:
    window = Window()
    window.wrote(BYTES_FIRST)
    first = window.mark(0.0)
    window.wrote(MARK_BYTES - 1)
    window.echoed(first, 0.0)
    assert not window.wants_mark
    window.size = MARK_BYTES - 1
    assert window.wants_mark
    window.echoed(window.mark(0.0), 0.0)
    assert window.is_open


def test_a_word_now_and_then_says_nothing_about_how_much_there_is_room_for() -> None:
    window = Window()
    for at in range(5):
        window.wrote(10)
        window.echoed(window.mark(float(at)), at + 0.9)
    assert window.size == BYTES_FIRST
    assert window.round_trip == pytest.approx(0.9)
    assert not window.is_awaited


def test_an_echo_of_nothing_changes_nothing_and_one_may_stand_for_those_before() -> None:
    window = Window()
    window.wrote(MARK_BYTES)
    first = window.mark(0.0)
    window.wrote(MARK_BYTES)
    second = window.mark(0.0)
    window.echoed(second + 1, 1.0)
    assert (window.heard, window.is_awaited) == (0, True)
    window.echoed(second, 1.0)
    assert (window.heard, window.is_awaited) == (2 * MARK_BYTES, False)
    window.echoed(first, 1.0)
    assert window.heard == 2 * MARK_BYTES
    assert BYTES_MIN <= window.size <= BYTES_MAX
