"""Tests of what both sides of the platform layer promise."""

import os
import signal
import sys
import threading
from itertools import pairwise
from pathlib import Path

import pytest

from copycat.util import system
from copycat.util.clock import monotonic
from copycat.util.gate import Gate, Mailbox


def test_files_are_binary_and_a_lock_keeps_out_lockers_but_not_readers(tmp_path: Path) -> None:
    data = b"a\nb\r\n\x1ac"
    first, second = (system.open_file(str(tmp_path / "file"), os.O_RDWR | os.O_CREAT) for _ in range(2))
    try:
        assert system.try_lock(first)
        assert not system.try_lock(second)
        assert not system.try_lock(second, shared=True)
        system.write_at(first, data, 0)
        assert system.read_at(second, 100, 0) == data
        system.unlock(first)
        assert system.try_lock(second, shared=True)
        assert system.try_lock(first, shared=True)
    finally:
        os.close(first)
        os.close(second)


def test_monotonic_clock_advances_in_steps_below_a_millisecond() -> None:
    readings = set[float]()
    while len(readings) < 20:
        readings.add(monotonic())
    ordered = sorted(readings)
    assert min(later - earlier for earlier, later in pairwise(ordered)) < 0.001


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS has no /proc")
def test_private_memory_is_reported() -> None:
    assert (system.private_memory_bytes() or 0) > 1 << 20


@pytest.mark.windows
@pytest.mark.parametrize("wait", [lambda: Gate().wait(), lambda: Mailbox().get()], ids=["gate", "mailbox"])
def test_ctrl_c_ends_a_wait_of_the_main_thread(wait) -> None:
    if threading.current_thread() is not threading.main_thread():
        pytest.skip("only the main thread sees signals")
    sender = threading.Timer(0.05, signal.raise_signal, [signal.SIGINT])
    with pytest.raises(KeyboardInterrupt):  # noqa: PT012  # the signal may come at once
        sender.start()
        wait()
    sender.join()
