"""Tests that no query, backup or admin command can halt a member.

Otherwise the client's retries would halt each new leader in turn.

Source: protocol §5.7; docs/how-to/runbooks.md.
"""

import asyncio
import errno
from collections.abc import Iterable
from typing import Any, ClassVar

import pytest

from copycat.errors import ApplicationError, ConfigurationError, DecodeError, StorageError
from copycat.io.serializer import Serializer
from copycat.io.transport.transport import Transport
from copycat.raft.client.backup import fetch_backup
from copycat.raft.inquiry import administer, change_members
from copycat.raft.machine.executor import Results
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.members import Change, ChangeRequest, Configuration
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.status import AccessRequest
from copycat.raft.protocol.wire import HEADER_BATCH, Tag, decode_results, encode_msgpack
from copycat.raft.server import driver
from copycat.raft.server.requests.membership_changes import apply_membership_change
from copycat.resource import StateMachine, command, query
from copycat.resource.loading import state_machine_classes
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing.local import ResourceReplica
from copycat.testing.replicas import ReplicatedLog
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.disk import FaultyDisk
from tests.raft.server.caller import batch, call
from tests.support.loop_cluster import LoopCluster
from tests.support.virtual_time import virtual

pytestmark = pytest.mark.simulation


class Fragile(StateMachine, name="test.fragile"):
    """A state machine that raises whenever its state is read, once a client has named an error."""

    ERRORS: ClassVar[dict[str, Exception]] = {
        "recursion": RecursionError("too deep"),
        "memory": MemoryError("too large"),
        "import": ImportError("not installed"),
        "system": OSError(errno.EIO, "a file of its own"),
        "ordinary": ValueError("cannot be encoded"),
    }

    def __init__(self) -> None:
        self.error = ""

    @command
    def set_error(self, error: str) -> None:
        self.error = error

    @query
    def read(self) -> str:
        return self._read()

    @query
    def ping(self) -> str:
        return "pong"

    def snapshot(self) -> list[Any]:
        return [self._read()]

    def restore(self, parts: Iterable[Any]) -> None:
        (self.error,) = parts

    def __len__(self) -> int:
        return len(self._read())

    def _read(self) -> str:
        if self.error:
            raise self.ERRORS[self.error].with_traceback(None)
        return self.error


async def broken_resource(cluster: SimulatedCluster, error: str) -> Any:
    resource = await (await cluster.client("client", timeout=10)).create("fragile", Fragile)
    await resource.set_error(error)
    return resource


def transport_of(cluster: SimulatedCluster) -> Transport:
    return cluster._transports["client"]


@pytest.mark.long
@pytest.mark.parametrize("error", Fragile.ERRORS)
def test_any_exception_in_query_is_returned_as_application_error(error: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        resource = await broken_resource(cluster, error)

        failed, other = await asyncio.gather(resource.read(), resource.ping(), return_exceptions=True)

        assert isinstance(failed, ApplicationError)
        assert str(Fragile.ERRORS[error]) in str(failed)
        assert other == "pong"

    simulate(scenario, resources=[Fragile], options={"observer": None})


@pytest.mark.long
@pytest.mark.parametrize("error", Fragile.ERRORS)
def test_backup_of_unserializable_state_fails_without_breaking_later_snapshots(error: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        resource = await broken_resource(cluster, error)
        addresses = [member.address for member in cluster.members]

        with pytest.raises(StorageError, match=r"resource 'fragile' .* cannot be put into a snapshot"):
            await fetch_backup(transport_of(cluster), addresses, "backup", disk=FaultyDisk())

        await resource.set_error("")
        leader = cluster.nodes[cluster.leader()].server
        assert leader is not None
        assert await leader.take_snapshot()

    simulate(scenario, resources=[Fragile], options={"observer": None})


@pytest.mark.long
@pytest.mark.parametrize("error", Fragile.ERRORS)
def test_state_check_skips_unserializable_resource(error: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await broken_resource(cluster, error)
        servers = [node.server for node in cluster.nodes.values() if node.server is not None]
        index = max(server.status().applied_index for server in servers)

        await cluster.until(lambda: all(each.status().checked_index > index for each in servers), 10, "a state check")

    simulate(scenario, resources=[Fragile], options={"observer": None, "check_interval": 1})


@pytest.mark.long
@pytest.mark.parametrize("error", Fragile.ERRORS)
def test_quota_skips_resource_whose_size_cannot_be_measured(error: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        resource = await broken_resource(cluster, error)
        addresses = [member.endpoint for member in cluster.members]

        quota = AccessRequest(AdminCommand.QUOTA, ["path", "fragile", 1000, 100_000, 0, 0])
        await administer(transport_of(cluster), addresses, quota, 10)
        await asyncio.sleep(3)

        await resource.set_error("")
        assert await resource.read() == ""

    simulate(scenario, resources=[Fragile], options={"observer": None})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("member", "incarnation_bytes"),
    [
        ("d=[[]]:1", 16),
        ("d=[[[]]]:1", 16),
        (f"d={'h' * 1_100_000}:1", 16),
        (f"d=h:{'1' * 5000}", 16),
        ("d=h:1", 1 << 20),
    ],
    ids=["empty when read again", "another when read again", "long host", "long port", "long incarnation"],
)
def test_adding_member_with_unusable_id_or_address_is_refused(member: str, incarnation_bytes: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.client("client")
        server = cluster.nodes["a"].server
        assert server is not None
        asked = ChangeRequest(Change.ADD, member, bytes(incarnation_bytes), server.identity.levels)

        with pytest.raises(ConfigurationError, match=r"no usable address|give a shorter id or address"):
            await change_members(transport_of(cluster), [each.endpoint for each in cluster.members], asked, 10)

    simulate(scenario)


def test_adding_member_is_refused_if_configuration_would_outgrow_metadata() -> None:
    learners = [f"m{number}={'h' * 250}:{number}" for number in range(1, 600)]
    configuration = Configuration(cluster_id=bytes(16), members=["a=host:1"], passive=learners)

    with pytest.raises(ConfigurationError, match="remove members first"):
        apply_membership_change(configuration, ChangeRequest(Change.ADD, "d=host:2", bytes(16)))


@pytest.mark.long
@pytest.mark.parametrize("operation", [[], [0], [[], 0, 0], [0, 0, {}]], ids=str)
@virtual
async def test_malformed_command_in_slow_block_halts_no_member(
    operation: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The warning about a slow block names its commands, and decodes the block again to do so."""
    monkeypatch.setattr(driver, "SLOW_OPERATION_MS", 0)
    async with LoopCluster() as cluster:
        caller = await call(cluster, await cluster.elected())
        session, _ = await caller.register()

        caller.send(HEADER_BATCH.pack(Tag.BATCH, session, 1, 0, 1) + encode_msgpack([operation]))
        await caller.answer(Tag.RESULTS)
        caller.send(batch(session, 2))
        await caller.answer(Tag.RESULTS)
        await cluster.level()

        assert not any(cluster.fatal.values())


@pytest.mark.parametrize("number", [1 << 40, 1 << 62])
def test_integer_in_place_of_command_arguments_fails_without_allocating_memory(number: int) -> None:
    log = ReplicatedLog(lambda: ResourceReplica(state_machine_classes([Fragile]), {}), count=1)
    session = log.register()
    log.append(ItemKind.TYPES, 0, 0, 0, 1, pack_types([("test.fragile", 1)]))
    create = [CATALOG, 0, CREATE, "fragile", "test.fragile", 1, 1]
    log.append(ItemKind.COMMANDS, session, 1, 0, 1, encode_msgpack([create]))
    (host,) = [each for each in log.replicas[0].executor.machines.hosts.values() if each.path == "fragile"]
    (set_error,) = host.table.commands

    outcome = log.append(ItemKind.COMMANDS, session, 2, 0, 1, encode_msgpack([[host.target, 0, set_error, number]]))

    assert isinstance(outcome, Results)
    (failure,) = decode_results(outcome.data)
    assert isinstance(failure, OperationFailure)


@pytest.mark.parametrize("number", [2, 1000])
def test_decoding_integer_raises_same_error_as_decoding_that_many_zero_bytes(number: Any) -> None:
    with pytest.raises(DecodeError) as of_zeros:
        Serializer().decode_value(bytes(number))
    with pytest.raises(DecodeError) as of_number:
        Serializer().decode_value(number)

    assert str(of_number.value) == str(of_zeros.value)
