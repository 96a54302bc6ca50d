"""A program under gevent: `python greenlets.py PATCHED PLACE WHAT...`. It prints the name of each part that holds.

PATCHED: "first", before Copycat is imported; "later", as in gunicorn with --preload; "sockets", without threads.
"""

import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

patched, place, *wanted = sys.argv[1:]
gevent: Any = import_module("gevent")
monkey: Any = import_module("gevent.monkey")
if patched != "first":
    for module in ("blocking.handle", "blocking.collections", "shared.opening", "client", "replica"):
        import_module(f"copycat.{module}")
monkey.patch_all(thread=patched != "sockets", queue=patched != "sockets")

from copycat import blocking  # noqa: E402  # after the patches
from copycat.errors import ClosedError  # noqa: E402  # after gevent has patched
from copycat.raft.client.direct_mode import DirectMode  # noqa: E402  # after gevent has patched
from copycat.shared.takeover import KEEPER_RELEASE_LINE_PREFIX  # noqa: E402  # after gevent has patched

real_thread = monkey.get_original("_thread", "get_ident")
MAIN = real_thread()


def together(*works: Callable[[], object]) -> list[Any]:
    greenlets = [gevent.spawn(each) for each in works]
    gevent.joinall(greenlets, raise_error=True)
    return [each.value for each in greenlets]


def counting(cc: blocking.Copycat) -> None:
    counter = cc.create("counter", blocking.DistributedCounter)
    found = together(*[lambda: [counter.add() for _ in range(10)]] * 20)
    assert sorted(each for numbers in found for each in numbers) == list(range(1, 201))


def directly(cc: blocking.Copycat) -> None:
    """A greenlet that is alone talks to the server itself."""
    counter, made, make = cc.create("counter", blocking.DistributedCounter), [False], DirectMode.try_call
    DirectMode.try_call = lambda loan, call: made.append(make(loan, call)) or made[-1]  # type: ignore[method-assign,assignment,func-returns-value]  # to see it
    while not any(made):
        counter.get()


def polling(cc: blocking.Copycat) -> None:
    """A greenlet that polls a key lets the writer run, because its reads are never local."""
    flag = cc.create("flag", blocking.DistributedCounter)
    writer = gevent.spawn(flag.add)
    while not flag.get():
        pass
    writer.get()
    assert cc.local_read_counts == {"hits": 0, "misses": 0}


def waiting(cc: blocking.Copycat) -> None:
    """Others run while one waits for a lock, and one of them releases it."""
    inside: list[int] = []

    def work() -> None:
        with cc.create("lock", blocking.DistributedLock).hold() as held:
            inside.append(1)
            assert not held.wait(0.002)
            assert inside == [1]
            inside.clear()

    together(*[work] * 5)


def interrupted(cc: blocking.Copycat) -> None:
    """A timeout of gevent ends a wait, and what was claimed is withdrawn."""
    first, second = (cc.create("lock", blocking.DistributedLock) for _ in range(2))
    first.lock()
    with gevent.Timeout(0.01, False):
        second.lock()
        raise AssertionError("two hold the lock")
    first.unlock()
    with first.hold():
        pass


def listening(cc: blocking.Copycat) -> None:
    """Listeners and workers are greenlets of the program, and may use its queues."""
    heard = import_module("gevent.queue").Queue()
    news, jobs = cc.create("news", blocking.DistributedTopic[int]), cc.create("jobs", blocking.DistributedQueue[int])

    def work() -> None:
        with suppress(ClosedError):
            jobs.run(lambda _job: heard.put((news.publish(1), real_thread())))

    with news.on_message(lambda message: heard.put((message, real_thread()))):
        worker = gevent.spawn(work)
        jobs.put(1)
        assert [heard.get(), heard.get()] == [(1, MAIN)] * 2
    jobs.close()
    worker.get()

    # gevent's `Event.set` is compiled, and takes no argument.
    elected, stop = threading.Event(), threading.Event()
    election = cc.create("election", blocking.DistributedLeaderElection)
    election.on_election(elected.set, on_lost=stop.set)
    assert elected.wait(30)
    election.close()
    assert stop.wait(30)


def busy(cc: blocking.Copycat) -> None:
    """The loop works while a greenlet lets no other run."""
    started = cc.create("counter", blocking.DistributedCounter).start.add()
    while not started.is_done:
        monkey.get_original("time", "sleep")(0.001)


def kept(cc: blocking.Copycat) -> None:
    """The holder of a directory starts a keeper once there are several."""
    shared: Any = cc._awaited
    other = f"import sys; from copycat import blocking; cc = blocking.open({place!r}); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", other], stdin=subprocess.PIPE):
        while not any(
            note.startswith(KEEPER_RELEASE_LINE_PREFIX) for note in shared._replica_host.read_lock_file_lines()
        ):
            assert cc.exists("counter")
            time.sleep(0.01)


with blocking.open(place, session_timeout=600, timeout=150) as opened:
    for name in wanted:
        globals()[name](opened)
        sys.stdout.write(f"{name}\n")
