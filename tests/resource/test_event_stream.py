"""Events with a type: a state machine publishes them, and programs that watch miss none."""

import asyncio
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, assert_type

import pytest

from copycat import blocking
from copycat.errors import (
    ApplicationError,
    ClosedError,
    ConfigurationError,
    NotYetSupportedError,
    SerializationError,
    UsageError,
    WatchGapError,
)
from copycat.raft.machine.snapshot import capture, restore
from copycat.resource import EventStream, Resource, StateMachine, command, query
from copycat.resource import state as history
from copycat.testing import Replicas, StateMachineHarness, connect, local_client
from copycat.testing.local import ResourceReplica
from tests.resource.mixed_replicas import MixedReplicas

T = TypeVar("T")


@dataclass(frozen=True)
class Flag:
    name: str
    is_on: bool


class Flags(StateMachine, name="test.flags"):
    flags: dict[str, bool]
    turned = EventStream[Flag]()

    def __init__(self) -> None:
        self.flags = {}

    @command
    def turn(self, *, name: str, is_on: bool = True) -> None:
        self.flags[name] = is_on
        self.turned.publish(Flag(name, is_on))

    @command
    def turn_off(self, names: list[str]) -> None:
        for name in names:
            self.turned.publish(Flag(name, False))

    @command
    def corrupt(self) -> None:
        self.turned.publish("no flag")  # type: ignore[arg-type]  # wrong on purpose

    @query
    def peep(self) -> None:
        self.turned.publish(Flag("peep", True))


class Switches(Resource, machine=Flags):
    """A Resource class of one's own."""

    turned = Flags.turned


async def test_watch_yields_events_in_order_and_resumes_from_version() -> None:
    flags = await (await connect(Replicas(Flags))).create("flags", Flags)
    await flags.turn(name="before")
    async with flags.turned.watch() as watch:
        await flags.turn(name="a")
        await flags.turn_off(["a", "b"])
        seen = [assert_type(await anext(watch), list[Flag]) for _ in range(2)]
        version = watch.version

    assert seen == [[Flag("a", True)], [Flag("a", False), Flag("b", False)]]
    async with flags.with_timeout(5).turned.watch(after=version) as again:  # the last step was not finished
        assert await anext(again) == seen[1]
    async with flags.turned.watch(after=0) as everything:
        assert await anext(everything) == [Flag("before", True)]


async def test_watch_continues_after_session_loss() -> None:
    cc = await connect(Replicas(Flags, count=3))
    watch = (await cc.create("flags", Switches)).turned.watch()
    flags = await cc.create("flags", Flags)
    async with watch:
        await flags.turn(name="a")
        assert await anext(watch) == [Flag("a", True)]
        local_client(cc).lose()
        await flags.turn(name="b")
        assert await anext(watch) == [Flag("b", True)]


async def test_watch_raises_closed_error_when_handle_closes() -> None:
    flags = await (await connect(Replicas(Flags))).create("flags", Flags)
    async with flags.turned.watch() as watch:
        await flags.close()
        with pytest.raises(ClosedError):
            await anext(watch)
    with pytest.raises(ClosedError):
        flags.turned.watch()


async def test_watch_raises_gap_error_if_history_was_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 2)
    flags = await (await connect(Replicas(Flags))).create("flags", Flags)
    async with flags.turned.watch() as first:
        for name in "abc":
            await flags.turn(name=name)

    with pytest.raises(WatchGapError, match=r"Flags\.turned of 'flags'"):
        await anext(flags.turned.watch(after=first.version))


async def test_watch_from_zero_starts_at_the_oldest_kept_event_of_a_busy_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 2)
    flags = await (await connect(Replicas(Flags))).create("flags", Flags)
    for name in "abc":
        await flags.turn(name=name)

    async with flags.turned.watch(after=0) as watch:
        await flags.turn(name="d")  # which discards "b"
        async with asyncio.timeout(1):
            assert [(await anext(watch))[0].name for _ in range(3)] == ["b", "c", "d"]


@pytest.mark.parametrize("earlier", ["", "a", "abc"])
async def test_version_that_a_watch_from_zero_saved_before_its_first_event_reveals_a_gap(
    monkeypatch: pytest.MonkeyPatch, earlier: str
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 2)
    flags = await (await connect(Replicas(Flags))).create("flags", Flags)
    for name in earlier:
        await flags.turn(name=name)
    async with flags.turned.watch(after=0) as watch:
        saved = watch.version
    if not earlier:
        await flags.turn(name="a")
    assert await anext(flags.turned.watch(after=saved)) == [Flag("b" if earlier == "abc" else "a", True)]

    for name in "xy":
        await flags.turn(name=name)
    with pytest.raises(WatchGapError):
        await anext(flags.turned.watch(after=saved))


def test_events_and_watchers_survive_replay_and_snapshot() -> None:
    harness = StateMachineHarness(Flags)
    ann, bob = harness.session(), harness.session()
    for session in (ann, bob):
        harness.apply(getattr(Flags, "watch turned")(), session=session)
    harness.apply(Flags.turn_off(["a", "b"]))
    harness.expire(bob)
    harness.apply(Flags.turn(name="a"))

    assert harness.published(Flags.turned) == [Flag("a", False), Flag("b", False), Flag("a", True)]
    assert len(harness.events(ann)) == 2  # one for each index
    harness.check_replay()


def test_event_stream_rejects_wrong_event_types_and_misuse() -> None:
    harness = StateMachineHarness(Flags)

    with pytest.raises(SerializationError, match="is not Flag"):
        harness.apply(Flags.corrupt())
    with pytest.raises(ApplicationError, match="only while a command"):
        harness.query(Flags.peep())
    assert harness.published(Flags.turned) == []
    with pytest.raises(UsageError, match=r"self\.turned\.publish"):
        Flags.turned.publish(Flag("a", True))
    with pytest.raises(UsageError, match=r"handle\.turned\.watch"):
        harness.machine.turned.watch()
    with pytest.raises(TypeError, match="not a resource handle"):
        Flags.turned.of("flags")
    with pytest.raises(ConfigurationError, match="has an event stream whose name Copycat reserves"):

        class Named(StateMachine):
            session = EventStream[int]()


async def test_watch_reports_gap_after_backup_restore() -> None:
    replicas = Replicas(Flags)
    flags = await (await connect(replicas)).create("flags", Flags)
    await flags.turn(name="a")
    [replica] = replicas.replicas
    replica.executor.restart_as_new_cluster(replica.executor.applied_index + 100)

    turned = replica.machine(3).turned
    now = replica.executor.applied_index
    assert turned.page(now, now - 50) is None
    assert turned.page(now, now) == [now, False]


class Stored(StateMachine, Generic[T]):
    added = EventStream[T]()

    @command
    def add(self, item: T) -> None:
        self.added.publish(item)


class StoredFlags(Stored[Flag]):
    pass


def test_generic_event_stream_uses_type_argument_of_subclass() -> None:
    harness = StateMachineHarness(StoredFlags)
    harness.apply(StoredFlags.add(Flag("a", True)))

    assert harness.published(StoredFlags.added) == [Flag("a", True)]
    harness.check_replay()


class FlagsBefore(StateMachine, name="test.flags"):
    """The release without events."""

    flags: dict[str, bool]

    def __init__(self) -> None:
        self.flags = {}

    @command
    def turn(self, *, name: str, is_on: bool = True) -> None:
        self.flags[name] = is_on


async def test_watcher_reads_events_of_an_older_member_when_newer_event_class_adds_a_field() -> None:
    @dataclass(frozen=True)
    class NewFlag(Flag):
        percent: int = 100

    class NewFlags(Flags, name="test.flags"):
        turned = EventStream[NewFlag]()  # type: ignore[assignment]  # as the next release has it

        @command
        def turn_off(self, names: list[str]) -> None:
            for name in names:
                self.turned.publish(NewFlag(name, False))

    cluster = MixedReplicas(Flags, NewFlags)
    flags: Any = await (await connect(cluster.replicas)).create("flags", NewFlags)
    await flags.turn_off([str(number) for number in range(50)])

    assert (await anext(flags.turned.watch(after=0)))[49] == NewFlag("49", False, 100)


async def test_events_are_not_published_until_every_member_supports_the_stream() -> None:
    cluster = MixedReplicas(FlagsBefore, Flags)
    flags: Any = await (await connect(cluster.replicas)).create("flags", Flags)
    await flags.turn(name="a")

    old, new = cluster.replicas.replicas
    assert [*capture(old.executor)] == [*capture(new.executor)]
    with pytest.raises(NotYetSupportedError):
        await anext(flags.turned.watch())

    cluster.upgrade(0, Flags)
    await flags.turn(name="b")
    assert await anext(flags.turned.watch(after=0)) == [Flag("b", True)]
    again = ResourceReplica([Flags])
    restore(again.executor, capture(new.executor))
    assert [*capture(again.executor)] == [*capture(new.executor)]


@pytest.mark.long
def test_blocking_api_can_watch_events() -> None:
    with blocking.open(resources=[Flags]) as cc:
        flags = cc.create("flags", Flags)
        with flags.watch(Flags.turned) as watch:
            flags(Flags.turn, name="a")
            assert assert_type(next(watch), list[Flag]) == [Flag("a", True)]
