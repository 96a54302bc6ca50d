"""Every port of a member that may not know the current rules, for a user with rights and for a revoked certificate.

One voter leads. Each situation is that of a learner of its own, so that none of them costs the quorum.
"""

import asyncio
import json
import socket
import ssl
from contextlib import AsyncExitStack, closing, suppress
from http.client import HTTPSConnection
from itertools import product
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import copycat
from copycat.access import Right
from copycat.builtin_resources import make_server
from copycat.cli.etcd import MemberEtcdGateway
from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.errors import AuthenticationError, CopycatError, NoLeaderError
from copycat.io.storage import Storage
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.tls import ThirdPartyServerCredentials
from copycat.raft.client.stale import read_stale
from copycat.raft.core.config import RaftConfig
from copycat.raft.inquiry import request_status
from copycat.raft.server.server import RaftServer
from copycat.testing.processes import free_ports
from copycat.web.application import MemberApplication, MetricsApplication
from copycat.web.serving import HttpServer
from tests.cli.server.support import options
from tests.endpoints.tables import render_tables
from tests.etcd.caller import text
from tests.etcd.cluster import call
from tests.support.behind import fill_disk, stop_applying
from tests.support.certificates import Certificates
from tests.support.waiting import wait_until
from tests.web.support import ask

HEAD: Final = """\
## Members that are behind

These members follow [the rules for members that are behind](../../docs/reference/refusals.md#members-that-are-behind).
Each table has the answers for a user with all rights, and for a user whose certificate was revoked.

- **member**: the member's own port, for a client that knows no other member. Commands and the console use this port.
  "unavailable": the call times out. "old data": the member answers by the rights that are as old as its data.
- **gRPC**, **JSON**: the port for etcd. "closed": it opens once the member has found a leader.
- **metrics**: the port for Prometheus.
- **HTTP**: `/readyz` at `--http`, which asks for no certificate.
"""

SITUATIONS: Final = {
    "joining": "A member that is joining, and has not reached the cluster",
    "catching": "A member that is catching up, and has not applied any rule",
    "full": "A member that ran out of disk space before the revocation",
    "spared": "A member that ran out of disk space after the revocation",
    "cut": "A member that has lost its leader after the revocation",
    "restarted": "A member that was restarted with the revocation in its log, and has found no leader",
    "saved": "A member that was restarted with the revocation in its snapshot, and has found no leader",
}
PORTS: Final = ("member", "gRPC", "JSON", "metrics", "HTTP")
ACTS: Final = ("read", "write", "watch", "status", "stale read", "scrape", "health")
USERS: Final = {"given": "with rights", "gone": "revoked"}
GRPC: Final = {0: "done", 7: "PERMISSION_DENIED", 14: "UNAVAILABLE"}

PATIENT: Final = RaftConfig(election_timeout_ms=3000, heartbeat_ms=100)
"""A learner loses its leader when their connection closes, and not because the host is busy."""

Found = dict[tuple[str, str, str, str], str]
"""The answers by situation, user, act and port. What a port does not offer is missing."""


class Member:
    """A member with all its ports."""

    def __init__(self, name: str, members: str, certificates: Certificates, folder: Path, **more: Any) -> None:
        self._certificates = certificates
        self._file = str(certificates.member(name, host="127.0.0.1"))
        (self._etcd_port,) = free_ports(1)
        self._etcd = MemberEtcdGateway(options("--etcd", f"127.0.0.1:{self._etcd_port}", "--etcd-tls", self._file))
        self._has_etcd = False
        storage = Storage(folder / name)
        self.server: RaftServer = make_server(
            name, members, tls=self._file, storage=storage, config=PATIENT, doors=self._etcd.endpoints, **more
        )
        tls = ThirdPartyServerCredentials(Path(self._file), is_member_file=True, require_client_certificate=False)
        self._metrics = HttpServer(MetricsApplication(self.server), "127.0.0.1:0", tls=tls)

    async def start(self) -> None:
        """Open the ports that need no leader."""
        self._metrics.start()
        with suppress(NoLeaderError):
            await self.server.open(timeout=0)

    async def open_etcd(self) -> None:
        """Open the port for etcd once there is a leader, as `copycat server` does."""
        await self.server.wait_for_leader(None)
        await self._etcd.open(self.server.authorizer)
        self._has_etcd = True

    async def close(self) -> None:
        await asyncio.gather(self._etcd.close(), self._metrics.stop())
        await self.server.close(0)

    async def answer(self, file: Path, act: str, port: str) -> str | None:
        """What the port answers the user of this certificate; None if it does not offer the act."""
        if port == "member":
            return await self._at_own_port(file, act)
        if port == "HTTP":
            return _shown((await ask(MemberApplication(self.server), "/readyz")).status) if act == "health" else None
        tls = self._certificates.context(file)
        if port == "metrics":
            return await _request(self._metrics.address.port, tls, "/metrics") if act == "scrape" else None
        if act not in (JSON_CALLS if port == "JSON" else GRPC_CALLS):
            return None
        if not self._has_etcd:
            return "closed"
        if port == "JSON":
            return await _request(self._etcd_port, tls, *JSON_CALLS[act])
        method, message = GRPC_CALLS[act]
        status, _ = await asyncio.to_thread(call, self._etcd_port, f"etcdserverpb.{method}", message, tls)
        return GRPC[status]

    async def _at_own_port(self, file: Path, act: str) -> str | None:
        address = self.server.address
        transport = TcpTransport(tls=str(file))
        try:
            if act == "status":
                return "done" if "problems" in await request_status(transport, address, 60) else "a part"
            if act == "stale read":
                await read_stale(transport, address, [], 60)
                return "old data"
            if act in ("read", "write"):
                await request_status(
                    transport, address, 60
                )  # so that a refusal need not arrive within the short timeout
                return await self._use_map(transport, act, is_expected=file.stem == "given")
        except AuthenticationError:
            return "refused"
        except CopycatError:
            return "unavailable"
        finally:
            await transport.close()
        return None

    async def _use_map(self, transport: TcpTransport, act: str, *, is_expected: bool) -> str:
        seconds = 60 if is_expected and self.server.authorizer.has_leader else 1
        cc = CopycatClient([self.server.member], transport=transport, discover=False, timeout=seconds)
        try:
            await cc.open()
            shared = await cc.get("map", DistributedMap[str, int])
            await (shared.get("k") if act == "read" else shared.put("k", 1))
        finally:
            await cc.close()
        return "done"


JSON_CALLS: Final[dict[str, tuple[str, dict[str, Any] | None]]] = {
    "read": ("/v3/kv/range", {"key": text("k")}),
    "write": ("/v3/kv/put", {"key": text("k")}),
    "watch": ("/v3/watch", {"create_request": {"key": text("k"), "start_revision": 1}}),
    "status": ("/v3/maintenance/status", {}),
    "health": ("/health", None),
}
GRPC_CALLS: Final = {
    "read": ("KV/Range", b"\x0a\x01k"),
    "write": ("KV/Put", b"\x0a\x01k"),
    "status": ("Maintenance/Status", b""),
}


def _shown(status: int) -> str:
    return "done" if status == 200 else str(status)


async def _request(port: int, tls: ssl.SSLContext, path: str, body: dict[str, Any] | None = None) -> str:
    def request() -> str:
        with closing(HTTPSConnection("127.0.0.1", port, context=tls, timeout=60)) as link:
            link.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
            with link.getresponse() as response:
                return _shown(response.status)

    return await asyncio.to_thread(request)


async def look(folder: Path) -> Found:
    """Bring about each situation, and have both users call at every port."""
    certificates = Certificates(folder)
    files = {user: certificates.user(user) for user in USERS}
    names = ["a", *SITUATIONS]
    addresses = {name: f"{name}=127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)}
    members: dict[str, Member] = {}
    found: Found = {}

    async def ask_at(*situations: str) -> None:
        async def ask_port(situation: str, user: str, port: str) -> None:
            for act in ACTS:
                answer = await members[situation].answer(files[user], act, port)
                if answer is not None:
                    found[situation, user, act, port] = answer

        await asyncio.gather(*(ask_port(*place) for place in product(situations, USERS, PORTS)))

    async with AsyncExitStack() as ends:
        for name in ("raft.server.incoming.RULES_RESPONSE_TIMEOUT_SECONDS", "web.application.READ_TIMEOUT_SECONDS"):
            ends.enter_context(patch(f"copycat.{name}", 60))  # a busy host must not look like an outage

        async def start(name: str, leader: str = addresses["a"]) -> Member:
            listed = ",".join({leader, addresses[name]})
            joins = name != "a"
            member = members[name] = Member(name, listed, certificates, folder, join=joins, vote=not joins)
            ends.push_async_callback(member.close)
            await member.start()
            return member

        leader = await start("a")
        learners = [await start(name) for name in ("catching", "full", "spared", "cut", "restarted", "saved")]
        await asyncio.gather(*(each.open_etcd() for each in learners))
        silent = ends.enter_context(socket.socket())
        silent.bind(("127.0.0.1", 0))  # and does not listen
        await start("joining", f"a=127.0.0.1:{silent.getsockname()[1]}")

        async def catch_up(*names: str) -> None:
            index = leader.server.status().applied_index
            await wait_until(lambda: all(members[name].server.status().applied_index >= index for name in names))

        async with copycat.open(f"copycat://{leader.server.address}", tls=certificates.user("admin")) as admin:
            await admin.create("map", DistributedMap[str, int])
            await catch_up("catching")
            stop_applying(members["catching"].server)
            for user in USERS:
                await admin.access.grant(user, "", Right.READ | Right.WRITE | Right.ADMINISTER, prepare=True)
                await admin.access.grant(user, "etcd", Right.READ | Right.WRITE, prepare=True)
            await admin.access.set_mode("on")
            await catch_up("full")
            await fill_disk(members["full"].server)
            gone = ssl._ssl._test_decode_cert(str(files["gone"]))  # type: ignore[attr-defined]  # CPython has it
            await admin.access.revoke_certificate("gone", str(gone["serialNumber"]))
            await catch_up("spared", "cut", "restarted", "saved")
            await members["saved"].server.take_snapshot()
            await fill_disk(members["spared"].server)
            await admin.delete("map")  # which the members without space miss
            await admin.create("map", DistributedMap[str, int])
        await wait_until(
            lambda: not any(members[name].server.authorizer.is_state_up_to_date for name in ("full", "spared"))
        )
        await ask_at("joining", "catching", "full", "spared")

        await wait_until(lambda: members["cut"].server.authorizer.is_state_up_to_date)
        await members["restarted"].close()
        await members["saved"].close()
        await leader.close()
        await start("restarted")
        await start("saved")
        await wait_until(lambda: not members["cut"].server.authorizer.has_leader)
        await ask_at("cut", "restarted", "saved")
    return found


def tables(found: Found) -> str:
    """The part of the page that says this."""
    rows_by_title = {}
    for situation, title in SITUATIONS.items():
        rows = rows_by_title[title] = []
        for user, who in USERS.items():
            for act in ACTS:
                answers = [found.get((situation, user, act, port), "") for port in PORTS]
                rows.append(f"| {who}: {act} | {' | '.join(answers)} |")
    return render_tables(HEAD, "###", PORTS, rows_by_title)
