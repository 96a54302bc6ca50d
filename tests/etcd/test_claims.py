"""Tests of etcd's lock and election APIs: mutual exclusion, FIFO order, and removal of abandoned requests."""

import asyncio

import pytest

from copycat.errors import PermissionDeniedError
from tests.etcd.caller import Caller, text
from tests.etcd.gateway import on_a_gateway
from tests.etcd.grpc_caller import GrpcCaller, RefusedError, pack, unpack
from tests.etcd.grpc_support import ALL, KV, LEASE, by_grpc

LOCK, ELECTION = "v3lockpb.Lock/", "v3electionpb.Election/"
JOB = pack((1, b"job"))


async def leases(etcd: GrpcCaller, *ids: int) -> None:
    for id_ in ids:
        await etcd.ask(LEASE + "LeaseGrant", pack((1, 10), (2, id_)))


@pytest.mark.long
def test_lock_passes_to_next_waiter_on_unlock_or_lease_revocation() -> None:
    async def scenario(etcd: GrpcCaller) -> None:
        await leases(etcd, 7, 8, 9)
        (key,) = (await etcd.ask(LOCK + "Lock", JOB + pack((2, 7))))[2]
        assert key == b"job/7"
        second, third = (etcd.start(LOCK + "Lock", JOB + pack((2, id_))) for id_ in (8, 9))
        etcd.flush()
        await asyncio.sleep(1)
        assert second.messages.empty()
        await etcd.ask(LOCK + "Unlock", pack((1, key)))
        assert (await second.message())[2] == [b"job/8"]
        assert third.messages.empty()
        await etcd.ask(LEASE + "LeaseRevoke", pack((1, 8)))
        assert (await third.message())[2] == [b"job/9"]

    by_grpc(scenario)


def test_waiting_lock_request_fails_when_permission_is_revoked() -> None:
    refused: list[str] = []

    async def check(_scope: object, _needed: object) -> None:
        if refused:
            raise PermissionDeniedError(refused[0])

    async def scenario(etcd: GrpcCaller) -> None:
        await etcd.ask(LOCK + "Lock", JOB)
        late = etcd.start(LOCK + "Lock", JOB)
        etcd.flush()
        await asyncio.sleep(1)
        refused.append("revoked")
        with pytest.raises(RefusedError, match="permission denied"):
            await late.message()

    by_grpc(scenario, check=check)


@pytest.mark.long
def test_cancelled_grpc_lock_request_leaves_the_wait_queue() -> None:
    async def scenario(etcd: GrpcCaller) -> None:
        await etcd.ask(LOCK + "Lock", JOB)
        late = etcd.start(LOCK + "Lock", JOB)
        etcd.flush()
        await asyncio.sleep(1)
        assert (await etcd.ask(KV + "Range", ALL))[4] == [2]
        late.cancel()
        await asyncio.sleep(1)
        assert (await etcd.ask(KV + "Range", ALL))[4] == [1]

    by_grpc(scenario)


@pytest.mark.slow
def test_http_lock_request_leaves_the_wait_queue_when_client_disconnects() -> None:
    async def scenario(etcd: Caller) -> None:
        await etcd.post("lock/lock", name=text("job"))
        async with etcd.stream("/v3/lock/lock", {"name": text("job")}):
            await asyncio.sleep(1)
            assert (await etcd.post("kv/range", key="AA==", range_end="AA=="))["count"] == "2"
        await asyncio.sleep(1)
        assert (await etcd.post("kv/range", key="AA==", range_end="AA=="))["count"] == "1"

    on_a_gateway(scenario)


@pytest.mark.slow
def test_election_observer_receives_the_current_leader_and_its_value() -> None:
    async def scenario(etcd: GrpcCaller) -> None:
        await leases(etcd, 7, 8)
        with pytest.raises(RefusedError, match="election: no leader"):
            await etcd.ask(ELECTION + "Leader", JOB)
        observer = etcd.start(ELECTION + "Observe", JOB)
        (leader,) = (await etcd.ask(ELECTION + "Campaign", JOB + pack((2, 7), (3, b"one"))))[2]
        next_ = etcd.start(ELECTION + "Campaign", JOB + pack((2, 8), (3, b"two")))
        await etcd.ask(ELECTION + "Proclaim", pack((1, leader), (2, b"still one")))
        assert unpack((await etcd.ask(ELECTION + "Leader", JOB))[2][0])[5] == [b"still one"]
        await etcd.ask(ELECTION + "Resign", pack((1, leader)))
        assert unpack((await next_.message())[2][0])[2] == [b"job/8"]
        with pytest.raises(RefusedError, match="election: not leader"):
            await etcd.ask(ELECTION + "Proclaim", pack((1, leader), (2, b"again")))
        heard = b""
        while heard != b"two":
            heard = unpack((await observer.message())[2][0])[5][0]

    by_grpc(scenario)
