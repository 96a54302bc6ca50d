"""A workload in which every client watches one map, and also keeps a local mirror of it.

The checker merges the changes that all watchers saw into one reference sequence, and verifies that:

- Each watcher saw that sequence without gaps, from the point at which it started.
- The old value in each change equals the new value in the key's previous change.
- Each mirror equals the map at the mirror's version.

If all watchers were down for a while, the sequence is incomplete. The last two checks then cover only the time after
that outage.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from functools import partial
from random import Random

from copycat.collections import DistributedMap, MapMirror
from copycat.errors import ClosedError, CopycatError, WatchGapError
from copycat.handle import Copycat
from copycat.resource import PersistenceMode
from copycat.testing.history import History
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    FINAL_READER_CLIENT_NAME,
    RETRY_SECONDS,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
    reported_violations,
)

WATCHED_CHANGE_EVENT_NAME = "change"
MIRROR_CONTENTS_EVENT_NAME = "copy"
EXPIRING_VALUE_EVENT_NAME = "expiring"
KEY_COUNT = 5
BURST_SIZES = (1, 1, 2, 4)
END_OF_RUN_KEY = "the last"  # the key of the final change, which all watchers wait for
WATCHER_LAG_PROBABILITY, WATCHER_LAG_SECONDS_MAX = 0.05, 8.0  # after each change, a watcher may fall behind
WATCH_RESTART_PROBABILITY = 0.05  # after each change, a watcher may restart its watch

Change = tuple[str, str | None, str | None]
"""A change to a map, as (key, old value, new value)."""
VersionWithChanges = tuple[int, Sequence[Change]]
"""A version of the map, and the changes that produced it."""


class WatchWorkload(ResourceWorkload):
    """A workload in which every client writes the same few keys of a map, and watches and mirrors the map."""

    path = "watched"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._latest_changes_by_client: dict[str, VersionWithChanges] = {}
        self._is_end_of_run_key_written = False
        self.write_count = 0

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        flags: DistributedMap[str, str] = await self.create(client, self.path, DistributedMap[str, str])
        self.environment.run_on(name, self._watch(name, flags, rng))
        self.environment.run_on(name, self._run_mirror(name, flags))
        number = 0

        async def call() -> None:
            nonlocal number
            number += 1
            self.write_count += 1
            key = f"k{rng.randrange(KEY_COUNT)}"
            value = f"{name}-{number}"
            action = rng.choice(("put", "put", "put", "remove", "clear", "ttl", "ephemeral"))
            if action == "remove":
                await flags.remove(key, timeout=CALL_TIMEOUT_SECONDS)
            elif action == "clear":
                await flags.clear(timeout=CALL_TIMEOUT_SECONDS)
            else:
                mode = PersistenceMode.EPHEMERAL if action == "ephemeral" else PersistenceMode.PERSISTENT
                ttl = rng.uniform(0.1, 2.0) if action == "ttl" else None
                if ttl is not None:
                    self.record_observation(EXPIRING_VALUE_EVENT_NAME, value)
                await flags.put(key, value, ttl=ttl, mode=mode, timeout=CALL_TIMEOUT_SECONDS)

        async def run_step(calls: int) -> None:
            await self.run_concurrently([partial(self.call_and_count_outcome, call)] * calls)

        await self.repeat(rng, run_step, bursts=BURST_SIZES)

    async def _watch(self, name: str, flags: DistributedMap[str, str], rng: Random) -> None:
        """Watch the map, and record its changes.

        The watcher occasionally sleeps to fall behind, or starts a new watch from its last version, as a restarted
        program would.
        """
        latest: VersionWithChanges | None = None
        while latest is None or not _is_end_of_run_change(latest):
            try:
                async for changes in flags.watch(after=latest[0] if latest is not None else None):
                    latest = changes[0].version, [(each.key, each.old, each.new) for each in changes]
                    self._latest_changes_by_client[name] = latest
                    self.record_observation(WATCHED_CHANGE_EVENT_NAME, [name, *latest])
                    if rng.random() < WATCHER_LAG_PROBABILITY:
                        await self.sleep_unless_stopped(rng.uniform(0, WATCHER_LAG_SECONDS_MAX))
                    if rng.random() < WATCH_RESTART_PROBABILITY or _is_end_of_run_change(latest):
                        break
            except WatchGapError as error:
                self.report_violation(f"38: {name} was notified of a gap, although all changes are retained: {error}")
                return
            except ClosedError:
                return
            except CopycatError:
                await asyncio.sleep(RETRY_SECONDS)

    async def _run_mirror(self, name: str, flags: DistributedMap[str, str]) -> None:
        while True:
            try:
                async with flags.mirror(on_change=lambda _: self._record_mirror(name, local)) as local:
                    self._record_mirror(name, local, is_new=True)
                    await local.wait_for(lambda flags: END_OF_RUN_KEY in flags)
                    return
            except ClosedError:
                return
            except CopycatError:
                await asyncio.sleep(RETRY_SECONDS)

    def _record_mirror(self, name: str, local: MapMirror[str, str], *, is_new: bool = False) -> None:
        self.record_observation(MIRROR_CONTENTS_EVENT_NAME, [name, local.version, dict(local), is_new])

    async def read_final_state(self, client: Copycat) -> None:
        flags: DistributedMap[str, str] = await client.create(self.path, DistributedMap[str, str])
        async with flags.mirror() as local:
            self._record_mirror(FINAL_READER_CLIENT_NAME, local, is_new=True)
        await flags.put(END_OF_RUN_KEY, "")
        self._is_end_of_run_key_written = True

    def have_all_events_arrived(self) -> bool:
        """Return whether every live watcher has seen the write that marks the end of the run.

        A watcher that has never seen any change is ignored.
        """
        return not self._is_end_of_run_key_written or all(
            _is_end_of_run_change(latest) or self.environment.is_dead(name)
            for name, latest in self._latest_changes_by_client.items()
        )

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        seen: dict[str, list[VersionWithChanges]] = {}  # by client
        for event in find_observations(history, cls.path, WATCHED_CHANGE_EVENT_NAME):
            name, version, changes = event.value
            seen.setdefault(name, []).append((version, changes))
        mirrors = [event.value for event in find_observations(history, cls.path, MIRROR_CONTENTS_EVENT_NAME)]
        # A history that an earlier release has stored does not say whether a mirror was just loaded.
        copies = [(name, version, pairs, any(is_new)) for name, version, pairs, *is_new in mirrors]
        expiring = {event.value for event in find_observations(history, cls.path, EXPIRING_VALUE_EVENT_NAME)}
        violations = [*reported_violations(history, cls.path), *_gap_violations(seen)]
        yield make_check_result(
            f"{cls.path}: no change missed", sum(map(len, seen.values())), violations, parts=len(seen)
        )
        yield make_check_result(
            f"{cls.path}: mirrors match the map", len(copies), _consistency_violations(seen, copies, expiring)
        )


def _gap_violations(seen: Mapping[str, Sequence[VersionWithChanges]]) -> Iterator[str]:
    """Yield a violation for each watcher that missed a change which another watcher saw."""
    whole = dict(step for steps in seen.values() for step in steps)
    versions = sorted(whole)
    for name, steps in seen.items():
        there = versions[versions.index(steps[0][0]) : versions.index(steps[-1][0]) + 1]
        if [*steps] != [(version, whole[version]) for version in there]:
            yield f"38: there were changes at {there}, and {name} saw those at {[each for each, _ in steps]}"


def _consistency_violations(
    seen: Mapping[str, Sequence[VersionWithChanges]],
    copies: Iterable[tuple[str, int, Iterable[tuple[str, str]], bool]],
    expiring: Set[str],
) -> Iterator[str]:
    """Yield a violation for each inconsistency among the observed changes and mirrors of the map.

    The old value in each change of a key must be the new value of the key's previous change. Each mirror must equal the
    map at the mirror's version. However, a mirror does not load an entry that has expired, even if the timer that
    removes the entry is overdue, so that watchers learn of the removal only at a later version.

    Args:
        copies: The client, the version and the entries of each observed mirror, and whether it was just loaded.
        expiring: The values that were written with a time to live.
    """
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
    never_loaded: dict[str, Set[str]] = {}  # by client
    for name, version, pairs, is_new in copies:
        copy = dict(pairs)
        expected = {key: value for key, changes in by_key.items() if (value := _value_at(changes, version)) is not None}
        if is_new:
            never_loaded[name] = {value for key, value in expected.items() if value in expiring and key not in copy}
        expected = {key: value for key, value in expected.items() if value not in never_loaded.get(name, ())}
        if version >= began and {key: copy[key] for key in copy if key in by_key} != expected:
            yield f"38: the copy of {name} at {version} is {copy}, and the map was {expected}"


def _is_end_of_run_change(step: VersionWithChanges) -> bool:
    return step[1][0][0] == END_OF_RUN_KEY


def _value_at(changes: Sequence[tuple[int, str | None, str | None]], version: int) -> str | None:
    """Return a key's value at `version`, given the key's (version, old value, new value) changes."""
    at = bisect_right(changes, version, key=lambda change: change[0])
    return changes[at - 1][2] if at else changes[0][1]
