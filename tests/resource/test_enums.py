"""Tests of unregistered enums that are named in method annotations, state annotations or type arguments."""

from dataclasses import dataclass
from enum import Enum, Flag, IntEnum
from itertools import product
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.errors import SerializationError
from copycat.io.serializer import Serializer
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.operations import TypedOperations
from copycat.resource import StateMachine, command, query
from copycat.testing import Replicas, StateMachineHarness, connect


class Kind(Enum):
    BOOL = "bool"
    ROLLOUT = "rollout"


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Access(Flag):
    READ = 1
    WRITE = 2


class Place(Enum):
    ROME = (41.9, 12.5)


@dataclass(frozen=True)
class Setting:
    kind: Kind
    level: Level = Level.LOW


class Flags(StateMachine, name="test.enums"):
    settings: dict[str, Setting]
    by_kind: dict[Kind, list[str]]
    latest: Kind | None = None
    access: Access = Access.READ

    def __init__(self) -> None:
        self.settings = {}
        self.by_kind = {}

    @command
    def put(self, name: str, setting: Setting, *, kind: Kind) -> Kind:
        self.settings[name] = setting
        self.by_kind.setdefault(kind, []).append(name)
        self.latest = kind
        return kind

    @command
    def allow(self, access: Access) -> None:
        self.access = access

    @command
    def allow_all(self) -> None:
        self.access = Access.READ | Access.WRITE

    @command
    def keep(self, value: Any) -> None:
        raise AssertionError("never called")

    @query
    def all(self) -> dict[str, Setting]:
        return self.settings


def test_annotated_enum_needs_no_registration() -> None:
    flags = StateMachineHarness(Flags)

    assert flags.apply(Flags.put("dark", Setting(Kind.BOOL, Level.HIGH), kind=Kind.ROLLOUT)) is Kind.ROLLOUT
    flags.apply(Flags.allow(Access.WRITE))

    assert flags.query(Flags.all()) == {"dark": Setting(Kind.BOOL, Level.HIGH)}
    assert flags.machine.by_kind == {Kind.ROLLOUT: ["dark"]}
    assert flags.machine.access is Access.WRITE
    flags.check_replay()


@pytest.mark.long
async def test_annotated_enum_works_unregistered_across_restart(tmp_path: Path) -> None:
    for _ in range(2):
        async with copycat.open(tmp_path, resources=[Flags]) as cc:
            flags: Any = await cc.create("flags", Flags)
            assert await flags.put("dark", Setting(Kind.BOOL), kind=Kind.BOOL) is Kind.BOOL
            assert await flags.all() == {"dark": Setting(Kind.BOOL)}


def test_undecodable_enum_argument_is_rejected_before_sending() -> None:
    with pytest.raises(SerializationError):
        StateMachineHarness(Flags).apply(Flags.keep(Kind.BOOL))


def test_flag_combination_works_as_argument_and_as_state() -> None:
    flags = StateMachineHarness(Flags)
    flags.apply(Flags.allow_all())
    flags.apply(Flags.allow(Access.READ | Access.WRITE))

    assert flags.machine.access is Access.READ | Access.WRITE
    flags.check_replay()


async def test_enum_result_needs_registration_while_older_release_is_in_cluster() -> None:
    replicas = Replicas(Flags, count=2, levels={})
    replicas.append(ItemKind.TYPES, 0, 0, 0, 1, pack_types(replicas.replicas[0].manager.types))
    flags: Any = await (await connect(replicas)).create("flags", Flags)

    with pytest.raises(SerializationError, match="register Kind"):
        await flags.put("dark", Setting(Kind.BOOL), kind=Kind.BOOL)


async def test_enum_as_map_type_argument_needs_no_registration() -> None:
    async with copycat.open() as cc:
        kinds = await cc.create("kinds", DistributedMap[str, Kind])
        await kinds.put("dark", Kind.ROLLOUT)
        assert await kinds.get("dark") is Kind.ROLLOUT

        untyped = await cc.create("kinds", DistributedMap)
        with pytest.raises(SerializationError, match="register Kind"):
            await untyped.put("dark", Kind.ROLLOUT)


@pytest.mark.parametrize("value", [Place.ROME, [Place.ROME]])
def test_enum_with_non_primitive_values_must_be_registered(value: Any) -> None:
    with pytest.raises(SerializationError, match="register Place"):
        Serializer().encode_by_type(value, Any)


@dataclass(frozen=True)
class Special(Setting):
    note: str = ""


def test_encoding_of_a_call_does_not_depend_on_earlier_calls():
    def encode_in_order(*calls):
        class Fresh(StateMachine):
            @command
            def put(self, settings: list[Setting], kind: Kind | None, access: Access | None = None) -> None: ...

        typed = TypedOperations(Serializer(), "fresh")
        for arguments in calls:
            try:
                outcome = typed.encode(Fresh.put(*arguments))
            except SerializationError as error:
                outcome = str(error)
        return outcome

    calls = [
        ([Setting(Kind.BOOL)], Kind.ROLLOUT),
        ([], None),
        ([], "bool"),
        ([], "no such kind"),
        ([{"kind": "bool"}], None),
        ((Setting(Kind.BOOL),), None),
        ([Special(Kind.BOOL, note="kept")], None),
        ([], None, Access.READ | Access.WRITE),
        ([object()], None),
    ]
    for earlier, later in product(calls, repeat=2):
        assert encode_in_order(earlier, later) == encode_in_order(later)
