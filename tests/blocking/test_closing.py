"""Tests that closing releases locks and leadership only after the threads that hold them have left their scopes."""

import time
from collections.abc import Callable
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest

from copycat import blocking
from copycat.blocking import DistributedLeaderElection, DistributedLock
from copycat.errors import ClosedError, LostError
from tests.blocking.interrupts import interrupted_at
from tests.support.threads import NewThreads

LAST_SECONDS = 0.05  # what a thread that works takes to come to an end
PATIENCE_SECONDS = 150


class Room:
    """One works at a time; `crowds` tells when there were more."""

    def __init__(self) -> None:
        self.inside: list[str] = []
        self.crowds: list[list[str]] = []
        self.entered = Event()

    def work(self, name: str, wait: Callable[[], object]) -> None:
        """Work until told to end, and do one last thing."""
        self.inside.append(name)
        if len(self.inside) > 1:
            self.crowds.append(list(self.inside))
        self.entered.set()
        wait()
        time.sleep(LAST_SECONDS)
        self.inside.remove(name)

    def wait_for_the_next(self) -> None:
        assert self.entered.wait(PATIENCE_SECONDS)
        self.entered.clear()


def hold(lock: DistributedLock, name: str, room: Room) -> None:
    with lock.hold() as held:
        room.work(name, held.wait)


def lead(election: DistributedLeaderElection, name: str, room: Room) -> None:
    with election.lead() as term:
        room.work(name, term.wait)


def run(election: DistributedLeaderElection, name: str, room: Room) -> None:
    election.run(lambda term: room.work(name, term.wait))


def listen(election: DistributedLeaderElection, name: str, room: Room) -> None:
    """Work begins with one callback, and ends with the other."""
    is_over = Event()
    working = Thread(target=room.work, args=(name, is_over.wait))

    def end(_epoch: int) -> None:
        is_over.set()
        working.join()

    election.on_election(lambda epoch: working.start(), on_lost=end)


WAYS: list[tuple[Any, Callable[..., None], str]] = [
    (DistributedLock, hold, "copycat"),
    (DistributedLock, hold, "handle"),
    (DistributedLeaderElection, lead, "copycat"),
    (DistributedLeaderElection, lead, "handle"),
    (DistributedLeaderElection, run, "copycat"),
    (DistributedLeaderElection, run, "handle"),
    (DistributedLeaderElection, listen, "copycat"),  # a listener that is closed with its handle hears nothing more
]


def work_until_the_end(handle: Any, begin: Callable[..., None], name: str, room: Room) -> None:
    try:
        begin(handle, name, room)
    except ClosedError, LostError:
        pass


@pytest.mark.long
@pytest.mark.parametrize(("kind", "begin", "closes"), WAYS)
def test_closing_does_not_release_held_resource_until_worker_thread_exits_its_scope(
    tmp_path: Path, kind: Any, begin: Callable[..., None], closes: str
) -> None:
    room = Room()
    copies = [blocking.open(tmp_path, shared=True) for _ in range(3)]
    handles = [cc.create("the one", kind) for cc in copies]
    threads = [
        Thread(target=work_until_the_end, args=(handle, begin, f"copy {number}", room), daemon=True)
        for number, handle in enumerate(handles)
    ]
    for thread in threads:
        thread.start()
    for _ in copies:
        room.wait_for_the_next()
        number = int(room.inside[0].removeprefix("copy "))
        (handles if closes == "handle" else copies)[number].close()
    for thread in threads:
        thread.join()
    for cc in copies:
        cc.close()

    assert (room.inside, room.crowds) == ([], [])


@pytest.mark.long
def test_signal_handler_can_call_close_while_close_is_in_progress() -> None:
    line, is_interrupted = 0, True
    while is_interrupted:
        threads = NewThreads()
        cc = blocking.open()
        is_interrupted = interrupted_at(line, cc.close, cc.close)
        assert "copycat-blocking" not in threads.names()
        line += 1

    assert line > 30


@pytest.mark.long
@pytest.mark.parametrize("closes_handle", [False, True], ids=["copycat", "handle"])
@pytest.mark.parametrize("scope", [DistributedLock.hold, DistributedLeaderElection.lead])
def test_close_inside_held_scope_does_not_deadlock(
    cc: blocking.Copycat, scope: Any, closes_handle: bool, caplog: pytest.LogCaptureFixture
) -> None:
    kind = DistributedLock if scope is DistributedLock.hold else DistributedLeaderElection
    handle = cc.create("the one", kind)
    with pytest.raises(LostError), scope(handle):
        (handle if closes_handle else cc).close()

    assert "told" not in caplog.text
