"""Ordinary arguments, graphs, classes and Pythons neither halt members nor make their data unreadable."""

import asyncio
import sys
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from fractions import Fraction
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from copycat.errors import ApplicationError, CopycatError, SerializationError, SnapshotError, TooLargeError
from copycat.io.comparison import first_difference
from copycat.io.exact import writer
from copycat.raft.machine.failures import HaltingEntryError
from copycat.raft.machine.timers import normalize_times
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import ACCEPTED, BUILT, TypedOperations
from copycat.raft.protocol.wire import decode_operations, encode_operations
from copycat.raft.server.requests.verdicts import add_verdicts
from copycat.resource import StateMachine, command, query
from copycat.testing import simulate
from tests.machines.generator import loaded
from tests.machines.members import Members


def store(kind):
    class Store(StateMachine):
        items: list[kind] = []  # noqa: RUF012

        def allow(self, item: kind) -> None: ...

        @command(check=allow)
        def add(self, item: kind) -> None:
            self.items.append(item)

        @command
        def later(self, item: dict) -> None:
            self.executor.schedule(1, self.add, item)

        @query
        def size(self) -> int:
            return len(self.items)

    return Store


@dataclass
class Note:
    tags: list[str]
    id: UUID = field(default_factory=uuid4)


@dataclass
class Stamped:
    id: str = ""

    def __post_init__(self):
        self.id = uuid4().hex


@dataclass
class Hidden:
    def __post_init__(self):
        self.id = uuid4()


@dataclass
class Underscored:
    _id: UUID = field(default_factory=uuid4)


@dataclass
class Dated:
    tags: list[str]
    at: datetime


@attrs.define
class Uninitialized:
    id: UUID = attrs.field(init=False, factory=uuid4)


class Private(pydantic.BaseModel):
    _id: UUID = pydantic.PrivateAttr(default_factory=uuid4)


class DatedModel(pydantic.BaseModel):
    tags: list[str]
    at: datetime


class Defaulted(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)


class Excluded(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4, exclude=True, alias="ID")


class Omitting(msgspec.Struct, omit_defaults=True, rename="upper"):
    id: UUID = msgspec.field(default_factory=uuid4)


@pytest.mark.parametrize(
    ("kind", "item"),
    [
        *(
            (each, given)
            for each in (Stamped, Hidden, Underscored, Uninitialized, Private, Defaulted, Excluded, Omitting)
            for given in ({}, each())
        ),
        (dict[str, list[Note | None]], {"a": [{"tags": []}]}),
        (deque[Hidden], deque([Hidden()])),
    ],
)
def test_all_members_and_replays_get_the_argument_that_the_leader_has_built(kind, item):
    cls = store(kind)
    cluster = Members(cls, cls, cls)
    cluster.call(cls.add(item))
    cluster.submit([0, 0, 3, batch(cluster, cls.add(item))])  # in a transaction
    cluster.restart(2)

    first, *others = (each.items for each in cluster.machines)
    assert len(first) == 2
    assert [first_difference(first, each) for each in others] == [None, None]


def batch(cluster, *calls):
    typed = TypedOperations(cluster.serializer, "shop")
    return encode_operations([[cluster.target, 0, each.operation_id, typed.encode(each)] for each in calls])


def test_binding_verdict_waits_for_its_level():
    cls = store(Stamped)
    cluster = Members(cls, level=Level.PLAIN_MACHINES - 1)
    cluster.call(cls.add({}))

    assert BUILT not in cluster.blocks[-1].body


@pytest.mark.parametrize("kind", [list[str], tuple[str, ...], Sequence[str], Collection[str], list[str] | None, list])
@pytest.mark.parametrize("options", [{}, {"spare_bytes": 20}, {"upgrading": ["Store"]}], ids=str)
def test_leader_orders_a_set_also_in_a_full_batch_and_during_an_upgrade(kind, options):
    cls = store(kind)
    cluster = Members(cls)
    blob = add_verdicts(cluster.members[0].executor, batch(cluster, cls.add({*"abc"})), **options)

    ((*_, data, verdict),) = decode_operations(blob)
    assert verdict == ACCEPTED
    assert isinstance(cluster.serializer.decode_value(data)[0], list | tuple)


@pytest.mark.parametrize("tags", [["a"], {"a"}, {*"abc"}, ("a", "b"), set()])
@pytest.mark.parametrize("kind", [Dated, DatedModel])
def test_leader_logs_a_record_with_a_time_as_it_has_built_it(kind, tags):
    cls = store(kind)
    cluster = Members(cls)
    at = datetime(2026, 1, 1, tzinfo=UTC)
    blob = add_verdicts(cluster.members[0].executor, batch(cluster, cls.add({"tags": tags, "at": at})))

    ((*_, data, verdict),) = decode_operations(blob)
    (logged,) = cluster.serializer.decode_value(data)
    assert verdict == ACCEPTED
    assert type(logged["tags"]) is list
    assert (sorted(logged["tags"]), logged["at"]) == (sorted(tags), at)


@pytest.mark.slow
def test_full_batch_refuses_only_the_conversions_that_do_not_fit(monkeypatch):
    monkeypatch.setattr("copycat.raft.client.batch_limit.USER_COMMANDS_PER_BATCH_MAX", 1024)  # as in a client of 0.18
    cls = store(Note)

    async def scenario(cluster):
        handle = await (await cluster.client()).create("store", cls)
        for size in (1, 4060):  # the client's batches grow to their full size
            calls = [handle.add({"tags": ["x" * (size + 12)]}) for _ in range(1024)]
            results = await asyncio.gather(*calls, return_exceptions=True)
        errors = [each for each in results if each is not None]
        assert 0 < len(errors) < 10
        assert all("pass its annotated type" in str(each) for each in errors)
        assert await handle.size() == 2048 - len(errors)

    simulate(scenario, resources=[cls])  # which compares the members' states


@pytest.mark.parametrize("item", [{"tags": []}, {"tags": {*"abc"}, "id": UUID(int=1)}])
def test_timer_refuses_a_dict_that_members_would_convert_differently(item):
    cls = store(Note)
    cluster = Members(cls, cls)
    with pytest.raises(SerializationError, match="each member would make another Note"):
        cluster.call(cls.later(item))
    cluster.call(cls.later({"tags": ["a"], "id": UUID(int=1)}))
    cluster.advance(1)

    cluster.check()
    assert cluster.machines[1].items == [Note(["a"], UUID(int=1))]


DURATIONS = [Decimal("1.5"), Fraction(7, 2), float("inf"), Decimal("inf"), 1e300, 10**400, True]


class Ticker(StateMachine):
    ticks: int = 0

    @command
    def start(self, delay: int, interval: int) -> None:
        self.executor.schedule(DURATIONS[delay], self.tick, interval_ms=DURATIONS[interval])

    @command
    def tick(self) -> None:
        self.ticks += 1


@pytest.mark.parametrize("interval", range(len(DURATIONS)))
def test_any_duration_survives_snapshots_and_downtime(interval):
    cluster = Members(Ticker, Ticker)
    for delay in range(len(DURATIONS)):
        cluster.call(Ticker.start(delay, interval))
    for _ in range(2):
        for member in cluster.members:
            member.executor.context.add_downtime(10**9)
        cluster.advance(5)
        cluster.restart(0, snapshots=True)
        cluster.check()

    assert 0 < cluster.machines[0].ticks < 100


def test_interval_that_would_keep_members_busy_for_ever_is_refused():
    with pytest.raises(CopycatError, match=r"at least 0\.01 ms"):
        normalize_times(1, 1e-300)


@dataclass(frozen=True)
class Frozen:
    needs: "tuple[Frozen, ...]"


class Task(pydantic.BaseModel):
    needs: "list[Task]"


class BlockedError(Exception):
    pass


def graph(cls):
    stage = ()
    for _ in range(12):
        stage = tuple(cls(needs=stage) for _ in range(10))
    return stage[0]


class Plan(StateMachine, errors=[BlockedError]):
    last: Frozen | None = None

    @command
    def keep(self):
        self.last = graph(Frozen)

    @command
    def show(self) -> Task:
        return graph(Task)

    @command
    def later(self, method):
        self.executor.schedule(1, getattr(self, method), graph(Frozen))

    @command
    def fail(self):
        error = BlockedError("blocked")
        error.task = graph(Task)
        raise error

    def typed(self, task: Frozen): ...

    def untyped(self, task): ...


@pytest.mark.slow
def test_graph_with_very_many_paths_fails_the_call_or_the_snapshot(monkeypatch):
    monkeypatch.setattr(writer, "_UNCHECKED_COPIES", 100)
    cluster = Members(Plan)
    for call, error in [(Plan.show(), TooLargeError), (Plan.fail(), BlockedError)]:
        with pytest.raises(error):
            cluster.call(call)
    for method in ("typed", "untyped"):
        with pytest.raises(CopycatError, match=r"too many .* id"):
            cluster.call(Plan.later(method))
    cluster.call(Plan.keep())
    cluster.check()

    with pytest.raises(SnapshotError, match=r"'last'.*too many paths"):
        cluster.members[0].snapshot()


@pytest.mark.slow
def test_constant_that_many_deep_entries_share_is_stored(monkeypatch):
    monkeypatch.setattr(writer, "_UNCHECKED_COPIES", 5000)
    cluster = Members(store(list))
    shared = Frozen((Frozen(()),) * 3)
    items = cluster.machines[0].items = [[[[[[[shared]]]]]] for _ in range(4000)]
    cluster.restart(0, snapshots=True)

    assert cluster.machines[0].items == items


STRUCTS = """
import msgspec
from copycat.resource import StateMachine, command
class Item(msgspec.Struct, {options}):
    unit_price: int
    tags: tuple[str, ...] = ()
    def __post_init__(self): assert self.unit_price > 0
class Sub(Item):
    more: int = 0
class Shop(StateMachine):
    items: list[Item] = []
    others: list = []
    @command
    def add(self, item: Item):
        self.items.append(item)
        self.others.append({{item: {{item}}}} if Item.__struct_config__.frozen else item)
        self.executor.schedule(5, self.add, item)
    @command
    def make(self): self.items.append(Item(1))
"""


@pytest.mark.slow
@pytest.mark.parametrize("has_ctypes", [True, False])
@pytest.mark.parametrize(
    "options",
    [
        *(f"{each}=True" for each in ("order", "kw_only", "omit_defaults", "forbid_unknown_fields")),
        *(f"{each}=True" for each in ("tag", "array_like", "weakref", "dict")),
        *("frozen=True, cache_hash=True", "eq=False", "gc=False", "rename='camel'", "tag=7, tag_field='k'"),
    ],
)
def test_struct_with_any_option_is_restored(options, has_ctypes, monkeypatch):
    if not has_ctypes:
        monkeypatch.setitem(sys.modules, "ctypes", None)
    with loaded(STRUCTS.format(options=options)) as module:
        cluster = Members(module.Shop, module.Shop)
        items = [module.Item(unit_price=1), module.Sub(unit_price=2, more=3)]
        for each in items:
            cluster.call(module.Shop.add(each))
        cluster.restart(0, snapshots=True)
        cluster.advance(5)
        cluster.check()

        assert repr(cluster.machines[0].items) == repr(items * 2)
        assert repr(cluster.machines[0].others) == repr(cluster.machines[1].others)


@pytest.mark.parametrize("options", ["rename={'tags': '$class'}", "tag=True, tag_field='$kind'"])
def test_struct_with_a_reserved_key_fails_the_snapshot_instead_of_the_restore(options):
    with loaded(STRUCTS.format(options=options)) as module:
        cluster = Members(module.Shop)
        cluster.call(module.Shop.make())
        with pytest.raises(SnapshotError, match="which Copycat uses"):
            cluster.members[0].snapshot()


@pytest.mark.slow
@pytest.mark.parametrize(
    "unrelated",
    [
        *(
            f"class Page({each}):\n  owner: 'User'"
            for each in ("pydantic.BaseModel", "msgspec.Struct", "NamedTuple", "TypedDict")
        ),
        *(
            f"@{each}\nclass Page:\n  owner: 'User'"
            for each in ("dataclass", "attrs.define", "pydantic.dataclasses.dataclass")
        ),
        "class Page(pydantic.RootModel[list['User']]): pass",
        "class Page(pydantic.BaseModel, defer_build=True):\n  owner: type(iter([]))",
        "class Page(enum.Enum):\n  A = object()",
        "@dataclass\nclass Page:\n  owner: 'not a type' = field(default_factory=lambda: 1 / 0)",
    ],
)
def test_unrelated_class_in_the_module_is_ignored(unrelated, caplog):
    head = (
        "import attrs, enum, msgspec, pydantic\nfrom dataclasses import *\nfrom typing import NamedTuple, TypedDict\n"
    )
    with loaded(head + unrelated + STRUCTS.format(options="").replace("item: Item", "item: Item, more=None")) as module:
        cluster = Members(module.Shop, module.Shop)
        cluster.call(module.Shop.add(module.Sub(1)))
        cluster.restart(0, snapshots=True)
        cluster.check()

        assert (cluster.machines[0].items, caplog.messages) == ([module.Sub(1)], [])


class Exits(StateMachine):
    @command
    def stop(self, is_cancelled=False):
        raise asyncio.CancelledError("now") if is_cancelled else SystemExit(2)

    @command
    def later(self):
        self.executor.schedule(1, self.stop)

    @query
    def ask(self):
        sys.exit()


@pytest.mark.parametrize("name", ["SystemExit", "CancelledError"])
def test_exit_in_a_command_names_the_entry_the_method_and_the_caller(name):
    with pytest.raises(HaltingEntryError, match=rf"index \d+ .* Exits\.stop of .*'shop'.* by session .* raised {name}"):
        Members(Exits).call(Exits.stop(name == "CancelledError"))


def test_exit_in_a_timer_names_the_method():
    cluster = Members(Exits)
    cluster.call(Exits.later())
    with pytest.raises(HaltingEntryError, match=r"Exits\.stop .* as a timer"):
        cluster.advance(1)


@pytest.mark.slow
def test_exit_in_a_query_fails_only_that_query():
    async def scenario(cluster):
        handle = await (await cluster.client()).create("exits", Exits)
        with pytest.raises(ApplicationError) as failure:
            await handle.ask()
        assert failure.value.kind == "SystemExit"

    simulate(scenario, resources=[Exits])


@pytest.mark.parametrize("method", ["by_position", "by_name"])
def test_mistyped_record_in_variadic_arguments_is_warned_of(method, caplog):
    class Loose(StateMachine):
        @command
        def by_position(self, *items): ...

        @command
        def by_name(self, **items): ...

    mistyped = Note([None])
    Members(Loose).call(Loose.by_name(item=mistyped) if method == "by_name" else Loose.by_position(mistyped))

    assert "objects of Note are stored" in caplog.text
