"""Tests that send the same requests and watches to the gateway and to real etcd, and compare every field."""

import json
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from typing import Any

import pytest

from copycat.etcd.store import EtcdStore
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.etcd.caller import Caller, text
from tests.etcd.gateway import gateway
from tests.etcd.peer import PATHS, Etcd, _shown
from tests.etcd.requests import KEYS, LEASE, Requests

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

A, EVERYTHING = text("a"), "AA=="
QUIET_SECONDS = 1.0
OWN = {"cluster_id", "member_id", "raft_term"}
"""What two clusters call differently."""

BY_HAND: list[tuple[str, dict[str, Any]]] = [
    ("kv/range", {"key": A, "unknown": 1}),
    ("kv/range", {"key": A, "rangeEnd": EVERYTHING, "sortOrder": 2, "sortTarget": "MOD", "limit": "2"}),
    ("kv/range", {"key": None}),
    ("kv/txn", {}),
    ("kv/txn", {"success": [{}]}),
    ("kv/txn", {"compare": [{"target": "VERSION"}]}),
    ("kv/txn", {"compare": [{"key": A, "target": "VALUE", "version": 1}], "failure": [{"request_range": {"key": A}}]}),
    ("kv/compaction", {"revision": 10**9}),
    ("lease/grant", {"ID": 78, "TTL": "1000000"}),
    ("lease/grant", {"TTL": 10**10}),
    ("lease/timetolive", {"ID": 5, "keys": True}),
    ("kv/lease/timetolive", {"ID": 5}),
    ("lease/keepalive", {"ID": 5}),
    ("lease/keepalive", {}),
    ("lease/revoke", {"ID": 5}),
    ("kv/lease/revoke", {"ID": 78}),
    ("auth/authenticate", {"name": "x", "password": "y"}),
]


def plain(answer: Any) -> Any:
    """An answer without what is a cluster's own."""
    if isinstance(answer, dict):
        return {name: plain(value) for name, value in answer.items() if name not in OWN}
    return [plain(each) for each in answer] if isinstance(answer, list) else answer


def lines(etcd: Etcd, request: dict[str, Any]) -> list[Any]:
    """What a watch of etcd's tells, until it is quiet."""
    link = HTTPConnection("127.0.0.1", etcd.port, timeout=QUIET_SECONDS)
    found: list[Any] = []
    try:
        link.request("POST", "/v3/watch", json.dumps(request))
        answer = link.getresponse()
        while line := answer.readline():
            if line.strip():
                found.append(json.loads(line))
    except TimeoutError:
        pass
    finally:
        link.close()
    return found


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Etcd]:
    server = Etcd(tmp_path)
    try:
        server.wait()
        yield server
    finally:
        server.close()


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(3))
def test_gateway_responses_match_real_etcd_for_random_requests_and_watches(etcd: Etcd, seed: int) -> None:
    random = Random(seed)
    requests = Requests(random)

    async def both(ours: Caller, path: str, body: dict[str, Any]) -> Any:
        theirs = plain(etcd.call(path, body))
        _, answer = await ours.ask(f"/v3/{path}", body)
        assert plain(answer) == theirs, f"seed {seed}: {path} {body}"
        return answer

    async def scenario(cluster: SimulatedCluster) -> None:
        async with gateway(cluster) as ours:
            await both(ours, "lease/grant", {"ID": LEASE, "TTL": 10**6})
            for path, body in BY_HAND:
                await both(ours, path, body)
            for _ in range(1000):
                request = requests.any()
                answer = await both(ours, f"kv/{PATHS[type(request)]}", _shown(request))
                requests.revision = int(answer.get("header", {}).get("revision", requests.revision))
            await watch_both(ours, requests.revision)

    async def watch_both(ours: Caller, revision: int) -> None:
        for more in (
            {"start_revision": revision - 40},
            {"start_revision": str(revision - 40), "prev_kv": True, "filters": ["NOPUT"]},
            {"start_revision": revision - 40, "filters": [1]},
            {"watch_id": 7, "start_revision": revision, "range_end": ""},
            {"range_end": text(KEYS[0])},
        ):
            create = {"create_request": {"key": text(KEYS[0]), "range_end": EVERYTHING, **more}}
            theirs = lines(etcd, create)
            async with ours.stream("/v3/watch", create) as stream:
                for each in theirs:
                    assert plain(await stream.line()) == plain(each), create
                assert stream.is_silent

    simulate(scenario, members=1, resources=[EtcdStore])
