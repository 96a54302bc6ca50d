"""Tests of etcd's HTTP API on a simulated cluster: responses, access checks and loss of quorum."""

import asyncio
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.errors import ConfigurationError, OverloadedError
from copycat.etcd import Etcd
from copycat.etcd.session import SET_HISTORY_LENGTH_RETRY_SECONDS
from copycat.etcd.store import EtcdStore
from copycat.raft.machine import executor
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.etcd.caller import Caller, text
from tests.etcd.gateway import URL, gateway, on_a_gateway


def test_gateway_supports_put_range_delete_and_compaction() -> None:
    async def scenario(etcd: Caller) -> None:
        a, b = text("a"), text("b")
        put = await etcd.post("kv/put", key=a, value=text("1"))
        assert put["header"]["revision"] == "2"
        assert int(put["header"]["cluster_id"])
        assert int(put["header"]["member_id"])
        assert int(put["header"]["raft_term"])
        again = await etcd.post("kv/put", key=a, value=text("2"), prev_kv=True)
        assert again["prev_kv"]["value"] == text("1")

        found = await etcd.post("kv/range", key=a, range_end=b)
        record = {"key": a, "value": text("2"), "create_revision": "2", "mod_revision": "3", "version": "2"}
        assert (found["kvs"], found["count"]) == ([record], "1")
        past = await etcd.post("kv/range", key=a, revision=2, serializable=True)
        assert past["kvs"][0]["value"] == text("1")

        txn = await etcd.post("kv/txn", success=[{"request_delete_range": {"key": a}}, {"request_range": {"key": a}}])
        assert txn["succeeded"] is True
        assert [name for response in txn["responses"] for name in response] == [
            "response_delete_range",
            "response_range",
        ]
        assert (await etcd.post("kv/deleterange", key=a))["header"]["revision"] == "4"

        await etcd.post("kv/compaction", revision=4)
        status, refused = await etcd.ask("/v3/kv/range", {"key": a, "revision": 2})
        assert (status, refused["code"]) == (400, 11)
        assert refused["error"] == refused["message"] == "etcdserver: mvcc: required revision has been compacted"

    on_a_gateway(scenario)


@pytest.mark.slow
def test_history_option_is_retried_after_a_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter([OverloadedError("the disk is full"), None])
    keep = EtcdStore.set_history_length

    def keep_later(store: EtcdStore, revisions: int) -> Awaitable[None]:
        if error := next(answers):
            raise error
        return keep(store, revisions)

    monkeypatch.setattr(EtcdStore, "set_history_length", keep_later)

    async def scenario(etcd: Caller) -> None:
        for _ in range(5):
            await etcd.post("kv/put", key=text("a"))
        assert (await etcd.post("kv/range", key=text("a"), revision=2))["count"] == "1"
        await asyncio.sleep(SET_HISTORY_LENGTH_RETRY_SECONDS + 1)
        statuses = [(await etcd.ask("/v3/kv/range", {"key": text("a"), "revision": each}))[0] for each in (3, 4)]
        assert statuses == [400, 200]

    on_a_gateway(scenario, history=3)
    with pytest.raises(ConfigurationError, match="history must be a number of revisions from 0 to 1,000,000, not -1"):
        Etcd(copycat.open(), history=-1)


@pytest.mark.slow
def test_lease_expiry_deletes_attached_keys() -> None:
    async def scenario(etcd: Caller) -> None:
        lease = await etcd.post("lease/grant", TTL=10)
        id_ = lease["ID"]
        assert lease["TTL"] == "10"
        await etcd.post("kv/put", key=text("a"), lease=id_)
        for path in ("lease/timetolive", "kv/lease/timetolive"):
            left = await etcd.post(path, ID=id_, keys=True)
            assert (left["grantedTTL"], left["keys"]) == ("10", [text("a")])
        assert (await etcd.post("lease/leases"))["leases"] == [{"ID": id_}]

        await asyncio.sleep(6)
        kept = await etcd.post("lease/keepalive", ID=id_)
        assert (kept["result"]["ID"], kept["result"]["TTL"]) == (id_, "10")
        await asyncio.sleep(6)
        assert (await etcd.post("kv/range", key=text("a")))["count"] == "1"
        await asyncio.sleep(6)
        assert "count" not in await etcd.post("kv/range", key=text("a"))
        assert "TTL" not in (await etcd.post("lease/keepalive", ID=id_))["result"]
        assert (await etcd.ask("/v3/kv/lease/revoke", {"ID": id_}))[0] == 404

    on_a_gateway(scenario)


def test_keep_alive_stream_returns_one_response_line_per_request() -> None:
    async def scenario(etcd: Caller) -> None:
        await etcd.post("lease/grant", ID=7, TTL=10)
        async with etcd.stream("/v3/lease/keepalive", b'{"ID": 7} {"I', b'D": 9}\n') as stream:
            assert await stream.result() == {"ID": "7", "TTL": "10"}
            assert await stream.result() == {"ID": "9"}
            await stream.task
        assert stream.parts[-1] == b""

    on_a_gateway(scenario)


def test_failed_stream_reports_the_error_in_its_last_line() -> None:
    async def scenario(etcd: Caller) -> None:
        async with etcd.stream("/v3/lease/keepalive", b'{"ID": 7} {"ID": "x"}') as stream:
            assert await stream.result() == {"ID": "7"}
            error = (await stream.line())["error"]
        assert (error["grpc_code"], error["http_code"]) == (3, 400)
        assert error["message"].startswith("ID: a whole number")

    on_a_gateway(scenario)


def test_gateway_serves_version_health_member_list_and_status() -> None:
    async def scenario(etcd: Caller) -> None:
        assert await etcd.ask("/version", method="GET") == (200, {"etcdserver": "3.5.0", "etcdcluster": "3.5.0"})
        assert await etcd.ask("/health", method="GET") == (200, {"health": "true"})
        (member,) = (await etcd.post("cluster/member/list"))["members"]
        assert (member["name"], member["clientURLs"]) == ("a", [URL])
        status = await etcd.post("maintenance/status")
        assert status["leader"] == member["ID"] == status["header"]["member_id"]

    on_a_gateway(scenario, urls=[URL])


def test_gateway_without_urls_advertises_the_address_of_the_request() -> None:
    async def scenario(etcd: Caller) -> None:
        (member,) = (await etcd.post("cluster/member/list"))["members"]
        assert member["clientURLs"] == ["http://127.0.0.1:2379"]

    on_a_gateway(scenario)


@pytest.mark.parametrize(
    ("path", "body", "status", "code", "message"),
    [
        ("/v3/kv/range", {}, 400, 3, "etcdserver: key is not provided"),
        ("/v3/kv/range", b"{", 400, 3, "the body is not JSON: Input data was truncated"),
        ("/v3/kv/range", b"[" * 5000, 400, 3, "the body is not JSON: "),
        ("/v3/kv/put", {"key": text("a"), "lease": 5}, 404, 5, "etcdserver: requested lease not found"),
        ("/v3/kv/put", {"key": text("a"), "value": text(b"x" * 1_100_000)}, 400, 3, "etcdserver: request is too large"),
        ("/v3/kv/put", b" " * 3_000_000, 400, 3, "etcdserver: request is too large"),
        ("/v3/lease/grant", {"TTL": 10**10}, 400, 11, "etcdserver: too large lease TTL"),
        ("/v3/auth/authenticate", {"name": "x"}, 400, 9, "etcdserver: authentication is not enabled"),
        ("/v3/auth/user/add", {}, 501, 12, "unknown method UserAdd for service etcdserverpb.Auth"),
        ("/v3beta/maintenance/snapshot", {}, 501, 12, "unknown method Snapshot for service etcdserverpb.Maintenance: "),
        ("/v3/maintenance/alarm", {"action": "ACTIVATE"}, 501, 12, "alarms are not supported"),
    ],
)
def test_invalid_request_is_refused_with_the_same_status_and_message_as_etcd(
    path: str, body: Any, status: int, code: int, message: str
) -> None:
    async def scenario(etcd: Caller) -> None:
        answered, refused = await etcd.ask(path, body)
        assert (answered, refused["code"]) == (status, code)
        assert refused["message"].startswith(message)

    on_a_gateway(scenario)


def test_unknown_path_returns_404_and_wrong_method_returns_405() -> None:
    async def scenario(etcd: Caller) -> None:
        assert await etcd.ask("/v3/kv/nothing", {}) == (404, "Not Found\n")
        assert await etcd.ask("/v2/keys/a", {}) == (404, "404 page not found\n")
        for path in ("/", "", "*"):
            assert await etcd.ask(path, method="GET") == (404, "404 page not found\n")
        assert await etcd.ask("/v3/kv/range", method="GET") == (405, "Method Not Allowed\n")

    on_a_gateway(scenario)


def test_gateway_refuses_browsers_unknown_host_names_and_remote_plaintext_clients() -> None:
    async def scenario(etcd: Caller) -> None:
        async def status(**who: str) -> int:
            return (await Caller(etcd.app, **who).ask("/v3/kv/range", {"key": text("a")}))[0]

        assert await status() == 200
        assert await status(host="localhost") == 200
        assert await status(host="[::1]:2379", client="::1") == 200
        assert await status(host="etcd-a.example:2379") == 200
        assert await status(host="rebound.example") == 403
        assert await status(host="[") == 403
        assert await status(origin="http://127.0.0.1:2379") == 403
        assert await status(client="10.0.0.9") == 403
        assert await status(client="10.0.0.9", scheme="https") == 200

    on_a_gateway(scenario, urls=[URL])


def test_insecure_gateway_accepts_remote_plaintext_clients() -> None:
    async def scenario(etcd: Caller) -> None:
        assert (await Caller(etcd.app, client="10.0.0.9").ask("/v3/kv/range", {"key": text("a")}))[0] == 200

    on_a_gateway(scenario, insecure=True)


@pytest.mark.long
async def test_gateways_on_a_shared_directory_see_the_same_keys(tmp_path: Path) -> None:
    async with (
        copycat.open(tmp_path, shared=True) as one,
        copycat.open(tmp_path, shared=True) as other,
        Etcd(one) as first,
        Etcd(other) as second,
    ):
        await Caller(first).post("kv/put", key=text("a"))
        assert (await Caller(second).post("kv/range", key=text("a")))["count"] == "1"


@pytest.mark.slow
def test_put_that_times_out_without_quorum_is_not_applied_later() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with gateway(cluster) as etcd:
            await etcd.post("kv/put", key=text("before"))
            leader = cluster.leader()
            (other, *_) = (name for name in cluster.nodes if name != leader)
            cluster.crash(leader, other)

            late = await etcd.ask("/v3/kv/put", {"key": text("late")})
            assert (late[0], late[1]["code"]) == (503, 14)
            status, refused = await etcd.ask("/v3/kv/put", {"key": text("later")})
            assert (status, refused["message"]) == (503, "etcdserver: no leader")
            assert (await etcd.ask("/health", method="GET"))[0] == 503
            assert len((await etcd.post("cluster/member/list"))["members"]) == 3

            cluster.start(leader, other)
            await cluster.elected()
            await asyncio.sleep(10)
            keys = [each["key"] for each in (await etcd.post("kv/range", key=text("a"), range_end="AA=="))["kvs"]]
            assert keys == [text("before")]

    simulate(scenario, resources=[EtcdStore])


def test_oversized_response_error_reports_whether_the_request_was_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "RESULTS_BYTES_MAX", 10_000)

    async def scenario(etcd: Caller) -> None:
        for key in "abc":
            await etcd.post("kv/put", key=text(key), value=text("x" * 6_000))
        everything = {"key": "AA==", "range_end": "AA=="}
        status, read = await etcd.ask("/v3/kv/txn", {"success": [{"request_range": everything}]})
        assert (status, read["code"]) == (429, 8)
        assert read["message"].startswith("the answer is too large")
        status, gone = await etcd.ask("/v3/kv/deleterange", {**everything, "prev_kv": True})
        assert (status, gone["code"]) == (429, 8)
        assert gone["message"].startswith("done, but the answer is too large")
        assert "kvs" not in await etcd.post("kv/range", **everything)

    on_a_gateway(scenario)


@pytest.mark.long
def test_put_on_a_full_disk_returns_resource_exhausted() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with gateway(cluster) as etcd:
            for node in cluster.nodes.values():
                node.disk.free_bytes = 1 << 19
            await asyncio.sleep(30)
            status, refused = await etcd.ask("/v3/kv/put", {"key": text("a")})
            assert (status, refused["code"]) == (429, 8)
            assert "free" in refused["message"]

    simulate(scenario, resources=[EtcdStore], storage={"free_space_min": 1 << 20})


@pytest.mark.long
def test_puts_are_applied_exactly_once_across_a_leader_crash() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        async with gateway(cluster) as etcd:
            for number in range(30):
                if number == 10:
                    cluster.crash(cluster.leader())
                await etcd.post("kv/put", key=text("a"), value=text(str(number)))
            assert (await etcd.post("kv/range", key=text("a")))["kvs"][0]["version"] == "30"

    simulate(scenario, resources=[EtcdStore])


def test_asgi_lifespan_events_open_and_close_the_gateway() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        app = Etcd(await cluster.client())
        told: list[str] = []
        asked = iter(["startup", "shutdown"])

        async def receive() -> dict[str, Any]:
            if told:
                assert (await Caller(app).ask("/health", method="GET"))[0] == 200
            return {"type": f"lifespan.{next(asked)}"}

        async def send(message: dict[str, Any]) -> None:
            told.append(message["type"])

        assert (await Caller(app).ask("/v3/kv/range", {"key": text("a")}))[0] == 503
        await app({"type": "lifespan"}, receive, send)
        assert told == ["lifespan.startup.complete", "lifespan.shutdown.complete"]

    simulate(scenario, members=1, resources=[EtcdStore])


def test_request_is_not_applied_if_client_disconnects_before_the_body_ends() -> None:
    async def scenario(etcd: Caller) -> None:
        async with etcd.stream("/v3/kv/put", {"key": text("a"), "value": text("1")}, more=True):
            await asyncio.sleep(1)
        await asyncio.sleep(1)
        assert "kvs" not in await etcd.post("kv/range", key=text("a"))

    on_a_gateway(scenario)
