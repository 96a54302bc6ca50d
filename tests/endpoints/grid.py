"""Every act, by every endpoint, for users in six situations: who is let in, and what who is refused gets to read.

`python -m tests.endpoints` writes the results to tests/endpoints/answers.md, and a test fails if that page is
out of date.

Three members run in this process. The endpoints are those of a follower. The end of the page, about members that are
behind, comes from `behind`.
"""

import asyncio
import json
import os
import select
import ssl
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, Final, NamedTuple

import copycat
from copycat.access import Right
from copycat.builtin_resources import make_server
from copycat.cli.command import add_flags, resolve_settings
from copycat.cli.etcd import MemberEtcdGateway
from copycat.cli.server import SETTINGS
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError, OverloadedError
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.tls import ThirdPartyServerCredentials
from copycat.raft.server.server import RaftServer
from copycat.testing.processes import free_ports
from copycat.web.application import MetricsApplication
from copycat.web.serving import HttpServer
from tests.endpoints import lagging
from tests.endpoints.tables import render_tables
from tests.etcd.caller import text
from tests.etcd.cluster import call
from tests.support import forked
from tests.support.certificates import Certificates
from tests.support.waiting import wait_until
from tests.web.support import HOST, ask, console_of

PAGE: Final = Path(__file__).with_name("answers.md")

HEAD: Final = """\
# The answer to each request at each port

These tables show what a follower's ports answer a user. "done": nothing is refused.

- **Python**: what a call raises.
- **gRPC**, **JSON**: the status that [clients of etcd](../../docs/resources/etcd.md) get.
- **console**: the status of the [page's](../../docs/how-to/use-the-console.md) request.
- **command**: the exit status of [`copycat`](../../docs/reference/command-line.md).
- **metrics**: the status at the
  [port for Prometheus](../../docs/how-to/watch-a-cluster.md#let-prometheus-scrape-over-tls).

<!-- .venv/bin/python -m tests.endpoints writes this page -->
"""

ENDPOINTS: Final = ("Python", "gRPC", "JSON", "console", "command", "metrics")
ACTS: Final = ("read", "write", "lock", "watch", "delete", "grant", "release", "backup", "status", "quota", "scrape")
SITUATIONS: Final = {
    "given": "A user with all rights",
    "none": "A user without any right",
    "revoked": "A user whose rights were revoked, in sessions that were open before",
    "certificate": "A user whose certificate was revoked, in sessions that were open before",
    "user": "A user who has reached the quota of commands a second",
    "path": "A user of a path that has reached its quota of entries",
}
REASONS: Final = {
    "none": ("no right", "may not", "permission denied", "there is no", "there is nothing", "is not there"),
    "revoked": ("no right", "may not", "permission denied", "there is no", "there is nothing", "is not there"),
    "certificate": ("is revoked",),
    "user": ("quota of 1 commands a second",),
    "path": ("quota of 1 entries",),
}
"""What says the true reason of a refusal: one of these."""

GRPC: Final = {0: "done", 7: "PERMISSION_DENIED", 8: "RESOURCE_EXHAUSTED"}
PARTLY: Final = "a part"
EVERYTHING: Final = Right.READ | Right.WRITE | Right.CREATE | Right.LOCK


class Answer(NamedTuple):
    """What an endpoint said. shown: in the table. why: the reason, as far as there is one."""

    shown: str
    why: str = ""

    @property
    def is_done(self) -> bool:
        return self.shown in ("done", PARTLY)


DONE: Final = Answer("done")
Found = dict[tuple[str, str, str], Answer]
"""By situation, act and endpoint. What an endpoint does not have is missing."""


class Servers:
    """Three members with certificates, of which `follower` has a port for clients of etcd, and one for metrics."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.certificates = Certificates(folder)
        *ports, self.etcd_port = free_ports(4)
        self.members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True))
        self.follower = f"copycat://127.0.0.1:{ports[0]}"
        self.url = "copycat://" + ",".join(f"127.0.0.1:{port}" for port in ports)
        self.all: dict[str, RaftServer] = {}

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        files = {name: str(self.certificates.member(name, host="127.0.0.1")) for name in "abc"}
        port = MemberEtcdGateway(_options(self.members, f"127.0.0.1:{self.etcd_port}", files["a"]))
        async with AsyncExitStack() as ends:
            for name, file in files.items():
                extra = port.endpoints if name == "a" else ()
                server = make_server(
                    name, self.members, transport=TcpTransport(tls=file), doors=extra, config=lagging.PATIENT
                )
                ends.push_async_callback(server.close)
                self.all[name] = server
            await asyncio.gather(*(each.open() for each in self.all.values()))
            if self.all["a"].status().leader == "a":
                await self.all["a"].transfer_leadership()
            ends.push_async_callback(port.close)
            await port.open(self.all["a"].authorizer)
            tls = ThirdPartyServerCredentials(Path(files["a"]), is_member_file=True, require_client_certificate=False)
            self.metrics = HttpServer(MetricsApplication(self.all["a"]), "127.0.0.1:0", tls=tls)
            self.metrics.start()
            ends.push_async_callback(self.metrics.stop)
            yield

    @property
    def leader(self) -> RaftServer:
        return next(each for name, each in self.all.items() if each.status().leader == name)


def _options(members: str, address: str, file: str) -> Namespace:
    parser = ArgumentParser()
    add_flags(parser, SETTINGS)
    options = parser.parse_args(["--id", "a", "--members", members, "--memory", "--etcd", address, "--etcd-tls", file])
    resolve_settings(SETTINGS, options, command="server", prefix="COPYCAT_", environment={})
    return options


class User:
    """One user at every endpoint, with sessions that begin before the situation does."""

    def __init__(self, servers: Servers, name: str) -> None:
        self.servers, self.name = servers, name
        self.file = str(servers.certificates.user(name))
        self.tls: ssl.SSLContext = servers.certificates.context(Path(self.file))
        self.heard: list[object] = []
        self.missed: list[object] = []

    async def open(self) -> None:
        self.cc = await copycat.open(self.servers.follower, tls=self.file, timeout=3, session_timeout=3)
        self.page = console_of(self.cc, actions=True)
        self.map: DistributedMap[str, int] | None = None
        with suppress(CopycatError):
            self.map = await self.cc.get("team/map", DistributedMap[str, int])
            self.lock = await self.cc.get("team/lock", DistributedLock)
            await self.map.on_update(self.heard.append, on_gap=lambda: self.missed.append(True))
        self.watch = HTTPSConnection("127.0.0.1", self.servers.etcd_port, context=self.tls, timeout=60)
        await asyncio.to_thread(self._begin_watch)
        self.watching = forked.Popen(
            [sys.executable, "-m", "copycat", "watch", "team/map"],
            env=self._environment,
            stdout=-1,
            stderr=-1,
            text=True,
        )

    def _begin_watch(self) -> None:
        self.watch.request("POST", "/v3/watch", json.dumps({"create_request": {"key": text("k")}}))
        self.stream = self.watch.getresponse()
        self.stream.readline()

    async def wait_until_watching(self, shared: DistributedMap[str, int]) -> None:
        """Write until `copycat watch` prints a change, or exits because it was refused."""
        while not select.select([self.watching.stdout], [], [], 0)[0]:
            await shared.put("k", 0)
            await shared.put("k", 1)
            await asyncio.sleep(0.05)

    def skip_output(self, until: bytes) -> None:
        """Discard the output of `copycat watch` up to the line that contains `until`."""
        output = b""
        while not (until in output and output.endswith(b"\n")) and (
            more := os.read(self.watching.stdout.fileno(), 4096)
        ):
            output += more

    @property
    def _environment(self) -> dict[str, str]:
        return {**os.environ, "COPYCAT_MEMBERS": self.servers.members, "COPYCAT_TLS": self.file}

    async def close(self) -> None:
        self.watching.kill()
        self.watching.communicate()
        self.watch.close()
        await self.cc.close()

    # -- endpoints -----------------------------------------------------------------------------------------------------

    async def python(self, act: str) -> Answer | None:
        """A program that uses what it has opened."""
        if act in ("release", "scrape"):
            return None
        if act == "watch":
            return DONE if self.heard else Answer("on_gap" if self.missed else "no events")
        try:
            shown = await self._call(act)
        except CopycatError as error:
            return Answer(type(error).__name__, str(error))
        return Answer(PARTLY) if act == "status" and "problems" not in shown else DONE

    async def _call(self, act: str) -> Any:
        if act in ("read", "write", "lock", "delete"):
            if self.map is None:
                self.map = await self.cc.get("team/map", DistributedMap[str, int])
            if act == "lock":
                async with self.lock.hold(timeout=3):
                    return None
            return await {
                "read": lambda: self.map.get("k"),
                "write": lambda: self.map.put(f"new {self.name}", 1),
                "delete": lambda: self.map.remove(f"old {self.name}"),
            }[act]()
        return await {
            "grant": lambda: self.cc.access.grant("x", "x", Right.READ, prepare=True),
            "backup": lambda: self.cc.backup(self.servers.folder / f"{self.name}.backup", timeout=5),
            "status": lambda: self.cc.status(),
            "quota": lambda: self.cc.access.quotas(),
        }[act]()

    async def grpc(self, act: str) -> Answer | None:
        """A client of etcd, as etcdctl."""
        methods = {"read": "KV/Range", "write": "KV/Put", "delete": "KV/DeleteRange", "status": "Maintenance/Status"}
        if act not in methods:
            return None
        key = f"{act} {self.name}".encode()
        message = b"" if act == "status" else b"\x0a" + bytes([len(key)]) + key
        method = f"etcdserverpb.{methods[act]}"
        tls = self.servers.certificates.context(Path(self.file))
        status, answer = await asyncio.to_thread(call, self.servers.etcd_port, method, message, tls)
        return Answer(GRPC[status], answer.decode() if status else "")

    async def json(self, act: str) -> Answer | None:
        """A client of etcd, as etcd3gw."""
        calls: dict[str, tuple[str, dict[str, Any]]] = {
            "read": ("kv/range", {"key": text("k")}),
            "write": ("kv/put", {"key": text(f"new {self.name}")}),
            "lock": ("lock/lock", {"name": text(f"lock {self.name}")}),
            "delete": ("kv/deleterange", {"key": text(f"old {self.name}")}),
            "status": ("maintenance/status", {}),
        }
        if act == "watch":
            return await asyncio.to_thread(self._hear)
        return await asyncio.to_thread(self._post, *calls[act]) if act in calls else None

    def _post(self, method: str, fields: dict[str, Any]) -> Answer:
        link = HTTPSConnection("127.0.0.1", self.servers.etcd_port, context=self.tls, timeout=60)
        try:
            link.request("POST", f"/v3/{method}", json.dumps(fields))
            answer = link.getresponse()
            said = json.loads(answer.read())
            return DONE if answer.status == 200 else Answer(str(answer.status), said["error"])
        finally:
            link.close()

    def _hear(self) -> Answer:
        if self.stream.status != 200:
            return Answer(str(self.stream.status))
        said = json.loads(self.stream.readline() or b"{}")
        return DONE if "events" in said.get("result", {}) else Answer("ends", str(said.get("error", "")))

    async def console(self, act: str) -> Answer | None:
        """The page in a browser."""
        asked: dict[str, dict[str, Any]] = {
            "read": {"path": "/resource.json", "query": "path=team/map"},
            "release": {"path": "/act", "post": {"action": "end session", "of": 999_999}},
            "status": {"path": "/cluster.json"},
        }
        if act not in asked:
            return None
        response = await ask(self.page, **asked[act], headers={"origin": f"http://{HOST}"})
        if response.status != 200:
            return Answer(str(response.status), response.text)
        if act != "status":
            return DONE
        shown = response.json
        if all(each["role"] == "unreachable" for each in shown["members"]):
            return Answer("nothing", shown["problems"][0]["text"])
        return Answer(PARTLY) if shown.get("hidden") else DONE

    async def command(self, act: str) -> Answer | None:
        """Someone who types `copycat`."""
        if act == "watch":
            self.watching.terminate()
            shown, errors = await asyncio.to_thread(self.watching.communicate)
            return DONE if shown.strip() else Answer("no events", errors)
        words = {
            "read": ("get", "team/map", "k"),
            "write": ("put", "team/map", f"by {self.name}", "1"),
            "lock": ("lock", "team/lock", "--timeout", "3", "--", "true"),
            "release": ("release", "team/stuck"),
            "quota": ("quota",),
            "delete": ("remove", "team/map", f"very old {self.name}"),
            "grant": ("grant", "x", "read", "x"),
            "backup": ("backup", str(self.servers.folder / f"{self.name}.copy")),
            "status": ("status", "--json"),
        }.get(act)
        if words is None:
            return None
        line = [sys.executable, "-m", "copycat", *words]
        done = await asyncio.to_thread(forked.run, line, env=self._environment, capture_output=True, text=True)
        if done.returncode:
            return Answer(str(done.returncode), done.stderr or done.stdout)
        is_part = act == "status" and "problems" not in json.loads(done.stdout)["members"]["a"]
        return Answer(PARTLY) if is_part else DONE

    async def metrics(self, act: str) -> Answer | None:
        """Prometheus on another host."""
        return await asyncio.to_thread(self._scrape) if act == "scrape" else None

    def _scrape(self) -> Answer:
        link = HTTPSConnection("127.0.0.1", self.servers.metrics.address.port, context=self.tls, timeout=60)
        with closing(link):
            link.request("GET", "/metrics")
            answer = link.getresponse()
            return DONE if answer.status == 200 else Answer(str(answer.status), answer.read().decode())


async def look(folder: Path) -> Found:
    """Bring about each situation, and have its user do everything by every endpoint."""
    servers = Servers(folder)
    async with servers.running(), AsyncExitStack() as ends:
        admin = await ends.enter_async_context(
            copycat.open(servers.url, tls=servers.certificates.user("admin"), timeout=20)
        )
        users = {situation: User(servers, situation) for situation in SITUATIONS}
        await _prepare(admin, users)
        hanging = copycat.open(servers.url, tls=servers.certificates.user("admin"), session_timeout=600)
        await ends.enter_async_context(hanging)
        await (await hanging.create("team/stuck", DistributedLock)).lock()  # which no release frees in time
        for each in users.values():
            await each.open()
            ends.push_async_callback(each.close)
        # A watcher that starts late would be refused by a quota, or would miss the event that it is to show.
        shared = await admin.get("team/map", DistributedMap[str, int])
        for each in users.values():
            await each.wait_until_watching(shared)
        await shared.put("k", 987_654_321)
        for each in users.values():
            await asyncio.to_thread(each.skip_output, b"987654321")
        await _bring_about(servers, admin, users)

        found: Found = {}

        async def ask_all(situation: str) -> None:
            user = users[situation]
            for act in ACTS:
                for endpoint in ENDPOINTS:
                    answer = await getattr(user, endpoint.lower())(act)
                    if answer is not None:
                        found[situation, act, endpoint] = answer

        await asyncio.gather(*(ask_all(each) for each in SITUATIONS if each != "path"))
        for path in ("team", "etcd"):
            await admin.access.set_quota(path=path, entries=1)
        await ask_all("path")
        return found


async def _prepare(admin: copycat.CopycatClient, users: Iterable[str]) -> None:
    shared = await admin.create("team/map", DistributedMap[str, int])
    await admin.create("team/lock", DistributedLock)
    await shared.put("k", 0)
    for name in users:
        await shared.put(f"old {name}", 1)
        await shared.put(f"very old {name}", 1)
        if name != "none":
            for path in ("team", "etcd"):
                await admin.access.grant(name, path, EVERYTHING, prepare=True)
            await admin.access.grant(name, "", Right.ADMINISTER | Right.BACKUP, prepare=True)
    await admin.access.set_mode("on")


async def _bring_about(servers: Servers, admin: copycat.CopycatClient, users: dict[str, User]) -> None:
    for path in ("team", "etcd"):
        await admin.access.revoke("revoked", path, EVERYTHING)
    await admin.access.revoke("revoked", "", Right.ADMINISTER | Right.BACKUP)
    gone = ssl._ssl._test_decode_cert(users["certificate"].file)  # type: ignore[attr-defined]  # CPython has it
    await admin.access.revoke_certificate("certificate", str(gone["serialNumber"]))
    await admin.access.set_quota(user="user", commands=1)
    _stop_clock_of_quotas(servers.leader)
    with suppress(OverloadedError):
        while users["user"].map is not None:
            await users["user"].map.put("k", 1)
    for each in users.values():
        each.heard.clear()
    await (await admin.get("team/map", DistributedMap[str, int])).put("k", 2)
    await asyncio.to_thread(users["given"]._post, "kv/put", {"key": text("k")})
    await wait_until(lambda: bool(users["given"].heard and users["revoked"].missed))


def _stop_clock_of_quotas(leader: RaftServer) -> None:
    """No quota of commands a second fills up again."""
    driver = leader.driver
    assert driver is not None
    assert driver.requests.admission is not None
    quotas = driver.requests.admission.quotas
    assert quotas is not None
    now = driver.now_ms()
    quotas._now_ms = lambda: now


def page(found: Found) -> str:
    """The first part of the page, which says this."""
    tables = {}
    for situation, title in SITUATIONS.items():
        rows = tables[title] = []
        for act in ACTS:
            answers = [found.get((situation, act, endpoint)) for endpoint in ENDPOINTS]
            rows.append(f"| {act} | {' | '.join('' if each is None else each.shown for each in answers)} |")
    return render_tables(HEAD, "##", ENDPOINTS, tables)
