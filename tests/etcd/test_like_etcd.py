"""Tests that the store returns the same responses as real etcd to the same requests, at every revision."""

from base64 import b64decode
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from copycat.etcd.messages import EtcdError, RequestOp, ResponseOp, TxnResponse
from copycat.etcd.store import EtcdStore
from tests.etcd.peer import Etcd, Refused
from tests.etcd.requests import LEASE, NO_LEASE, Requests
from tests.support.replicas import Replicas, connect

pytestmark = [pytest.mark.process, pytest.mark.slow]


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Etcd]:
    server = Etcd(tmp_path)
    try:
        server.wait()
        yield server
    finally:
        server.close()


async def ask(store: EtcdStore, request: RequestOp) -> ResponseOp | Refused:
    """What the store answers, as etcd would put it."""
    calls = {"RangeRequest": store.range, "PutRequest": store.put, "DeleteRangeRequest": store.delete_range}
    try:
        response = await calls.get(type(request).__name__, store.txn)(request)
    except EtcdError as error:
        return error.refusal.code, error.refusal.text
    return replace(_shown(response), revision=response.revision)


def _shown(response: ResponseOp) -> ResponseOp:
    """Of transactions within others, etcd does not say the revision."""
    if not isinstance(response, TxnResponse):
        return response
    return TxnResponse(0, response.succeeded, tuple(map(_shown, response.responses)))


async def compare(etcd: Etcd, seed: int, count: int) -> None:
    """Ask both, and look at what they have told their watchers in the end."""
    random = Random(seed)
    requests = Requests(random)
    store = await (await connect(Replicas(EtcdStore))).create("etcd", EtcdStore)
    compacted = 1
    for number in range(count):
        if number % 100 == 0:
            compacted = await keep_house(store, etcd, random, requests.revision)
        request = requests.any()
        ours, theirs = await ask(store, request), etcd.ask(request)
        assert ours == theirs, f"seed {seed}, request {number}: {request}\nours   {ours}\ntheirs {theirs}"
        requests.revision = getattr(ours, "revision", requests.revision)
    upto, events = await store.changes(compacted)
    assert upto == requests.revision
    assert events == etcd.events(compacted + 1, upto)


async def keep_house(store: EtcdStore, etcd: Etcd, random: Random, revision: int) -> int:
    """Forget the past, and end the lease with its keys and begin it again. Returns the first revision that is kept."""
    compacted = revision - random.randrange(20)
    for request, path, body in (
        (partial(store.compact, compacted), "kv/compaction", {"revision": compacted}),
        (partial(store.lease_time_to_live, LEASE), "lease/timetolive", {"ID": LEASE, "keys": True}),
        (partial(store.revoke_lease, LEASE), "lease/revoke", {"ID": LEASE}),
        (partial(store.grant_lease, LEASE, 600), "lease/grant", {"ID": LEASE, "TTL": 600}),
        (partial(store.grant_lease, LEASE, 600), "lease/grant", {"ID": LEASE, "TTL": 600}),
        (partial(store.keep_lease_alive, LEASE), "lease/keepalive", {"ID": LEASE}),
        (partial(store.keep_lease_alive, NO_LEASE), "lease/keepalive", {"ID": NO_LEASE}),
    ):
        theirs = etcd.call(path, body)
        theirs = theirs.get("result", theirs)
        if "error" in theirs:
            with pytest.raises(EtcdError) as refused:
                await request()
            assert (theirs["code"], theirs["error"]) == (refused.value.refusal.code, str(refused.value)), path
            continue
        ours = await request()
        assert int(theirs["header"]["revision"]) == ours.revision, path
        if hasattr(ours, "ttl"):
            assert path == "lease/revoke" or abs(int(theirs.get("TTL", 0)) - ours.ttl) <= 60, path
        if hasattr(ours, "keys"):
            assert sorted(map(b64decode, theirs.get("keys", ()))) == [*ours.keys]
    return compacted


async def test_short_request_sequence_gives_the_same_responses_as_real_etcd(etcd: Etcd) -> None:
    await compare(etcd, 1, 300)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 6))
@pytest.mark.nightly
async def test_long_request_sequence_gives_the_same_responses_as_real_etcd(etcd: Etcd, seed: int) -> None:
    await compare(etcd, seed, 3000)
