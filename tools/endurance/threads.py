"""Sixteen threads share one Copycat, and use maps, locks, a queue, transactions and mirrors while servers are killed.

    python -m tools.endurance.threads servers --seconds 600
    python -m tools.endurance.threads directory --seconds 600

It is meant for a free-threaded Python. The three servers use TLS, and in a shared directory the serving process is
killed. The exit status is 1 if a call raises an error that no outage explains, if the history of the map is not
linearizable, if an increment or an item is lost or repeated, or if a transaction is seen in part.
"""

import argparse
import faulthandler
import logging
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

from copycat import blocking
from copycat.errors import IndeterminateError, LostError, QueueEmptyError, RetryableError, SessionExpiredError
from copycat.io.transport.transport import Role
from copycat.shared.copycat import SharedCopycat
from copycat.testing.linearizability import check
from copycat.testing.models import MapModel
from copycat.testing.processes import LocalCluster
from copycat.testing.recorder import Caller, Recorder
from tools.soak.cluster import Certificates

THREADS = 16
ACCOUNTS = 8
LOCKS = 4
KEY_LIFETIME_SECONDS = 5  # new keys keep each part of the history short enough to check
KILL_INTERVAL_SECONDS = (5, 15)
PAUSE_SHARE, PAUSE_SECONDS = 0.05, 0.5  # the threads work in bursts, so that some calls find the client idle
COMPANION = "import sys, copycat.blocking\nwith copycat.blocking.open(sys.argv[1], shared=True): sys.stdin.read()"
OUTAGE_ERRORS = (LostError, IndeterminateError, RetryableError, SessionExpiredError)


class Workload:
    """The handles that all threads share, and what the threads have observed."""

    def __init__(self, cc: blocking.Copycat, mirrors: ExitStack) -> None:
        self._cc = cc
        self._registers = cc.create("registers", blocking.DistributedMap[str, dict[str, int]])
        self._accounts = cc.create("accounts", blocking.DistributedMap[int, int])
        self._totals = cc.create("totals", blocking.DistributedMap[int, int])
        self._locks = cc.create("locks", blocking.DistributedLocks[int])
        self._queue = cc.create("queue", blocking.DistributedQueue[int])
        self._local_registers = mirrors.enter_context(self._registers.mirror())
        self._local_accounts = mirrors.enter_context(self._accounts.mirror())
        self._recorder = Recorder()
        self._numbers = count(1)
        self._lock = threading.Lock()  # for the numbers and the counts
        self._increments: list[tuple[int, int]] = []  # the acknowledged ones, as a lock's key and its new total
        self._added_items: list[int] = []
        self._taken_items: list[int] = []
        self._finished_items: list[int] = []
        self.counts = Counter[str]()  # of the successful steps and of the errors
        self.problems: list[str] = []

    def run_thread(self, seed: str, has_ended: threading.Event) -> None:
        rng = random.Random(seed)
        caller = self._recorder.caller("registers")
        use_map = partial(self._use_map, caller)
        steps: list[tuple[str, Callable[[random.Random], object]]] = [
            *[("map", use_map)] * 4,
            ("lock", self._increment),
            ("queue put", self._add_item),
            ("queue take", self._finish_item),
            ("transaction", self._transfer),
            ("mirror", self._audit),
        ]
        while not has_ended.is_set():
            name, step = rng.choice(steps)
            try:
                step(rng)
            except OUTAGE_ERRORS as error:
                name = type(error).__name__
            except Exception:
                self.problems.append(f"a call has failed wrongly:\n{traceback.format_exc()}")
                has_ended.set()
            with self._lock:
                self.counts[name] += 1
            if rng.random() < PAUSE_SHARE:
                has_ended.wait(PAUSE_SECONDS)

    def _next_number(self) -> int:
        with self._lock:
            return next(self._numbers)

    def _use_map(self, caller: Caller, rng: random.Random) -> None:
        key = f"{time.monotonic() // KEY_LIFETIME_SECONDS:.0f}-{rng.randrange(4)}"
        number = self._next_number()

        def read_mirror() -> dict[str, int] | None:
            self._local_registers.reached()
            return self._local_registers.get(key)

        calls: list[tuple[str, int | None, Callable[[], dict[str, int] | None]]] = [
            ("get", None, lambda: self._registers.get(key)),
            ("get", None, lambda: self._registers.get(key)),
            ("get", None, read_mirror),
            ("put", number, lambda: self._registers.put(key, {"number": number})),
            ("put", number, lambda: self._registers.start.put(key, {"number": number}).get()),
            ("remove", None, lambda: self._registers.remove(key)),
        ]
        operation, argument, call = rng.choice(calls)
        caller.invoke(operation, key=key, value=argument)
        try:
            found = call()
        except Exception as error:
            caller.failed(error)
            raise
        caller.ok(None if found is None else found["number"])

    def _increment(self, rng: random.Random) -> None:
        with self._locks.hold(key := rng.randrange(LOCKS)) as held:
            total = self._totals.get(key, 0) + 1
            self._totals.put(key, total, guard=rng.choice([None, self._locks.guard(held.token)]))
            self._increments.append((key, total))

    def _add_item(self, _rng: object) -> None:
        self._queue.put(item := self._next_number())
        self._added_items.append(item)

    def _finish_item(self, _rng: object = None) -> bool:
        with suppress(QueueEmptyError):
            with self._queue.take(timeout=0, attempts=1000) as job:
                self._taken_items.append(job.item)
            self._finished_items.append(job.item)
            return True
        return False

    def _transfer(self, rng: random.Random) -> None:
        source, target = rng.sample(range(ACCOUNTS), 2)

        def transfer(t: blocking.Transaction) -> None:
            accounts = t.use(self._accounts)
            accounts.put(source, (accounts.get(source) or 0) - 1)
            accounts.put(target, (accounts.get(target) or 0) + 1)

        self._cc.transaction(transfer)

    def _audit(self, _rng: object = None) -> None:
        for _ in range(20):
            if total := sum(self._local_accounts.values()):
                self.problems.append(f"a mirror has shown a part of a transaction: the accounts add up to {total}")

    def verify(self) -> None:
        """Check the final state and the history, once all threads have ended."""
        while self._finish_item():
            pass
        self._local_accounts.reached()
        self._audit()
        totals = dict(self._totals.items())
        verdict = check(self._recorder.history, MapModel())
        print(verdict.explanation)
        failures = {
            "the history is not linearizable": not verdict,
            "two holders have made the same increment": len(set(self._increments)) < len(self._increments),
            "an increment was lost": any(total > totals[key] for key, total in self._increments),
            "an item was lost": not set(self._added_items) <= set(self._taken_items),
            "an item was finished twice": len(set(self._finished_items)) < len(self._finished_items),
            "a kind of step has never succeeded": not all(
                (verdict.operations, self._increments, self._finished_items, self.counts["transaction"])
            ),
        }
        self.problems += [text for text, has_failed in failures.items() if has_failed]


class TlsCluster(LocalCluster):
    """Three servers that require TLS."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.certificates = Certificates(directory / "certificates")

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--tls", self.certificates.pem_file(name, Role.MEMBER)]

    def restart_one(self, cc: blocking.Copycat, rng: random.Random) -> bool:
        """Kill the leader or, less often, any server, and start it again. Return True."""
        leader = cast(Any, cc._awaited._client).leader
        victim = leader if leader and rng.random() < 0.7 else rng.choice(self.started)
        self.kill([victim])
        time.sleep(rng.uniform(0, 2))
        self.start([victim])
        return True


class SharedDirectory:
    """A directory with an idle second process, without which this process would serve the directory itself."""

    def __init__(self, directory: str, ends: ExitStack) -> None:
        self._directory = directory
        self._ends = ends
        self._companion = self._start_companion()

    def _start_companion(self) -> "subprocess.Popen[bytes]":
        command = [sys.executable, "-c", COMPANION, self._directory]
        return self._ends.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE))

    def kill_serving_process(self, cc: blocking.Copycat, _rng: object) -> bool:
        """Kill the process that serves the directory, and return True, unless it is this one or cannot be reached."""
        if self._companion.poll() is not None:
            self._companion = self._start_companion()
        with suppress(*OUTAGE_ERRORS, ProcessLookupError):
            cc.exists("registers")  # so that the name below is that of a running process
            found = re.match(r"pid (\d+) ", cast(SharedCopycat, cc._awaited).serving_process)
            if found and int(found[1]) != os.getpid():
                os.kill(int(found[1]), signal.SIGKILL)
                return True
        return False


def run(place: str, seconds: float, seed: int) -> list[str]:
    """Run the threads on three "servers", or in a shared "directory". Print the counts, and return the problems."""
    rng = random.Random(seed)
    with TemporaryDirectory() as directory, ExitStack() as ends:
        kill: Callable[[blocking.Copycat, random.Random], bool]
        if place == "directory":
            kill = SharedDirectory(directory, ends).kill_serving_process
            cc = ends.enter_context(blocking.open(directory, shared=True))
        else:
            servers = TlsCluster(Path(directory))
            ends.callback(servers.kill)
            servers.start()
            url = "copycat://" + ",".join(f"{member.host}:{member.port}" for member in servers.members.values())
            cc = ends.enter_context(blocking.open(url, tls=servers.certificates.pem_file("admin"), timeout=60))
            kill = servers.restart_one
        workload = Workload(cc, ends)
        has_ended = threading.Event()
        kills = 0
        deadline = time.monotonic() + seconds
        with ThreadPoolExecutor(THREADS) as pool:
            threads = [pool.submit(workload.run_thread, f"{seed}-{each}", has_ended) for each in range(THREADS)]
            try:
                while not has_ended.wait(rng.uniform(*KILL_INTERVAL_SECONDS)) and time.monotonic() < deadline:
                    kills += kill(cc, rng)
            finally:
                has_ended.set()
        for thread in threads:
            thread.result()
        print(f"seed {seed}: {kills} kills;", ", ".join(f"{name} {n}" for name, n in workload.counts.most_common()))
        workload.verify()
        return workload.problems + ["no process was killed"] * (not kills)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("place", nargs="?", choices=["servers", "directory"], default="servers")
    parser.add_argument("--seconds", type=float, default=600, help="how long the threads run")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="the seed of the calls and kills")
    options = parser.parse_args()
    logging.basicConfig(level=logging.ERROR)
    faulthandler.enable()  # a crash in C code would otherwise leave no message
    problems = run(options.place, options.seconds, options.seed)
    print("the GIL is", "enabled" if sys._is_gil_enabled() else "disabled")
    print("\n".join(problems) or "all is well")
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
