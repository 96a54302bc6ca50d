"""Tests of waking Copycat's own event loop from a program's thread, without uvloop."""

import asyncio
import errno
import signal
from contextlib import closing
from types import SimpleNamespace

import pytest

from copycat.util.loop_thread import _background_loop_class


@pytest.fixture
def loop():
    with closing(_background_loop_class(asyncio.SelectorEventLoop)()) as made:
        yield made


@pytest.mark.posix
@pytest.mark.parametrize("arguments", [(), (errno.ETIMEDOUT, "too slow")])
def test_timeout_error_of_a_signal_handler_reaches_the_caller(loop, arguments):
    def handler(_number, _frame):
        raise TimeoutError(*arguments)

    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(loop, "_csock", SimpleNamespace(send=lambda _: signal.raise_signal(signal.SIGUSR1)))
            with pytest.raises(TimeoutError):
                loop.call_soon_threadsafe(bool)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_full_wakeup_socket_is_no_error_and_needs_no_inspection(loop, monkeypatch):
    monkeypatch.delattr("copycat.util.loop_thread.is_interruption")  # it costs thirty times as much as the call
    calls = []
    for number in range(2000):  # Linux holds fewer than 300 single bytes
        loop.call_soon_threadsafe(calls.append, number)
    loop.run_until_complete(asyncio.sleep(0))
    assert len(calls) == 2000
