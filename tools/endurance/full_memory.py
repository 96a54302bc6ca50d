"""Fill Copycat under a cap of memory, restart it, and remove data: `python -m tools.endurance.full_memory`.

For each place and each kind of data, a writer fills a new directory until it is refused, and takes a backup. All
processes are then killed, and start again under the same cap. They must still have the data, and must accept writes
once half of it is removed. The exit status is 1 if a step fails, or if the processes ever exceed the cap together.

The cap exists only for these processes. The campaign enters a private mount namespace, and shows them a container's
files there, which it keeps up to date. It also does the kernel's part, and kills them above the cap. This needs Linux,
`unshare`, and either root or unprivileged user namespaces.

With `--filler PYTHON`, that interpreter writes `--megabytes` of data without any limit instead, for example with an
earlier release. The data must open under the cap, and four fifths of it are removed.
"""

import ctypes
import os
import signal
import subprocess
import sys
import threading
import time
from argparse import SUPPRESS, ArgumentParser, Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from copycat.testing.processes import free_ports

MEBIBYTE: Final = 1 << 20
PLACES: Final = ("program", "directory", "server")
KINDS: Final = ("map", "small-map", "queue", "texts", "records", "indexed", "pickled")
STEP_SECONDS_MAX: Final = 900
SAMPLE_SECONDS: Final = 0.01
SAMPLES_PER_SEARCH: Final = 20  # the search for new processes reads all of /proc
PR_SET_CHILD_SUBREAPER: Final = 36
CGROUPS: Final = Path("/sys/fs/cgroup")

# This program uses only what the earlier releases have, too.
WORKER: Final = """
import asyncio, sys, time
import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue
from copycat.errors import OverloadedError
from archive import CLASSES

step, target, kind, number = sys.argv[1:4] + [int(sys.argv[4])]
BATCH = 500
VALUE_BYTES = {"small-map": 100, "records": 100, "indexed": 20, "pickled": 20}.get(kind, 1000)
TYPES = {"queue": DistributedQueue[str], **CLASSES}

def text(key):
    return f"{key:010}" * (VALUE_BYTES // 10)

async def write(data, first):
    keys = range(first, first + BATCH)
    if kind == "queue":
        await data.put_all([text(key) for key in keys])
    elif kind.endswith("map"):
        for outcome in await asyncio.gather(*(data.put(key, text(key)) for key in keys), return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome
    else:
        await data.add(first, [text(key) for key in keys])

async def remove(data, first):
    if kind == "queue":
        async with data.take_many(BATCH):
            pass
    elif kind.endswith("map"):
        await asyncio.gather(*(data.remove(key) for key in range(first, first + BATCH)))
    else:
        await data.discard(first, BATCH)

async def write_within(seconds, data, first):
    deadline = time.monotonic() + seconds
    while True:
        try:
            await write(data, first)
            return True
        except OverloadedError:
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(0.5)

async def main():
    options = {"memory_limit": 0} if step == "load" else {}
    if "://" not in target:
        options["shared"] = target == "shared"
        if kind in CLASSES:
            options["resources"] = [TYPES[kind]]
    async with copycat.open(target, timeout=300, session_timeout=60, **options) as cc:
        data = await cc.create("data", TYPES.get(kind, DistributedMap[int, str]))
        written = 0
        if step == "idle":
            print("ready", flush=True)
            await asyncio.Event().wait()
        elif step == "load":
            for written in range(BATCH, number * 10**6 // VALUE_BYTES + 1, BATCH):
                await write(data, written - BATCH)
        elif step == "fill":
            written = number
            while await write_within(3, data, written):
                written += BATCH
            await cc.backup("full.backup", force=True)
        else:
            assert await data.size() >= number, "data is missing"
            for first in range(0, number // 2 if step == "halve" else number - number // 5, BATCH):
                await remove(data, first)
            for first in range(number, number + number // 10, BATCH):
                assert await write_within(30, data, first), f"refused after {first - number} of {number // 10} writes"
        print(written, written * VALUE_BYTES // 10**6, flush=True)

asyncio.run(main())
"""

ARCHIVE: Final = """
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from copycat.resource import StateMachine, command, query

class Texts(StateMachine):
    by_key: dict[int, str] = {}

    @command
    def add(self, first: int, texts: list[str]) -> None:
        self.by_key.update(enumerate(texts, first))

    @command(frees=True)
    def discard(self, first: int, count: int) -> None:
        for key in range(first, first + count):
            self.by_key.pop(key, None)

    @query
    def size(self) -> int:
        return len(self.by_key)

class Records(StateMachine):
    by_key: dict[int, dict[str, int | str]] = {}

    @command
    def add(self, first: int, texts: list[str]) -> None:
        for key, text in enumerate(texts, first):
            self.by_key[key] = {"id": key, "name": text[:20], "note": text[20:], "total": key * 7}

    @command(frees=True)
    def discard(self, first: int, count: int) -> None:
        for key in range(first, first + count):
            self.by_key.pop(key, None)

    @query
    def size(self) -> int:
        return len(self.by_key)

@dataclass
class Order:
    number: int
    customer: str

class Indexed(StateMachine):
    by_key: dict[int, Order] = {}
    by_customer: dict[str, Order] = {}

    @command
    def add(self, first: int, texts: list[str]) -> None:
        for key, text in enumerate(texts, first):
            self.by_key[key] = self.by_customer[text] = Order(key, text)

    @command(frees=True)
    def discard(self, first: int, count: int) -> None:
        for key in range(first, first + count):
            if order := self.by_key.pop(key, None):
                del self.by_customer[order.customer]

    @query
    def size(self) -> int:
        return len(self.by_key)

class Shelf(SimpleNamespace):
    pass

class Pickled(StateMachine, pickle=True):
    shelf: Any = Shelf(by_key={})

    @command
    def add(self, first: int, texts: list[str]) -> None:
        for key, text in enumerate(texts, first):
            self.shelf.by_key[key] = Order(key, text)

    @command(frees=True)
    def discard(self, first: int, count: int) -> None:
        for key in range(first, first + count):
            self.shelf.by_key.pop(key, None)

    @query
    def size(self) -> int:
        return len(self.shelf.by_key)

CLASSES = {"texts": Texts, "records": Records, "indexed": Indexed, "pickled": Pickled}
"""


class StepFailedError(Exception):
    """A step of one case has failed."""


class Container:
    """Caps the memory of this process's descendants, including keepers, which detach from their parents.

    Attributes:
        outsiders: The descendants that the cap does not cover, such as the clients of a server.
    """

    def __init__(self, cap_bytes: int) -> None:
        self.peak_bytes = 0
        self.outsiders: set[int] = set()
        self.cap_bytes = cap_bytes

    def start(self) -> None:
        """Publish the cap, and begin to enforce it. Call this only in a private mount namespace."""
        subprocess.run(["mount", "-t", "tmpfs", "cap", CGROUPS], check=True)
        (CGROUPS / "memory.max").write_text(f"{self.cap_bytes}\n")
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        threading.Thread(target=self._watch, daemon=True).start()

    def kill_all(self) -> None:
        """Kill the descendants, and wait until their memory is free."""
        while descendants := _find_descendants():
            for pid in descendants:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.1)

    def _watch(self) -> None:
        while True:
            pids = _find_descendants()
            for _ in range(SAMPLES_PER_SEARCH):
                sizes = [_read_memory(pid) for pid in pids - self.outsiders]
                used = sum(now for now, _ in sizes)
                (CGROUPS / "next").write_text(f"anon {used}\n")
                (CGROUPS / "next").replace(CGROUPS / "memory.stat")
                # The kernel's record of each process's peak covers the time between two samples.
                self.peak_bytes = max(self.peak_bytes, used, *(peak for _, peak in sizes))
                if used > self.cap_bytes:
                    self.kill_all()
                time.sleep(SAMPLE_SECONDS)


def _find_descendants() -> set[int]:
    parents = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            state, parent = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[:2]
            if state != "Z":
                parents[int(pid)] = int(parent)
    found = {os.getpid()}
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found - {os.getpid()}


def _read_memory(pid: int) -> tuple[int, int]:
    """Return the private memory of a process, and its peak."""
    try:
        rows = [line.split() for line in Path(f"/proc/{pid}/status").read_text().splitlines()]
    except OSError:
        return 0, 0
    sizes = {row[0]: int(row[1]) << 10 for row in rows if row[-1] == "kB"}
    return sizes.get("RssAnon:", 0), sizes.get("VmHWM:", 0) - sizes.get("RssFile:", 0) - sizes.get("RssShmem:", 0)


class Case:
    """One place with one kind of data, in its own folder."""

    def __init__(self, container: Container, folder: Path, place: str, kind: str) -> None:
        self._container = container
        self._folder = folder
        self._place = place
        self._kind = kind
        (port,) = free_ports(1)
        self._address = f"127.0.0.1:{port}"
        self._target = {"program": "data", "directory": "shared", "server": f"copycat://{self._address}"}[place]
        (folder / "worker.py").write_text(WORKER)
        (folder / "archive.py").write_text(ARCHIVE)

    def run_step(self, step: str, number: int = 0, python: str = sys.executable) -> tuple[int, int]:
        """Start the place, run the worker, and kill everything. Return the entries and megabytes that it wrote."""
        with ExitStack() as stack:
            if self._place == "server":
                server = ["--id", "a", "--members", f"a={self._address}", "--data", "a"]
                classes = ["--resources", "archive:Texts,archive:Records,archive:Indexed,archive:Pickled"]
                stack.enter_context(self._start(python, "-m", "copycat", "server", *server, *classes))
            elif self._place == "directory":
                idle = stack.enter_context(self._start(python, "worker.py", "idle", self._target, self._kind, "0"))
                assert idle.stdout is not None
                idle.stdout.readline()
            worker = stack.enter_context(self._start(python, "worker.py", step, self._target, self._kind, str(number)))
            if self._place == "server":
                self._container.outsiders.add(worker.pid)
            with suppress(subprocess.TimeoutExpired):
                worker.wait(STEP_SECONDS_MAX)
            if self._container.peak_bytes > self._container.cap_bytes:
                raise StepFailedError(f"{step} exceeded the cap")
            if worker.returncode != 0:
                log = (self._folder / "log").read_text().splitlines()
                raise StepFailedError(f"{step} ended with {worker.returncode}: " + "\n".join(log[-8:]))
            assert worker.stdout is not None
            entries, megabytes = map(int, worker.stdout.readline().split())
            return entries, megabytes

    @contextmanager
    def _start(self, *command: str) -> Iterator["subprocess.Popen[str]"]:
        with (
            (self._folder / "log").open("a") as log,
            subprocess.Popen(command, cwd=self._folder, stdout=subprocess.PIPE, stderr=log, text=True) as process,
        ):
            try:
                yield process
            finally:
                self._container.kill_all()


def run_case(container: Container, place: str, kind: str, options: Namespace) -> bool:
    """Run one case, print its row, and return whether it has passed."""
    began = time.monotonic()
    with TemporaryDirectory(prefix="full-memory-") as folder:
        case = Case(container, Path(folder), place, kind)
        try:
            container.peak_bytes = 0
            if options.filler:
                entries, megabytes = case.run_step("load", options.megabytes, options.filler)
            else:
                entries, megabytes = case.run_step("fill")
                for _ in range(options.refills):
                    entries, megabytes = case.run_step("fill", entries)
            filled_peak, container.peak_bytes = container.peak_bytes, 0
            case.run_step("reduce" if options.filler else "halve", entries)
        except StepFailedError as error:
            print(
                f"{place:10} {kind:10} FAILED at a peak of {container.peak_bytes // MEBIBYTE} MiB: {error}", flush=True
            )
            return False
    peaks = f"{filled_peak // MEBIBYTE} MiB, and {container.peak_bytes // MEBIBYTE} MiB after the restart"
    print(f"{place:10} {kind:10} {megabytes:4} MB, peaks of {peaks}, {time.monotonic() - began:.0f} s", flush=True)
    return True


def _mount_namespace() -> str:
    return str(Path("/proc/self/ns/mnt").readlink())


def main() -> int:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--cap", type=int, default=400, help="in MiB")
    parser.add_argument("--places", nargs="+", choices=PLACES, default=PLACES)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--refills", type=int, default=0, help="how often the refused writer is restarted")
    parser.add_argument("--filler", metavar="PYTHON")
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--outer-namespace", help=SUPPRESS)
    options = parser.parse_args()
    if options.outer_namespace is None:
        private = ["unshare", "--mount", "--propagation=private", *(["--map-root-user"] if os.geteuid() else [])]
        again = ["-m", "tools.endurance.full_memory", *sys.argv[1:], f"--outer-namespace={_mount_namespace()}"]
        return subprocess.call([*private, sys.executable, *again])
    if options.outer_namespace == _mount_namespace():
        parser.error("this process has no mount namespace of its own")
    container = Container(options.cap * MEBIBYTE)
    container.start()
    outcomes = [run_case(container, place, kind, options) for place in options.places for kind in options.kinds]
    return int(not all(outcomes))


if __name__ == "__main__":
    sys.exit(main())
