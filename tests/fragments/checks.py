"""Tools with which several scenarios observe a fragment."""

import asyncio
import re
from contextlib import contextmanager
from types import SimpleNamespace

from tests.fragments.simulation import FAULT_SECONDS, LOST_SESSION


class Holders:
    """Records which processes are inside a block, and fails as soon as there are too many.

    A killed process is no longer inside, although its `finally` never runs.
    """

    def __init__(self, run):
        self._run = run
        self._inside = {}
        self.entry_count = 0

    @contextmanager
    def enter(self, process, *things, limit=1, is_shared=False):
        """Enter the block for `things`. Any number of shared holders may be inside together."""
        for thing in things or [None]:
            others = [
                is_other_shared
                for host, held, is_other_shared in self._inside.values()
                if thing in held and not self._run.cluster.is_dead(host)
            ]
            assert (is_shared and all(others)) or len(others) < limit, f"{thing} has {len(others) + 1} holders"
        self.entry_count += 1
        number = self.entry_count
        self._inside[number] = (process.host_name, things or [None], is_shared)
        try:
            yield
        finally:
            del self._inside[number]

    async def stay(self, process, *things, **options):
        """Work inside the block. A process that is cut off meanwhile tries to stay for longer than its session."""
        with self.enter(process, *things, **options):
            await process.work()
            if self._run.fault == LOST_SESSION and self._run.is_fault_active and process.number == 0:
                await asyncio.sleep(FAULT_SECONDS[LOST_SESSION])


def with_work(text, *calls):
    """Return `text` with one of `calls` after each line that prints, so that its blocks take time."""
    remaining = iter(calls)
    changed, count = re.subn(
        r"^( +)print\(.*\n", lambda line: f"{line[0]}{line[1]}await {next(remaining)}\n", text, flags=re.M
    )
    assert count == len(calls)
    return changed


async def record_changes(resource):
    """Return a list that grows by each change of a map, a set or a value. The scenario's session is never lost."""
    changes = []
    for name in ("on_change",) if hasattr(type(resource), "on_change") else ("on_add", "on_update", "on_remove"):
        await getattr(resource, name)(changes.append)
    return changes


def writing(handle, value):
    """Return a stand-in for a map whose `put` writes `value(**options)`, so that each write can be recognized."""
    return SimpleNamespace(put=lambda key, _, **options: handle.put(key, value(**options), **options))


def printed(run, first):
    """Return the other arguments of the calls of `print` that began with `first`."""
    return [line[1:] for process in run.processes for line in process.printed if line[0] == first]
