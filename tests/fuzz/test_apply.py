"""Fuzz tests that apply arbitrary client commands to replicas.

No member may halt, all replicas must return the same results, and the next client must still be served.
"""

import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.msgpack import Ext

from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.io.serializer import Serializer
from copycat.raft.machine.access import SET_SESSION_OWNER
from copycat.raft.machine.executor import Results
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.wire import decode_results, encode_msgpack, join_msgpack_array
from copycat.resource.loading import state_machine_classes
from copycat.resource.manager import ResourceManager
from copycat.resource.operations import CATALOG, CREATE, EXISTS
from copycat.testing.replicas import Replica, ReplicatedLog
from tests.fuzz.support import DOCUMENTS, TIMEOUT, damaged, fuzz

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT)]

MACHINES = state_machine_classes(BUILTIN_RESOURCES)
OPERATIONS = range(24)  # more than any machine has
FIRST_RESOURCE = 3  # what comes before: the types, and the session that creates


@pytest.fixture(autouse=True, scope="module")
def _omit_addresses_from_failures():
    """Replicas may show an argument with different memory addresses, which state checks ignore too."""

    def failure(name, message, outcome):
        return OperationFailure(name, re.sub(r" at 0x[0-9a-fA-F]+", "", message), outcome)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("copycat.raft.machine.failures.OperationFailure", failure)
        yield


def replica() -> Replica:
    context = ReplicaContext()
    return Replica(context, ResourceManager(context, Serializer(), MACHINES))


class Harness:
    """Two replicas, one resource of each shipped type, and a session to talk to them."""

    def __init__(self) -> None:
        self.log = ReplicatedLog(replica, count=2)
        types = [(each.type_name, each.type_version) for each in MACHINES]
        self.log.append(ItemKind.TYPES, 0, 0, 0, 1, pack_types(types))
        self.session = self.log.register()
        self.sequence = 0
        for name, version in types:
            (created,) = self.say(encode_msgpack([[CATALOG, 0, CREATE, name, name, version, 1]]))
            assert not isinstance(created, OperationFailure), created

    def say(self, blob: bytes, count: int = 1) -> list[object]:
        """The results of a batch."""
        outcome = self.log.append(ItemKind.COMMANDS, self.session, self.sequence + 1, 0, count, blob)
        self.sequence += count
        assert isinstance(outcome, Results)
        found = decode_results(outcome.data)
        assert len(found) == count
        return found


TARGETS = st.integers(FIRST_RESOURCE, FIRST_RESOURCE + len(MACHINES) - 1) | st.just(CATALOG)
ARGUMENTS = DOCUMENTS | st.integers(0, 70).map(encode_msgpack) | st.binary(max_size=3).map(encode_msgpack)
STRANGE_OPERATIONS = st.builds(
    lambda target, instance, operation, arguments: join_msgpack_array(
        [*map(encode_msgpack, (target, instance, operation)), *arguments]
    ),
    TARGETS,
    st.integers(0, 2),
    st.sampled_from(OPERATIONS),
    st.lists(ARGUMENTS, max_size=5),
)
BATCHES = st.lists(STRANGE_OPERATIONS, min_size=1, max_size=6).map(lambda each: (join_msgpack_array(each), len(each)))
STRANGE_BATCHES = BATCHES | st.tuples(damaged(BATCHES.map(lambda each: each[0])) | DOCUMENTS, st.integers(1, 3))


@fuzz
@given(batches=st.lists(STRANGE_BATCHES, min_size=1, max_size=5), seconds=st.sampled_from([0, 1, 1e9]))
@example(batches=[(encode_msgpack([[CATALOG, 0, CREATE, {None: Ext(1, b"")}, 0, 0, 0]]), 1)], seconds=0)
def test_arbitrary_client_commands_cannot_halt_a_member(batches: list[tuple[bytes, int]], seconds: float) -> None:
    harness = Harness()
    for blob, count in batches:
        harness.say(blob, count)
        harness.log.advance(seconds)
    harness.log.end(harness.session, expired=True)
    other = harness.log.register()

    harness.session, harness.sequence = other, 0
    for target, machine in enumerate(MACHINES, FIRST_RESOURCE):
        (found,) = harness.say(encode_msgpack([[target, 0, 999]]))
        assert isinstance(found, OperationFailure), machine
    (created,) = harness.say(encode_msgpack([[CATALOG, 0, CREATE, "after/all", MACHINES[0].type_name, 1, 1]]))
    assert not isinstance(created, OperationFailure)
    for each in harness.log.replicas:
        assert each.executor.query(None, encode_msgpack([[CATALOG, 0, EXISTS, "after/all"]]), 1) == b"\x91\xc3"


@fuzz
@given(queries=STRANGE_BATCHES)
def test_arbitrary_queries_give_identical_results_on_replicas_and_change_nothing(queries: tuple[bytes, int]) -> None:
    harness = Harness()
    first, second = harness.log.replicas

    found = first.executor.query(None, *queries)

    assert found == second.executor.query(None, *queries)
    assert found is None or len(decode_results(found)) == queries[1]
    assert first.executor.applied_index == harness.log.index


ADMIN = ("user/admin", "1")
NAMES = st.sampled_from(["ann", "user/ann", "member/a", "copycat.map", "", "off", "on", "4f"]) | st.text(max_size=9)
ACTS = st.tuples(
    st.sampled_from(AdminCommand),
    st.lists(NAMES | st.integers(-1, 40) | st.integers(-(1 << 63), (1 << 64) - 1), max_size=4),
)


def administer(harness: Harness, act: str, arguments: list[str | int]) -> None:
    harness.log.append(ItemKind.ACCESS, 0, 0, 0, 1, encode_msgpack([act, *ADMIN, arguments]))


@fuzz
@given(acts=st.lists(ACTS, max_size=6), batches=st.lists(STRANGE_BATCHES, min_size=1, max_size=4))
def test_arbitrary_permission_commands_cannot_halt_a_member_or_break_snapshots(
    acts: list[tuple[AdminCommand, list[str | int]]], batches: list[tuple[bytes, int]]
) -> None:
    harness = Harness()
    harness.log.append(
        ItemKind.ACCESS, 0, 0, 0, 1, encode_msgpack([SET_SESSION_OWNER, "user/ann", "2", [harness.session]])
    )
    administer(harness, AdminCommand.GRANT, ["ann", "copycat.map", 2])
    administer(harness, AdminCommand.MODE, ["on"])
    for act, arguments in acts:
        administer(harness, act, arguments)
    for blob, count in batches:
        harness.say(blob, count)

    records = list(capture(harness.log.replicas[0].executor))
    copy = replica()
    restore(copy.executor, iter(records))
    assert list(capture(copy.executor)) == records
    harness.log.replicas.append(copy)
    for blob, count in batches:
        harness.say(blob, count)
