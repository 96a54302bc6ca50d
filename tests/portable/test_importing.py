"""Tests that an import protects existing data, and that an interrupted import can be resumed."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedMap, DistributedSet
from copycat.errors import ConfigurationError, DecodeError, ResourceError, ResourceTypeError, StorageError
from copycat.handle import Copycat
from copycat.portable import import_state, importing
from copycat.resource import Commit, Executor, Resource, StateMachine
from tests.portable.support import cluster, export, file_of


class ShelfMachine(StateMachine, name="test.shelf", version=1):
    """Parts of its own, a timer, and a session that it remembers."""

    def __init__(self) -> None:
        self.books: dict[str, bytes] = {}

    def configure(self, executor: Executor) -> None:
        self.executor = executor
        executor.register_command(1, self.put)

    def put(self, commit: Commit, title: str, text: bytes) -> None:
        self.books[title] = text
        self.executor.schedule(60_000, self.dust, title)

    def dust(self, title: str) -> None:
        del self.books[title]

    def snapshot(self) -> list[Any]:
        return [[title, text] for title, text in self.books.items()]

    def restore(self, parts: Any) -> None:
        self.books.update(parts)


class Shelf(Resource, machine=ShelfMachine):
    async def import_state(self, machine: ShelfMachine) -> None:
        for title, text in machine.books.items():
            await self.command(1, title, text)


class TallyMachine(StateMachine, name="test.tally", version=2, upgrades=1):
    """Annotated attributes, and two versions."""

    total: int = 0
    by: dict[str, int]

    def __init__(self) -> None:
        self.by = {}

    def configure(self, executor: Executor) -> None:
        executor.register_command(1, self.add)

    def add(self, commit: Commit, name: str, amount: int) -> None:
        self.total += amount
        self.by[name] = self.by.get(name, 0) + amount

    def upgrade(self, version: int) -> None:
        self.total += 100


class Tally(Resource, machine=TallyMachine):
    async def import_state(self, machine: TallyMachine) -> None:
        for name, amount in machine.by.items():
            await self.command(1, name, amount)


class Mute(Resource, machine=TallyMachine):
    """Has no import_state."""


async def filled() -> list[bytes]:
    """The export of a cluster with something of each."""
    replicas, cc = await cluster()
    users = await cc.create("users", DistributedMap)
    await asyncio.gather(*(users.put(number, "x") for number in range(30)))
    await (await cc.create("tags", DistributedSet)).add("red")
    await (await cc.create("limit", DistributedAtomicValue)).set(10)
    await (await cc.create("visits", DistributedCounter)).set(41)
    return export(replicas)


async def held(cc: Copycat) -> tuple[dict[Any, Any], list[Any], Any, int]:
    users = await cc.get("users", DistributedMap)
    tags = await cc.get("tags", DistributedSet)
    limit = await cc.get("limit", DistributedAtomicValue)
    entries, members = {key: each async for key, each in users.items()}, [each async for each in tags.members()]
    return entries, members, await limit.get(), await (await cc.get("visits", DistributedCounter)).get()


Occupy = Callable[[Copycat], Any]


async def another_key(cc: Copycat) -> None:
    await (await cc.create("users", DistributedMap)).put("mine", 1)


async def another_value(cc: Copycat) -> None:
    await (await cc.create("users", DistributedMap)).put(7, "mine")


async def another_member(cc: Copycat) -> None:
    await (await cc.create("tags", DistributedSet)).add("mine")


async def another_limit(cc: Copycat) -> None:
    await (await cc.create("limit", DistributedAtomicValue)).set(7)


async def another_count(cc: Copycat) -> None:
    await (await cc.create("visits", DistributedCounter)).set(7)


@pytest.mark.parametrize(
    ("occupy", "path"),
    [
        (another_key, "users"),
        (another_value, "users"),
        (another_member, "tags"),
        (another_limit, "limit"),
        (another_count, "visits"),
    ],
)
async def test_import_refuses_to_overwrite_a_resource_with_different_contents(occupy: Occupy, path: str) -> None:
    replicas, cc = await cluster()
    await occupy(cc)
    before = export(replicas)[1:]

    with pytest.raises(
        ResourceError, match=rf"these resources already contain other data: '{path}'\. Nothing was written"
    ):
        await import_state(cc, file_of(await filled()))

    assert export(replicas)[1:] == before


async def test_merge_overwrites_imported_entries_and_keeps_other_entries() -> None:
    _, cc = await cluster()
    for occupy in (another_key, another_value, another_member, another_limit, another_count):
        await occupy(cc)

    await import_state(cc, file_of(await filled()), merge=True)

    assert await held(cc) == ({"mine": 1} | dict.fromkeys(range(30), "x"), ["mine", "red"], 10, 41)


async def test_replace_overwrites_imported_resources_and_keeps_other_resources() -> None:
    _, cc = await cluster()
    for occupy in (another_key, another_value, another_member, another_limit, another_count):
        await occupy(cc)
    await (await cc.create("other", DistributedMap)).put("mine", 1)

    await import_state(cc, file_of(await filled()), replace=True)

    assert await held(cc) == (dict.fromkeys(range(30), "x"), ["red"], 10, 41)
    assert await (await cc.get("other", DistributedMap)).get("mine") == 1


@pytest.mark.parametrize(("merge", "replace"), [(False, False), (True, False), (False, True)])
async def test_import_is_refused_if_a_path_has_a_different_resource_type(merge: bool, replace: bool) -> None:
    replicas, cc = await cluster()
    await (await cc.create("users", DistributedSet)).add("mine")
    before = export(replicas)[1:]

    with pytest.raises(ResourceTypeError, match=r"path 'users' holds a 'copycat\.set'"):
        await import_state(cc, file_of(await filled()), merge=merge, replace=replace)

    assert export(replicas)[1:] == before


async def test_interrupted_import_completes_when_run_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importing, "IN_FLIGHT_MAX", 3)
    monkeypatch.setattr(importing, "PROGRESS_INTERVAL_ENTRIES", 1)
    lines = await filled()
    replicas, cc = await cluster()

    def interrupt(written: int) -> None:
        if written == 20:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        await import_state(cc, file_of(lines), on_progress=interrupt)
    assert 0 < await (await cc.get("users", DistributedMap)).size() < 30

    done = await import_state(cc, file_of(lines))

    assert (done.resources, done.entries, done.skipped) == (4, 33, [])
    assert export(replicas)[1:] == lines[1:]


async def test_invalid_last_line_prevents_all_writes() -> None:
    replicas, cc = await cluster()
    lines = await filled()

    with pytest.raises(DecodeError, match="line 39"):
        await import_state(cc, file_of([*lines[:-1], b"{}"]))

    assert len(export(replicas)) == 2


async def test_import_state_supports_custom_state_machines() -> None:
    replicas, cc = await cluster(ShelfMachine, TallyMachine)
    shelf = await cc.create("shelf", Shelf)
    await shelf.command(1, "moby", b"\x00\xff")
    await shelf.command(1, "dick", b"call")
    tally = await cc.create("tally", Tally)
    await tally.command(1, "ann", 3)
    await (await cc.create("tags", DistributedSet)).add("red")
    lines = export(replicas)

    assert b'"timers":2' in lines[0]
    assert b'{"resource":"shelf","part":["moby",{"$bytes":"AP8="}]}' in lines
    assert b'{"resource":"tally","type":"test.tally","version":2}' in lines
    assert b'{"resource":"tally","part":["by",{"$encoded":{"ann":3}}]}' in lines

    other_replicas, other = await cluster(ShelfMachine, TallyMachine)
    for missing in ([], [Shelf, Mute], [ShelfMachine, TallyMachine]):
        with pytest.raises(ResourceError, match=r"'tally' of type 'test\.tally' version 2\. Name a Resource class"):
            await import_state(other, file_of(lines), resources=missing)
        assert len(export(other_replicas)) == 2

    done = await import_state(other, file_of(lines), resources=[Shelf, Tally])
    assert (done.resources, done.entries) == (3, 5)
    assert export(other_replicas)[1:] == lines[1:]

    for merge, advice in ((False, ".* give --replace"), (True, "(?!.*--replace)")):  # nobody can tell what they hold
        with pytest.raises(ResourceError, match=rf"these resources already exist: 'shelf', 'tally'\. {advice}"):
            await import_state(other, file_of(lines), resources=[Shelf, Tally], merge=merge)
    assert export(other_replicas)[1:] == lines[1:]
    await import_state(other, file_of(lines), resources=[Shelf, Tally], replace=True)
    assert export(other_replicas)[1:] == lines[1:]


async def test_skip_option_skips_resources_that_cannot_be_imported() -> None:
    replicas, cc = await cluster(TallyMachine)
    await cc.create("tally", Tally)
    await (await cc.create("tags", DistributedSet)).add("red")
    _, other = await cluster()

    done = await import_state(other, file_of(export(replicas)), skip=True)

    assert (done.resources, done.entries, done.skipped) == (1, 1, ["tally"])
    assert await other.paths() == ["tags"]


async def test_import_rejects_conflicting_options_and_unreadable_files(tmp_path: Any) -> None:
    _, cc = await cluster()
    with pytest.raises(ConfigurationError, match="either merge or replace"):
        await import_state(cc, "state.jsonl", merge=True, replace=True)
    with pytest.raises(StorageError, match="cannot be read: No such file"):
        await import_state(cc, tmp_path / "state.jsonl")
    with pytest.raises(StorageError, match=r"cannot be read: (Is a directory|Permission denied)"):
        await import_state(cc, tmp_path)
