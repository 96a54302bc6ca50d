"""Writes or reads the samples, with whichever release of Copycat is on the path.

    python -m tests.releases.samples.program write VERSION DIRECTORY
    python -m tests.releases.samples.program read VERSION DIRECTORY [--and-write]
    python -m tests.releases.samples.program replay VERSION DIRECTORY

VERSION is that of the writing release, and selects the samples that it has. `write` creates these sources:

    killed        a directory whose process was killed. Its only snapshot precedes all samples but the users' machines
    closed        the same data, and pickled state, in a directory that was closed after a snapshot
    backup        a backup of that data
    export.jsonl  an export of that data, since 0.2

`read` prints the samples in each source as JSON. It changes only copies of the sources. With `--and-write`, it then
makes calls of 0.18. Archives have what their own release has printed, so existing steps must not change. A new step
needs a condition on the version. `replay` writes the final state of `killed` to `killed.state`.
"""

import _socket
import asyncio
import contextlib
import importlib
import inspect
import json
import logging
import os
import shutil
import signal
import socket
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final

import copycat
from copycat.cli.main import main as run_command
from copycat.util.clock import SystemClock
from tests.releases.program import serializer
from tests.releases.samples import resources
from tests.releases.samples.support import OPEN, Site, is_at_least

SAMPLES: Final = {
    "entries": ("resources", "0.1"),
    "locks": ("resources", "0.1"),
    "queue": ("resources", "0.2"),
    "conflicts": ("resources", "0.2"),
    "backup_record": ("resources", "0.2"),
    "etcd": ("resources", "0.2"),
    "caches": ("resources", "0.8"),
    "django": ("frameworks", "0.8"),
    "celery": ("frameworks", "0.8"),
    "channels": ("frameworks", "0.8"),
    "limits": ("frameworks", "0.8"),
    "models": ("resources", "0.10"),
    "periodic": ("resources", "0.10"),
    "functions": ("functions", "0.10"),
    "access": ("resources", "0.2"),
    "machines": ("resources", "0.1"),
}
"""The module with `write_NAME` and `read_NAME` of each sample, and the first release that has the sample.

The machines come last, because their commands cause a snapshot within seconds.
"""

SOURCES: Final = ("killed", "closed", "backup", "export.jsonl")
RUNTIME_FILES: Final = shutil.ignore_patterns("lock", "socket", "clients")


def find_steps(action: str, version: str) -> dict[str, Callable[[Site], Any]]:
    return {
        name: getattr(importlib.import_module(f"{__package__}.{module}"), f"{action}_{name}")
        for name, (module, first) in SAMPLES.items()
        if is_at_least(version, first)
    }


async def run_step(step: Callable[[Site], Any], site: Site) -> Any:
    return await (step(site) if inspect.iscoroutinefunction(step) else asyncio.to_thread(step, site))


async def open_site(directory: Path, version: str) -> Site:
    """Open a directory. This process serves it, and starts no keeper, because it has classes of its own."""
    classes = resources.resource_classes(version)
    shared = {"shared": True} if is_at_least(version, "0.2") else {}
    cc = copycat.open(directory, resources=classes, serializer=serializer(), **shared, **OPEN)
    await cc.open()
    return Site(cc, directory, version)


def run_in_child(function: Callable[..., Coroutine[Any, Any, None]], *arguments: Any) -> None:
    """Run `function` in a new process, and then kill that process. A fork saves the time of the imports."""

    async def run() -> None:
        try:
            await function(*arguments)
            os.kill(os.getpid(), signal.SIGKILL)
        finally:
            traceback.print_exc()
            os._exit(1)

    if not (pid := os.fork()):
        asyncio.run(run())
    if os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) != -signal.SIGKILL:
        raise SystemExit(f"{function.__name__} has failed with {arguments}")


async def write_samples(directory: Path, version: str) -> None:
    site = await open_site(directory / "killed", version)
    await resources.write_machines(site, "anna")
    with tempfile.TemporaryDirectory() as folder:
        await site.cc.backup(Path(folder, "backup"))  # this takes a snapshot
    *steps, last = find_steps("write", version).values()
    for step in steps:
        await run_step(step, site)
    await asyncio.sleep(1.1)  # the short lifetimes end, and the poll of a chord becomes due
    await run_step(last, site)


async def write_other_sources(directory: Path, version: str) -> None:
    shutil.copytree(directory / "killed", directory / "closed", ignore=RUNTIME_FILES)
    site = await open_site(directory / "closed", version)
    await resources.write_pickles(site)
    await site.cc.backup(directory / "backup")
    if site.since("0.2"):
        from copycat.portable import export_state

        await export_state(site.cc, directory / "export.jsonl")
    await site.cc.close()


async def read_source(source: Path, version: str, output: Path) -> None:
    directory = output.with_name("data")
    if source.is_dir():
        shutil.copytree(source, directory, ignore=RUNTIME_FILES)
    elif source.name == "backup":
        options = ["--id", "node-1", "--members", "node-1=local:2", "--data", str(directory)]
        options += resources.resource_arguments(version)
        with contextlib.redirect_stdout(None):
            assert await asyncio.to_thread(run_command, ["restore", str(source), *options]) == 0
    site = await open_site(directory, version)
    if source.name == "export.jsonl":
        from copycat.portable import import_state

        await import_state(site.cc, source, resources=resources.importing_classes(site), skip=True)
    found = {"paths": await site.cc.paths()}
    for name, step in find_steps("read", version).items():
        found[name] = await run_step(step, site)
    if "--and-write" in sys.argv:
        await use_features_of_0_18(site)
    output.write_text(json.dumps(found))


async def use_features_of_0_18(site: Site) -> None:
    """Check that old resources accept writes, and calls that need the levels of release 0.18."""
    from copycat.collections import DistributedCache, DistributedMap
    from copycat.coordination import DistributedQueue

    assert (await site.cc.status())["levels"]["copycat"] >= 34
    for path, cls in ("map", DistributedMap), ("cache", DistributedCache):
        entries = await site.cc.create(path, cls)
        await entries.put("brief", "new", keep_ttl=True)
        assert await entries.get("brief") == "new"
    queue = await site.cc.create("queue", DistributedQueue)
    assert await queue.put("new", id="new")
    assert await queue.cancel("new")


async def read_after_reboot(source: Path, version: str, output: Path) -> None:
    set_boot_id(version, "second-boot")
    directory = shutil.copytree(source, output.with_name("data"), ignore=RUNTIME_FILES)
    output.write_text(json.dumps({"caches": await resources.read_caches(await open_site(directory, version))}))


def set_boot_id(version: str, boot_id: str) -> None:
    """Replace the host's boot id. Another id after a kill means a power loss, which empties non-durable resources."""
    if is_at_least(version, "0.10"):
        importlib.import_module("copycat.util.system").read_boot_id = lambda: boot_id
    SystemClock.boot_clock_id = lambda _: ""  # so that the wall clock measures the downtime


def postpone_snapshots() -> None:
    """Let a directory write more log between snapshots, so that all samples stay in the log."""
    initialize = copycat.Storage.__init__

    def initialize_with_long_log(self: Any, *arguments: Any, **options: Any) -> None:
        initialize(self, *arguments, **options | {"snapshot_log_size": 64 << 20})
        type(self).log_until_snapshot = lambda *_: 64 << 20  # 0.10 ignores the option in a shared directory

    copycat.Storage.__init__ = initialize_with_long_log


def write(version: str, directory: Path) -> None:
    postpone_snapshots()
    socket.gethostname = _socket.gethostname = lambda: "host"  # names of sessions and Celery's messages contain it
    logging.disable(logging.ERROR)  # some samples fail on purpose
    find_steps("write", version)
    run_in_child(write_samples, directory, version)
    run_in_child(write_other_sources, directory, version)
    (directory / "written-at").write_text(str(time.time()))


def read(version: str, directory: Path) -> None:
    # The clocks run on from the time of writing, so that nothing expires as an archive ages.
    age = time.time() - float((directory / "written-at").read_text())
    time.time = lambda: time.time_ns() / 1e9 - age
    SystemClock.wall_ms = lambda _: int(time.time() * 1000)
    find_steps("read", version)
    readers = {name: (read_source, directory / name) for name in SOURCES if (directory / name).exists()}
    if is_at_least(version, "0.10"):
        readers["rebooted"] = read_after_reboot, directory / "killed"
    found = {}
    for name, (reader, source) in readers.items():
        with tempfile.TemporaryDirectory() as folder:
            run_in_child(reader, source, version, output := Path(folder, "found.json"))
            found[name] = json.loads(output.read_text())
    sys.stdout.write(json.dumps(found))


def replay(version: str, directory: Path) -> None:
    arguments = [str(directory / "killed"), "--to", str(directory / "killed.state")]
    sys.exit(run_command(["repair", *arguments, *resources.resource_arguments(version)]))


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "Cache key")
    set_boot_id(sys.argv[2], "first-boot")
    {"write": write, "read": read, "replay": replay}[sys.argv[1]](sys.argv[2], Path(sys.argv[3]).absolute())
