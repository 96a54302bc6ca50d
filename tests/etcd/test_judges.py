"""Compatibility tests that run unmodified etcd clients, and their own test suites, against Copycat.

`make judges` installs the clients and runs this file. PostgreSQL comes from Debian's package.
"""

import asyncio
import os
import re
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor, wait
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from tests.etcd.caller import text
from tests.etcd.client_suites import NodeSuite, failed_in_python, python_suite
from tests.etcd.cluster import EtcdCluster, health, post
from tests.etcd.patroni_page import MEMBERS, Hosts, missing
from tests.etcd.peer import Etcd
from tests.support.process_cluster import started
from tests.support.repository import ROOT

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]

needs_etcdctl = pytest.mark.skipif(
    not shutil.which("etcdctl"), reason="etcdctl is not installed: apt install etcd-client"
)

TOOZ_PAGE = ROOT / "docs" / "resources" / "etcd.md"
TOOZ_TESTS = ("test_coordination.py", "test_partitioner.py", "drivers/test_etcd3gw.py")
LOST_SECONDS = 20  # the page's `ttl`

_ALARMS = dict.fromkeys(
    ("test_create_alarm_all_members", "test_create_alarm_specific_member", "test_list_alarms", "test_disarm_alarm"),
    "sets alarms by hand, which members refuse",
)
_STATES = {"test_hash": "asks for a hash of etcd's file", "test_snapshot": "asks for etcd's file"}

PYTHON_SUITES = [
    pytest.param(
        *("aetcd==1.0.0", ["grpcio", "protobuf", "pytest-asyncio", "pytest-mock"], "test_auth"),
        _ALARMS | _STATES,
        id="aetcd",
    ),
    pytest.param(
        "etcd3==0.12.0",
        ["protobuf<4", "grpcio", "six", "tenacity", "mock", "hypothesis"],
        # These stop other processes by name, or use the port 2379 or users with passwords.
        "serializable or quorum or compact or user_pwd_auth",
        _STATES,
        id="etcd3",
    ),
]
"""A package with its tests, what they need, which are left out, and which fail here alone, with the reason."""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[EtcdCluster]:
    async with started(EtcdCluster(tmp_path)) as cluster:
        await cluster.wait_for_gateways()
        yield cluster


@pytest.fixture
def clients(cluster: EtcdCluster) -> tuple[Any, Any]:
    """Of etcd3gw, at two members."""
    etcd3gw = pytest.importorskip("etcd3gw", reason="etcd3gw is not installed: make judges")
    one, other, _ = cluster.ports.values()
    return etcd3gw.client(host="127.0.0.1", port=one), etcd3gw.client(host="127.0.0.1", port=other)


def test_etcd3gw_can_put_get_and_delete_keys(clients: tuple[Any, Any]) -> None:
    one, other = clients

    assert one.put("t/a", "1") is True
    assert other.get("t/a") == [b"1"]
    assert (one.create("t/a", "2"), other.create("t/b", "2")) == (False, True)
    assert (one.replace("t/a", "1", "3"), one.replace("t/a", "1", "4")) == (True, False)
    assert [(value, about["key"]) for value, about in other.get_prefix("t/")] == [(b"3", b"t/a"), (b"2", b"t/b")]
    by_change = one.get_prefix("t/", sort_order="descend", sort_target="mod")
    assert [value for value, _ in by_change] == [b"3", b"2"]
    first = int(by_change[1][1]["mod_revision"])
    assert one.get("t/a", revision=first) == [b"1"]
    assert one.get("t/", range_end="t0", limit=1) == [b"3"]
    assert one.delete_prefix("t/") is True
    assert other.get_all() == []
    assert sorted(each["name"] for each in one.members()) == ["a", "b", "c"]
    assert one.status()["version"] == "3.5.0"


def test_etcd3gw_can_use_leases_and_locks(clients: tuple[Any, Any]) -> None:
    one, other = clients
    lease, short = one.lease(60), one.lease(1)
    one.put("t/a", "1", lease=lease)
    one.put("t/b", "1", lease=short)

    assert (lease.keys(), lease.refresh()) == ([b"t/a"], 60)
    assert 50 < lease.ttl() <= 60
    assert (lease.revoke(), other.get("t/a"), lease.refresh()) == (True, [], -1)
    with one.lock("job", ttl=60) as lock:
        assert (lock.is_acquired(), other.lock("job").acquire(), lock.refresh()) == (True, False, 60)
    assert lock.is_acquired() is False
    while other.get("t/b"):
        time.sleep(0.1)
    with pytest.raises(import_module("etcd3gw.exceptions").Etcd3Exception) as refused:
        one.put("t/c", "1", lease=short)
    assert "etcdserver: requested lease not found" in refused.value.detail_text


def test_etcd3gw_receives_watch_events(clients: tuple[Any, Any]) -> None:
    one, other = clients
    events, cancel = other.watch_prefix("t/", prev_kv=True)
    one.put("t/a", "1")
    one.put("t/a", "2")
    one.delete("t/a")
    found = [next(events) for _ in range(3)]
    cancel()
    assert [(each.get("type"), each["kv"].get("value")) for each in found] == [
        (None, b"1"),
        (None, b"2"),
        ("DELETE", None),
    ]
    events, cancel = one.watch_prefix("t/", start_revision=int(found[0]["kv"]["mod_revision"]), filters=["NOPUT"])
    assert next(events)["type"] == "DELETE"
    cancel()
    with ThreadPoolExecutor(1) as thread:
        watching = thread.submit(other.watch_once, "t/once", timeout=30)
        while not wait([watching], timeout=0.1).done:  # the client does not tell when its watch has begun
            one.put("t/once", "1")
    assert watching.result()["kv"]["value"] == b"1"


@needs_etcdctl  # without it, the suites wait for ever for the writes that it should make
@pytest.mark.parametrize(("package", "needs", "leave_out", "lacking"), PYTHON_SUITES)
def test_python_etcd_client_test_suites_pass_as_they_do_on_real_etcd(
    cluster: EtcdCluster, tmp_path: Path, package: str, needs: list[str], leave_out: str, lacking: dict[str, str]
) -> None:
    """A test may fail only on Copycat if `lacking` lists it, with the reason."""
    (tmp_path / "suite").mkdir()
    suite = python_suite(package, needs, tmp_path / "suite")
    ours = failed_in_python(suite, f"127.0.0.1:{cluster.ports['a']}", leave_out)
    etcd = Etcd(tmp_path)
    try:
        etcd.wait()
        theirs = failed_in_python(suite, f"127.0.0.1:{etcd.port}", leave_out)
    finally:
        etcd.close()
    assert ours - theirs == set(lacking)


def answers(port: int, tls: ssl.SSLContext) -> None:
    """Wait until a server has a leader."""
    until = time.monotonic() + 60
    while True:
        try:
            if health(port, tls) == b"\x08\x01":
                return
        except OSError:
            assert time.monotonic() < until
        time.sleep(0.1)


async def test_node_etcd_client_test_suite_passes_as_on_real_etcd_except_for_auth(tmp_path: Path) -> None:
    clone = os.environ.get("NODE_ETCD3")
    if clone is None or shutil.which("npx") is None:
        pytest.skip("set NODE_ETCD3 to a clone of https://github.com/microsoft/etcd3 at the tag v1.1.2")
    suite = NodeSuite(Path(clone), tmp_path)
    tls = ssl.create_default_context(cafile=suite.tls)
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the suite's certificate has no authority key identifier
    tls.load_cert_chain(suite.tls)
    tls.check_hostname = False
    async with started(EtcdCluster(tmp_path, 1, options=("--etcd-tls", str(suite.tls)))) as cluster:
        port = cluster.ports["a"]
        await asyncio.to_thread(answers, port, tls)
        ours = await asyncio.to_thread(suite.failed, f"127.0.0.1:{port}")
    etcd = Etcd(tmp_path, suite.files)
    try:
        answers(etcd.port, tls)
        theirs = suite.failed(f"127.0.0.1:{etcd.port}")
    finally:
        etcd.close()
    assert ours - theirs == set()


@needs_etcdctl
def test_common_etcdctl_commands_work_against_copycat(cluster: EtcdCluster) -> None:
    a, b, _ = cluster.ports.values()

    def etcdctl(*arguments: str, port: int = a) -> str:
        command = ["etcdctl", f"--endpoints=127.0.0.1:{port}", *arguments]
        done = subprocess.run(
            command, env={**os.environ, "ETCDCTL_API": "3"}, capture_output=True, text=True, timeout=60, check=False
        )
        return done.stdout + done.stderr

    assert etcdctl("put", "t/a", "1") == "OK\n"
    assert etcdctl("get", "--prefix", "t/", port=b) == "t/a\n1\n"
    assert etcdctl("lock", "job", "echo", "held") == "held\n"
    assert "is healthy" in etcdctl("endpoint", "health")
    assert len(etcdctl("member", "list").splitlines()) == 3
    assert etcdctl("alarm", "list") == ""
    assert "Finished defragmenting" in etcdctl("defrag")
    assert "copycat backup" in etcdctl("snapshot", "save", str(cluster.directory / "never"))
    assert "copycat grant" in etcdctl("user", "add", "ann:any")


@needs_etcdctl
def test_etcdctl_mirrors_keys_between_etcd_and_copycat_in_both_directions(cluster: EtcdCluster, tmp_path: Path) -> None:
    """During writes to both stores, `there/` is mirrored from etcd to Copycat, and `here/` from Copycat to etcd."""
    etcd = Etcd(tmp_path)
    ports = {"here/": cluster.ports["a"], "there/": etcd.port}
    mirrors: list[subprocess.Popen[bytes]] = []

    def write(prefix: str, numbers: range) -> None:
        for number in numbers:
            key = text(f"{prefix}{number % 50}")
            if number % 7 == 6:
                assert post(ports[prefix], "kv/deleterange", key=key)[0] == 200
            else:
                assert post(ports[prefix], "kv/put", key=key, value=text(str(number)))[0] == 200

    def keys(port: int) -> list[tuple[str, str]]:
        found = post(port, "kv/range", key=text("here/"), range_end=text("there0"))[1]
        return [(each["key"], each["value"]) for each in found["kvs"]]

    try:
        etcd.wait()
        for prefix in ports:
            write(prefix, range(100))
        for prefix, other in (("here/", "there/"), ("there/", "here/")):
            command = ["etcdctl", f"--endpoints=127.0.0.1:{ports[prefix]}", "make-mirror", "--prefix", prefix]
            environment = {**os.environ, "ETCDCTL_API": "3"}
            mirrors.append(subprocess.Popen([*command, f"127.0.0.1:{ports[other]}"], env=environment))
        with ThreadPoolExecutor() as pool:
            list(pool.map(write, ports, [range(100, 500)] * 2))
        until = time.monotonic() + 60
        while keys(ports["here/"]) != keys(ports["there/"]):
            assert time.monotonic() < until
            time.sleep(0.2)
        assert len(keys(ports["here/"])) > 50
        assert [each.poll() for each in mirrors] == [None, None]
    finally:
        for each in mirrors:
            each.kill()
            each.wait()
        etcd.close()


def test_tooz_test_suite_passes_against_copycat(cluster: EtcdCluster) -> None:
    if any(find_spec(name) is None for name in ("tooz", "etcd3gw", "testtools", "fixtures", "sysv_ipc")):
        pytest.skip("tooz is not installed with what its tests need: make judges")
    tests = Path(str(import_module("tooz").__file__)).parent / "tests"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *(str(tests / name) for name in TOOZ_TESTS)],
        env={**os.environ, "TOOZ_TEST_URL": f"etcd3+http://127.0.0.1:{cluster.ports['a']}"},
        cwd=cluster.directory,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-5000:]
    assert int(done.stdout.split(" passed")[0].split()[-1]) >= 80


def test_documented_tooz_worker_example_runs(cluster: EtcdCluster) -> None:
    if find_spec("tooz") is None or find_spec("etcd3gw") is None:
        pytest.skip("tooz is not installed: make judges")
    section = TOOZ_PAGE.read_text(encoding="utf-8").partition("\n## tooz\n")[2]
    (program,) = re.findall(r"^```python\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
    program = program.replace("127.0.0.1:2379", f"127.0.0.1:{cluster.ports['b']}")
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "one of 1 works\n"), done.stderr

    # Workers on different hosts, and especially in containers, can have the same process id.
    waiting = program.replace("with coordinator", "print(flush=True); input()\nwith coordinator")
    waiting = waiting.replace("coordinator.leave_group", "sys.stdout.flush(); input()\ncoordinator.leave_group")
    command = [sys.executable, "-c", f"import os, sys; os.getpid = lambda: 1\n{waiting}"]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen(command, **pipes) as one, subprocess.Popen(command, **pipes) as other:
        workers: list[Any] = [one, other]
        for expected in ("\n", "one of 2 works\n"):
            assert [worker.stdout.readline() for worker in workers] == [expected, expected]
            for worker in workers:
                worker.stdin.write("\n")
    assert (one.returncode, other.returncode) == (0, 0)


def test_patroni_cluster_starts_with_the_documented_tls_setup() -> None:
    if reason := missing():
        pytest.skip(reason)
    with Hosts(with_tls=True) as hosts:
        for host in MEMBERS:
            hosts.start(host)
        hosts.until("two replicas", lambda: len(hosts.replicas()) == 2)


def test_patroni_fails_over_postgresql_when_the_primary_host_is_lost() -> None:
    if reason := missing():
        pytest.skip(reason)
    with Hosts() as hosts:
        for host in MEMBERS:
            hosts.start(host)
        first = hosts.until("a primary", hosts.primary)
        hosts.until("two replicas", lambda: len(hosts.replicas()) == 2)
        assert hosts.ask(first, "create table orders (id int); insert into orders values (1)") is not None
        shown = hosts.patronictl(first, "list")
        assert (shown.count("Replica"), shown.count("Leader")) == (2, 1)

        leader = hosts.until("Copycat to have a leader", hosts.copycat_leader)
        hosts.kill_copycat(leader)
        until = time.monotonic() + LOST_SECONDS + 5
        while time.monotonic() < until:  # a primary that could not renew its lease would be gone by then
            assert hosts.ask(first, "insert into orders values (2)") is not None
            time.sleep(1)
        hosts.start_copycat(leader)

        hosts.kill(first)
        second = hosts.until("another primary", hosts.primary)
        assert second != first
        assert hosts.ask(second, "select min(id), max(id) from orders") == "1|2"

        hosts.start(first)
        hosts.until("the old primary to follow", lambda: first in hosts.replicas())
        assert hosts.ask(second, "insert into orders values (3)") is not None
        hosts.until("its rows", lambda: hosts.ask(first, "select max(id) from orders") == "3")

        lost = [*MEMBERS][:2]
        for host in lost:
            hosts.kill_copycat(host)
        hosts.until("the primary to give up", lambda: hosts.primary() is None)
        for host in lost:
            hosts.start_copycat(host)
        assert hosts.ask(hosts.until("a primary again", hosts.primary), "select max(id) from orders") == "3"
