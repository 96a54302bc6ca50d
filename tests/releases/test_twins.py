"""Released states and this one are one and the same state machine up to the levels that the release knows.

Whatever log there is, replicas of both come to the same results, events and states at every index, also those that go
on from a snapshot of the other.
"""

from random import Random
from typing import Any

import pytest

from copycat.raft.machine.executor import Results, SessionRegistered
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.wire import decode_results, encode_msgpack
from tests.releases.commits import COMMITS
from tests.releases.released import HERE, Release, released
from tests.resource.histories import COMMANDS, History, long_plan

pytestmark = pytest.mark.timeout(180)  # two releases, two replicas of each, and every state of theirs hashed

SHIPPED = ["map", "set", "value", "lock", "election", "topic"]
SINCE_0_2 = ["number", "permits", "queue", "etcd"]
STEPS = 600
ACTS = [
    [act, "user/admin", "1", arguments]
    for act, *arguments in (
        *(
            (act, "ann", path, rights)
            for act in (AdminCommand.GRANT, AdminCommand.REVOKE)
            for path in ("", "map", "etcd")
            for rights in (1, 2, 6)
        ),
        *((AdminCommand.MODE, mode) for mode in ("watch", "on", "off")),
        *(
            (AdminCommand.END_SESSION, 5),
            (AdminCommand.REVOKE_CERTIFICATE, "ann", "4F"),
            (AdminCommand.SHOW,),
            (AdminCommand.LOG,),
        ),
        (AdminCommand.REVOKE_CERTIFICATE, "bob", "4F"),
    )
]
"""What administrators do."""


class Twin:
    """A replica as this release has it, of the shipped resources."""

    def __init__(self, release: Release) -> None:
        self._module = release.module
        context = self._module("raft.machine.host").ReplicaContext()
        own = [self._module("etcd.store").EtcdStore] if release.has("etcd") else []
        place = "builtin_resources" if release.has("builtin_resources") or release.has("shipped") else "replica"
        machines = self._module(place).machine_factory(own)(context, self._module("io.serializer").Serializer())
        self.levels: dict[str, int] = getattr(machines, "levels", {})
        self._executor = self._module("testing.replicas").Replica(context, machines).executor

    def apply(self, block: Any) -> list[Any]:
        """What comes of it: for clients, for whom there are events, and the hashes of the state behind it."""
        told = [_told(outcome) for outcome in self._executor.apply(block)]
        return [told, self._executor.take_published(), self.hashes()]

    def hashes(self) -> Any:
        """Those by which members compare their states. Events that wait for clients are in it."""
        hasher = self._module("raft.server.state_checks").StateHasher(self._executor)
        for piece in hasher.pieces():
            hasher.add(piece)
        return hasher.hashes()

    def install_snapshot(self, other: "Twin") -> "Twin":
        """Begin with a snapshot of the other."""
        chunks = other._module("raft.protocol.wire").encode_chunks(
            other._module("raft.machine.snapshot").capture(other._executor)
        )
        records = self._module("raft.protocol.wire").decode_chunks(chunks)
        self._module("raft.machine.snapshot").restore(self._executor, records)
        return self


RENAMED_FIELDS = {"first": "first_sequence", "act": "command", "found": "result"}
"""Fields of outcomes that earlier releases call differently."""


def _told(outcome: Any) -> list[Any]:
    """An outcome by its name and fields, for each release has classes of its own. What failures say may change."""
    name = type(outcome).__name__
    if name == SessionRegistered.__name__:
        return [name, outcome.session.id]
    names = getattr(outcome, "_fields", ()) or type(outcome).__slots__
    fields = {RENAMED_FIELDS.get(field, field): _plain(getattr(outcome, field)) for field in names}
    if name == Results.__name__:
        fields["data"] = list(map(_plain, decode_results(fields["data"])))
    return [name, fields]


def _plain(value: Any) -> Any:
    return (value.kind, value.outcome) if type(value).__name__ == OperationFailure.__name__ else value


def each_and_all(kinds: list[str]) -> pytest.MarkDecorator:
    """One kind after another takes long. All in one log show what is wrong, too, but for grants at one index."""
    alone = [pytest.param([kind], marks=[pytest.mark.long] * (kind != "permits"), id=kind) for kind in kinds]
    return pytest.mark.parametrize("kinds", [pytest.param(kinds, id="all"), *alone])


@pytest.mark.long
@each_and_all(SHIPPED)
def test_replicas_of_two_releases_come_to_the_same_at_every_index(kinds: list[str], old: Release) -> None:
    assert_same(kinds, old, {})


@pytest.mark.long
@pytest.mark.parametrize("commit", list(COMMITS)[1:], ids=list(COMMITS.values())[1:])
@each_and_all(SHIPPED + SINCE_0_2)
def test_they_do_so_at_the_highest_levels_of_the_earlier_one(kinds: list[str], commit: str) -> None:
    old = released(commit)
    assert_same(kinds, old, Twin(old).levels)


def assert_same(kinds: list[str], old: Release, levels: dict[str, int]) -> None:
    """Replicas of both do the same with a log at these levels, also those that join with a snapshot of the other."""
    history, random = History(kinds, levels=levels), Random(" ".join(kinds))
    for number, (verb, *arguments) in enumerate(long_plan(random, kinds, STEPS)):
        getattr(history, verb)(*arguments)
        if number % 20 == 0 and levels.get(CORE_LEVEL_NAME, Level.FIRST) >= Level.ACCESS:
            history.log.append(ItemKind.ACCESS, 0, 0, 0, 1, encode_msgpack(random.choice(ACTS)))
    twins = [Twin(HERE), Twin(old)]

    for number, block in enumerate(history.log.blocks):
        if number == STEPS // 2:
            twins += [Twin(HERE).install_snapshot(twins[1]), Twin(old).install_snapshot(twins[0])]
        first, *others = [twin.apply(block) for twin in twins]
        for other in others:
            assert other == first, f"at index {block.first_index}"


@pytest.mark.parametrize("kind", SHIPPED + SINCE_0_2)
def test_every_command_of_a_shipped_resource_is_tried(kind: str) -> None:
    history = History([kind], levels={})

    assert history.executor.machines.hosts[history.target(kind)].table.commands.keys() == COMMANDS[kind].keys()
