"""No change to a built-in state machine costs the rollback to the previous release.

With the previous release's level as `level_max`, the log must hold only what that release can apply. See "A new
operation" in ARCHITECTURE.md.
"""

from collections.abc import Iterable

import pytest
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import HERE, Release, released

from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.collections.map_machine import MapMachine
from copycat.raft.protocol import levels
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL, cap_levels
from copycat.resource.loading import state_machine_classes

Operations = dict[tuple[str, int], set[str]]
"""The operations of each version of each type, such as "command 3"."""

NEW_AT_NEWEST_LEVEL: set[str] = set()
"""The new operations of types without versions, such as "copycat.catalog: command 12".

List an operation here once it fails below `NEWEST_LEVEL` exactly as an unknown operation does. Each release empties the
set.
"""


def operations_of(release: Release, machines: Iterable[type] = ()) -> Operations:
    """Return what the catalog and the built-in types of a release register. `machines` replace types of their name."""
    manager, context = release.module("resource.manager"), release.module("raft.machine.host").ReplicaContext
    codec = release.module("io.serializer").Serializer()
    built_in = release.module("resource.loading").state_machine_classes(
        release.module("builtin_resources").BUILTIN_RESOURCES
    )
    found: Operations = {}

    def record(host) -> None:
        kinds = {"command": host.table.commands, "query": host.table.queries, "check": host.table.checks}
        found[host.machine.type_name, host.version] = {f"{kind} {each}" for kind, ids in kinds.items() for each in ids}

    (catalog,) = manager.ResourceManager(context(), codec, built_in).hosts.values()
    record(catalog)
    for machine in {each.type_name: each for each in (*built_in, *machines)}.values():
        trial = context()
        trial.is_applying = trial.is_trial = True
        host = manager._create_trial_host(machine, trial, codec)
        record(host)
        while host.version < machine.latest_version:
            manager._upgrade_trial_host(host)
            record(host)
    return found


def latest_versions(operations: Operations) -> dict[str, int]:
    return dict(sorted(operations))


def find_mistakes(previous: Release, now: Operations) -> list[str]:
    """Return what a cluster that is capped at the level of `previous` could log, but that release could not apply."""
    then = operations_of(previous)
    level = int(previous.module("raft.protocol.levels").NEWEST_LEVEL)
    mistakes = [
        f"version {version} of {name} has {'lost' if operation in old else 'gained'} {operation}: give the type a new "
        "version, and register the operation with since= or until="
        for (name, version), old in then.items()
        for operation in sorted(old ^ now.get((name, version), set()))
        if f"{name}: {operation}" not in NEW_AT_NEWEST_LEVEL
    ]
    released_versions = latest_versions(then)
    for name, version in cap_levels(latest_versions(now), level).items():
        if name not in released_versions:
            if not levels.is_type_newer_than(name, level):
                mistakes.append(f"level_max={level} allows the new type {name}: correct row {level} in levels.py")
        elif version != released_versions[name]:
            mistakes.append(
                f"level_max={level} allows version {version} of {name}, but the release of that level has version "
                f"{released_versions[name]}: correct row {level} in levels.py"
            )
    if latest_versions(now) != released_versions and level >= NEWEST_LEVEL:
        mistakes.append(f"a new type or version needs a level above {level}: add it to `Level`")
    return mistakes


@pytest.fixture(scope="module")
def previous() -> Release:
    return released(PREVIOUS_COMMIT)


def test_previous_release_can_apply_all_that_its_level_allows(previous):
    assert find_mistakes(previous, operations_of(HERE)) == []


def test_row_of_previous_release_lists_all_of_its_types(previous):
    level = previous.module("raft.protocol.levels").NEWEST_LEVEL
    versions = latest_versions(operations_of(previous))
    del versions["copycat.catalog"]

    assert levels.TYPE_VERSIONS_BY_LEVEL[level] == versions


def test_serving_levels_cover_every_type_of_their_release():
    supported = {each.type_name: each.latest_version for each in state_machine_classes(BUILTIN_RESOURCES)}

    assert levels.serving_levels({**supported, CORE_LEVEL_NAME: NEWEST_LEVEL, "acme.bank": 3}) == {
        CORE_LEVEL_NAME: levels.SERVING_LEVEL_MIN,
        **levels.TYPE_VERSIONS_BY_LEVEL[levels.SERVING_LEVEL_MIN],
    }


NEXT_VERSION = MapMachine.latest_version + 1
FREE_ID = 999


def map_with_new_command(*, version: int, since: int) -> Operations:
    class Map(MapMachine, name="copycat.map", version=version, upgrades=1):
        def configure(self, executor):
            super().configure(executor)
            executor.register_command(FREE_ID, self._size, since=since)

    return operations_of(HERE, [Map])


def test_new_operation_in_new_version_is_no_mistake(previous):
    assert find_mistakes(previous, map_with_new_command(version=NEXT_VERSION, since=NEXT_VERSION)) == []


def test_new_operation_without_since_is_found(previous):
    mistakes = find_mistakes(previous, map_with_new_command(version=NEXT_VERSION, since=1))

    assert f"version 1 of copycat.map has gained command {FREE_ID}" in mistakes[0]


def test_new_operation_in_released_version_is_found(previous):
    version = latest_versions(operations_of(previous))["copycat.map"]

    mistakes = find_mistakes(previous, map_with_new_command(version=MapMachine.latest_version, since=version))

    assert f"version {version} of copycat.map has gained command {FREE_ID}" in mistakes[0]


def test_new_version_without_cap_is_found(previous, monkeypatch):
    monkeypatch.setattr(levels, "TYPE_VERSIONS_BY_LEVEL", {})

    mistakes = find_mistakes(previous, map_with_new_command(version=NEXT_VERSION, since=NEXT_VERSION))

    assert any(f"allows version {NEXT_VERSION} of copycat.map" in each for each in mistakes)
