"""Keeps SIGHUP from ending a server. Operators send it after they have renewed a certificate. Windows lacks it."""

import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

SIGHUP: Final = signal.Signals.__members__.get("SIGHUP")


def ignore_sighup() -> None:
    """Ignore SIGHUP from now on, except inside `handle_sighup`."""
    if SIGHUP is not None:
        signal.signal(SIGHUP, signal.SIG_IGN)


@contextmanager
def handle_sighup(loop: "AbstractEventLoop", callback: Callable[[], object]) -> Iterator[None]:
    """Make `loop`, which must run in the main thread, call `callback` for each SIGHUP during the block."""
    with ExitStack() as stack:
        if SIGHUP is not None:
            # After `loop.add_signal_handler`, closing the loop would make the signal fatal again.
            previous = signal.signal(SIGHUP, lambda *_: loop.call_soon_threadsafe(callback))
            stack.callback(signal.signal, SIGHUP, previous)
        yield
