"""Tests that members agree on their state when a newer release adds a field to a stored class."""

from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest

from copycat.io.serializer import Serializer
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.server.checks.state_hasher import HASH_FORMAT, HASH_FORMAT_WITHOUT_DEFAULTS, StateHasher
from copycat.resource import StateMachine, command
from copycat.testing import Replicas, connect
from copycat.testing.local import ResourceReplica


@dataclass
class Flag:
    name: str
    on: bool = True


@dataclass
class FlagWithOwner:
    """The same in the next release."""

    name: str
    on: bool = True
    owner: str = ""
    tags: list[str] = field(default_factory=list)


class Flags(StateMachine, name="acme.flags"):
    flags: dict[str, Flag]

    def __init__(self) -> None:
        self.flags = {}

    @command
    def put(self, flag: Flag) -> None:
        self.flags[flag.name] = flag


class FlagsWithOwner(StateMachine, name="acme.flags", version=2, upgrades=1):
    flags: dict[str, FlagWithOwner]

    def __init__(self) -> None:
        self.flags = {}

    @command
    def put(self, flag: FlagWithOwner) -> None:
        self.flags[flag.name] = flag


def hashes(replica: ResourceReplica) -> tuple[int, Any]:
    hasher = StateHasher(replica.executor)
    for piece in hasher.pieces():
        hasher.add(piece)
    return hasher.format, hasher.hashes()


async def members_after(*flags: Flag | FlagWithOwner, recorded: bool = True) -> list[ResourceReplica]:
    """One of each release, which have applied the same log."""
    replicas = Replicas(Flags, levels={})
    if not recorded:  # a member of an earlier release is there
        replicas.append(ItemKind.TYPES, 0, 0, 0, 1, pack_types(replicas.replicas[0].manager.types))
    later = ResourceReplica([FlagsWithOwner], {})
    handle: Any = await (await connect(replicas)).create("flags", Flags)
    for each in flags:
        await handle.put(each)
    for block in replicas.blocks:
        later.executor.apply(block)
    return [replicas.replicas[0], later]


async def test_new_field_with_default_value_does_not_change_state_hash() -> None:
    first, later = await members_after(Flag("dark"), Flag("beta", on=False))

    assert hashes(first) == hashes(later)
    assert hashes(first)[0] == HASH_FORMAT_WITHOUT_DEFAULTS


async def test_different_field_value_changes_state_hash() -> None:
    first, _ = await members_after(Flag("dark"))
    other, _ = await members_after(Flag("dark", on=False))

    assert hashes(first) != hashes(other)


async def test_state_hash_uses_old_format_while_older_release_is_in_cluster() -> None:
    first, later = await members_after(Flag("dark"), recorded=False)

    assert hashes(first)[0] == HASH_FORMAT
    assert hashes(first) != hashes(later)


async def test_old_and_new_class_restore_each_others_snapshots() -> None:
    first, later = await members_after(Flag("dark"), Flag("beta", on=False))

    for release, source, kind in ((FlagsWithOwner, first, FlagWithOwner), (Flags, later, Flag)):
        again = ResourceReplica([release], {})
        restore(again.executor, capture(source.executor))
        assert again.machine(3).flags == {"dark": kind("dark"), "beta": kind("beta", on=False)}
        assert hashes(again) == hashes(first)


class Point(msgspec.Struct, array_like=True):
    x: int
    y: int = 0


class Point3(Point):
    z: float = 0.0


@pytest.mark.parametrize(
    ("first", "other", "are_alike"),
    [
        (Flag("a"), FlagWithOwner("a"), True),
        ([Flag("a")], (Flag("a"),), False),
        (FlagWithOwner("a", owner="ann"), FlagWithOwner("a"), False),
        (FlagWithOwner("a", tags=["x"]), FlagWithOwner("a"), False),
        (Point(1), Point3(1), True),
        (Point3(1, z=0), Point3(1, z=0.0), False),  # one is an int, and goes on as one
    ],
)
def test_encode_comparable_omits_only_default_values(first: Any, other: Any, are_alike: bool) -> None:
    encode = Serializer().encode_comparable

    assert (encode(first) == encode(other)) is are_alike
