"""A workload in which every client watches and mirrors one map.

The reference sequence of changes is the union of all watchers' observations. Each watcher must have seen every change
from its first change on. Each change's old value must equal the previous change's new value. Each mirror, which starts
from a read, must equal the map at the mirror's version. If all watchers died before new ones started, only the later
watchers' changes are compared.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any

from copycat.collections import DistributedMap, MapMirror
from copycat.errors import ClosedError, CopycatError, NotYetSupportedError, WatchGapError
from copycat.handle import Copycat
from copycat.resource import PersistenceMode
from copycat.testing.history import History
from copycat_trials.workload.work import (
    CALL_SECONDS,
    JUDGE,
    RETRY_SECONDS,
    Check,
    Site,
    Work,
    breaches_seen,
    checked,
    notes,
)

CHANGE = "change"
COPY = "copy"
KEYS = 5
BURSTS = (1, 1, 2, 4)
LAST = "the last"  # the key of the final change, which all watchers wait for
DAWDLING_SHARE, DAWDLING_SECONDS_MAX = 0.05, 8.0  # after each change, a watcher may fall behind
BEGINNING_SHARE = 0.05  # after each change, a watcher may restart its watch

Change = tuple[str, str | None, str | None]
"""A change to a map, as (key, old value, new value)."""
Step = tuple[int, Sequence[Change]]
"""A version of the map, and the changes that produced it."""


class WatchWork(Work):
    """A workload in which every client writes the same few keys of a map, and watches and mirrors the map."""

    path = "watched"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._latest: dict[str, Step] = {}
        self._is_last_written = False

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        flags: DistributedMap[str, str] = await self.create(client, self.path, DistributedMap[str, str])
        self.ground.run_on(name, self._watch(name, flags, chooser))
        self.ground.run_on(name, self._copy(name, flags))
        number = 0

        async def call() -> None:
            nonlocal number
            number += 1
            key = f"k{chooser.randrange(KEYS)}"
            value = f"{name}-{number}"
            action = chooser.choice(("put", "put", "put", "remove", "clear", "ttl", "ephemeral"))
            if action == "remove":
                await flags.remove(key, timeout=CALL_SECONDS)
            elif action == "clear":
                await flags.clear(timeout=CALL_SECONDS)
            else:
                mode = PersistenceMode.EPHEMERAL if action == "ephemeral" else PersistenceMode.PERSISTENT
                ttl = chooser.uniform(0.1, 2.0) if action == "ttl" else None
                await flags.put(key, value, ttl=ttl, mode=mode, timeout=CALL_SECONDS)

        async def act(calls: int) -> None:
            await self.together([partial(self.counted, call)] * calls)

        await self.repeat(chooser, act, bursts=BURSTS)

    async def _watch(self, name: str, flags: DistributedMap[str, str], chooser: Random) -> None:
        """Record the map's changes, occasionally lagging or resuming from the last version like a restarted program."""
        latest: Step | None = None
        while latest is None or not _is_last(latest):
            try:
                async for changes in flags.watch(after=latest[0] if latest is not None else None):
                    latest = changes[0].version, [(each.key, each.old, each.new) for each in changes]
                    self._latest[name] = latest
                    self.note(CHANGE, [name, *latest])
                    if chooser.random() < DAWDLING_SHARE:
                        await self.rest(chooser.uniform(0, DAWDLING_SECONDS_MAX))
                    if chooser.random() < BEGINNING_SHARE or _is_last(latest):
                        break
            except WatchGapError as error:
                self.report(f"38: too little has happened for a gap, and {name} got one: {error}")
                return
            except ClosedError:
                return
            except CopycatError:  # earlier releases do not support watches
                await asyncio.sleep(RETRY_SECONDS)

    async def _copy(self, name: str, flags: DistributedMap[str, str]) -> None:
        while True:
            try:
                async with flags.mirror(on_change=lambda _: self._note_copy(name, local)) as local:
                    self._note_copy(name, local)
                    await local.wait_for(lambda flags: LAST in flags)
                    return
            except ClosedError:
                return
            except CopycatError:
                await asyncio.sleep(RETRY_SECONDS)

    def _note_copy(self, name: str, local: MapMirror[str, str]) -> None:
        self.note(COPY, [name, local.version, dict(local)])

    async def conclude(self, client: Copycat) -> None:
        flags: DistributedMap[str, str] = await client.create(self.path, DistributedMap[str, str])
        try:
            async with flags.mirror() as local:
                self._note_copy(JUDGE, local)
        except NotYetSupportedError:
            return
        await flags.put(LAST, "")
        self._is_last_written = True

    def is_settled(self) -> bool:
        """Return whether every live client that has seen any change has also seen the final change."""
        return not self._is_last_written or all(
            _is_last(latest) or self.ground.is_dead(name) for name, latest in self._latest.items()
        )

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        seen: dict[str, list[Step]] = {}  # by client
        for event in notes(history, cls.path, CHANGE):
            name, version, changes = event.value
            seen.setdefault(name, []).append((version, changes))
        copies = [event.value for event in notes(history, cls.path, COPY)]
        breaches = [*breaches_seen(history, cls.path), *_gaps(seen)]
        yield checked(f"{cls.path}: no change missed", sum(map(len, seen.values())), breaches, parts=len(seen))
        yield checked(f"{cls.path}: copies as it was", len(copies), _differences(seen, copies))


def _gaps(seen: Mapping[str, Sequence[Step]]) -> Iterator[str]:
    """Yield a violation for each watcher that missed a change which another watcher saw."""
    whole = dict(step for steps in seen.values() for step in steps)
    versions = sorted(whole)
    for name, steps in seen.items():
        there = versions[versions.index(steps[0][0]) : versions.index(steps[-1][0]) + 1]
        if [*steps] != [(version, whole[version]) for version in there]:
            yield f"38: there were changes at {there}, and {name} saw those at {[each for each, _ in steps]}"


def _differences(seen: Mapping[str, Sequence[Step]], copies: Iterable[tuple[str, int, Any]]) -> Iterator[str]:
    """Yield a violation for each change that does not continue the previous change, and for each incorrect mirror."""
    whole = dict(step for steps in seen.values() for step in steps)
    versions = sorted(whole)
    # Find the last version whose predecessor is unknown, because no watcher saw both it and an earlier version.
    spans = [(steps[0][0], steps[-1][0]) for steps in seen.values()]
    began = max((each for each in versions if not any(first < each <= last for first, last in spans)), default=0)
    by_key: dict[str, list[tuple[int, str | None, str | None]]] = {}
    for version in versions[bisect_left(versions, began) :]:
        for key, old, new in whole[version]:
            changes = by_key.setdefault(key, [])
            if changes and changes[-1][2] != old:
                yield f"38: no client saw how {key} became {old!r} before {version}: it was {changes[-1][2]!r}"
            changes.append((version, old, new))
    for name, version, pairs in copies:
        if version >= began:
            copy = dict(pairs)
            expected = {
                key: value for key, changes in by_key.items() if (value := _value_at(changes, version)) is not None
            }
            if {key: copy[key] for key in copy if key in by_key} != expected:
                yield f"38: the copy of {name} at {version} is {copy}, and the map was {expected}"


def _is_last(step: Step) -> bool:
    return step[1][0][0] == LAST


def _value_at(changes: Sequence[tuple[int, str | None, str | None]], version: int) -> str | None:
    """Return a key's value at `version`, given the key's (version, old value, new value) changes."""
    at = bisect_right(changes, version, key=lambda change: change[0])
    return changes[at - 1][2] if at else changes[0][1]
