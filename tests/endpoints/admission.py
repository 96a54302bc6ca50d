"""Every route of every port, the row of the page on security that governs it, and a way to try it."""

import ast
import asyncio
import inspect
import json
import re
import select
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from itertools import count
from pathlib import Path
from typing import NamedTuple

from copycat import blocking
from copycat.access import Right
from copycat.cli.main import NAMES
from copycat.errors import AuthenticationError, ConfigurationError, PermissionDeniedError
from copycat.etcd import gateway
from copycat.etcd.grpc import HEALTH_CHECK_METHOD
from copycat.etcd.service import RPC_BY_GRPC_METHOD, grpc_method_for_rpc
from copycat.io.transport.tcp import TcpTransport
from copycat.periodic import JobRecord
from copycat.raft.inquiry import administer
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.status import AccessRequest
from copycat.testing.processes import free_ports
from copycat.util.address import Address
from copycat.web import application, console, runbooks
from tests.etcd.caller import text
from tests.etcd.cluster import call
from tests.support.certificates import Certificates
from tests.support.command_line import copycat, finish, first_line, start
from tests.support.other_user import tunnels
from tests.support.repository import ROOT
from tests.support.waiting import block_until

PUBLIC = "public status, own quotas"
DATA = "data"
OPERATIONS = "backups, exports, members, quotas, ending sessions"
RIGHTS = "users and rights"
HEALTH = "health, runbooks, metrics without paths"
CONSOLE = "paths in metrics, console"
ETCD_HEALTH = "health, members"
ETCD_KEYS = "keys, leases, locks"

SECRET = "s3cret"

ADMIN_COMMANDS = {
    AdminCommand.QUOTAS: PUBLIC,
    **dict.fromkeys((AdminCommand.QUOTA, AdminCommand.END_SESSION), OPERATIONS),
    **dict.fromkeys((AdminCommand.GRANT, AdminCommand.REVOKE, AdminCommand.REVOKE_CERTIFICATE), RIGHTS),
    **dict.fromkeys((AdminCommand.MODE, AdminCommand.SHOW, AdminCommand.LOG, AdminCommand.OPEN_ETCD), RIGHTS),
}
LEADERS_COMMANDS = {AdminCommand.MEMBERS: "member", AdminCommand.BACKUP: "backup"}
"""The admin commands that no client can send, and the subcommands that make a leader log them."""

SUBCOMMANDS = {
    "status": (PUBLIC, "", "a leads term"),
    "get": (DATA, "map key", SECRET),
    "put": (DATA, "map new 1", ""),
    "remove": (DATA, "map old", ""),
    "delete": (DATA, "map old", ""),
    "watch": (DATA, "map", ""),
    "resources": (DATA, "", "mail"),
    "queue": (DATA, "mail", ""),
    "jobs": (DATA, "", "every 60.0 s"),
    "locks": (DATA, "", "held"),
    "lock": (DATA, "free -- true", ""),
    "import": (DATA, "{folder}/export", ""),
    "export": (OPERATIONS, "", SECRET),
    "release": (OPERATIONS, "held-{number}", "is ended"),
    "member": (OPERATIONS, "promote a", ""),
    "backup": (OPERATIONS, "{folder}/{number}.backup", ""),
    "quota": (OPERATIONS, "set --user nobody --sessions 9", ""),
    "grant": (RIGHTS, "nobody read --prepare", ""),
    "revoke": (RIGHTS, "nobody backup", "was not granted"),
    "access": (RIGHTS, "show", ""),
    "user": (RIGHTS, "revoke nobody 1", ""),
}
"""Each subcommand's row, its arguments, and what it prints if it gets in. Without a text, it must exit with 0."""

OTHER_SUBCOMMANDS = {
    **dict.fromkeys(("certificates", "restore", "inspect", "replay", "repair", "completion"), "uses only files"),
    **dict.fromkeys(
        ("server", "demo", "bench", "bench-client", "simulate", "chaos"), "runs or drives servers of its own"
    ),
    "console": "is a client with a port of its own; tests/cli/test_console.py",
}

CONSOLE_PAGES = (
    *("resource.json", "", "style.css", "script.js", "runbooks.js", "runbooks.md", "icon.svg", "act", "actions.json"),
    *("cluster.json", "waits.json", "jobs.json", "resources.json", "sessions.json", "session.json"),
)
HTTP_PAGES = {
    **dict.fromkeys(("/readyz", "/livez", "/metrics", runbooks.URL_PREFIX), HEALTH),
    **{f"/{each}": CONSOLE for each in CONSOLE_PAGES},
}

KEY = ("key", 1, "vote/1")
LEASE = ("ID", 1, 7)
ETCD_CALLS = {
    "kv/range": [KEY],
    "kv/put": [("key", 1, "other")],
    "kv/deleterange": [("key", 1, "other")],
    "kv/txn": [],
    "kv/compaction": [("revision", 1, 1)],
    "watch": [("create_request", 1, [KEY])],
    "lease/grant": [("TTL", 1, 600)],
    "lease/revoke": [LEASE],
    "lease/keepalive": [LEASE],
    "lease/timetolive": [LEASE],
    "lease/leases": [],
    "lock/lock": [("name", 1, "lock {number}")],
    "lock/unlock": [("key", 1, "other")],
    "election/campaign": [("name", 1, "election {number}")],
    "election/proclaim": [("leader", 1, [("name", 1, "none"), ("key", 2, "none/1"), ("rev", 3, 1)])],
    "election/resign": [("leader", 1, [("name", 1, "none"), ("key", 2, "none/1"), ("rev", 3, 1)])],
    "election/leader": [("name", 1, "vote")],
    "election/observe": [("name", 1, "vote")],
}
"""The calls that touch keys, each with a valid request as (name, number, value) of its fields."""

ETCD_OTHER_CALLS = (
    *("cluster/member/list", "/health", "/version", HEALTH_CHECK_METHOD, "auth/status"),
    *(f"maintenance/{each}" for each in ("status", "alarm", "defragment")),
)
ETCD_UNSUPPORTED = re.compile(
    r"auth/(authenticate|enable|disable|user/.*|role/.*)|cluster/member/(add|remove|update|promote)"
    r"|maintenance/(hash|snapshot|transfer-leadership|downgrade)"
)
ENDLESS = ("watch", "election/observe")
"""Streams that stay open. They are read only as JSON, where the first line arrives by itself."""


def compared_paths(module) -> set[str]:
    """Return the texts that a module compares with a request's path, and the keys of its tables of absolute paths."""
    found = set()
    for node in ast.walk(ast.parse(inspect.getsource(module))):
        if isinstance(node, ast.Compare) and "path" in ast.unparse(node.left):
            found |= {each.value for side in node.comparators for each in ast.walk(side) if _is_text(each)}
        elif isinstance(node, ast.Dict):
            found |= {each.value for each in node.keys if _is_text(each) and each.value.startswith("/")}
    return found


def _is_text(node) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def routes_in_code() -> dict[str, set[str]]:
    pages = {*console.STATIC_FILES, *console.JSON_ENDPOINTS, *compared_paths(console)}
    return {
        "admin commands": set(AdminCommand),
        "subcommands": set(NAMES),
        "pages": {*compared_paths(application), runbooks.URL_PREFIX, *(f"/{each}" for each in pages)},
        "etcd": {*RPC_BY_GRPC_METHOD.values(), HEALTH_CHECK_METHOD, *compared_paths(gateway)},
    }


def routes_with_rows() -> dict[str, set[str]]:
    return {
        "admin commands": {*ADMIN_COMMANDS, *LEADERS_COMMANDS},
        "subcommands": {*SUBCOMMANDS, *OTHER_SUBCOMMANDS},
        "pages": set(HTTP_PAGES),
        "etcd": {*ETCD_CALLS, *ETCD_OTHER_CALLS, *filter(ETCD_UNSUPPORTED.fullmatch, RPC_BY_GRPC_METHOD.values())},
    }


def documented_table() -> dict[str, dict[tuple[str, str], str]]:
    """Return the cells of the table on the page on security: by setting, and then by port and request."""
    section = (ROOT / "docs/topics/security.md").read_text("utf-8").partition("## Who gets in")[2].partition("\n## ")[0]
    lines = [line.replace("`", "") for line in section.splitlines() if line.startswith("| ")]
    head, *rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]
    return {head[at]: {(row[0], row[1]): row[at] for row in rows if row[at]} for at in range(2, len(head))}


class Caller(NamedTuple):
    """Who calls. Holders of certificates run as the other user, so that only the certificate can admit them."""

    is_own_user: bool = False
    certificate: str = ""
    is_forwarded: bool = False


CALLERS = {
    "own user": Caller(is_own_user=True),
    "other user": Caller(),
    "other host": Caller(is_own_user=True, is_forwarded=True),
    "guest": Caller(certificate="guest"),
    "app": Caller(certificate="app"),
    "admin": Caller(certificate="admin"),
}
CALLERS_BY_PHRASE = {
    "nobody": set(),
    "own user": {"own user"},
    "this host": {*CALLERS} - {"other host"},
    "everyone": {*CALLERS},
    "certificates": {"guest", "app", "admin"},
    "grants": {"app", "admin"},
    "admin": {"admin"},
}


class Server:
    """One `copycat server` with some data, and the ways to call it. Each way returns whether the caller got in."""

    def __init__(self, folder: Path, flags: list[str], *, etcd_tls: bool) -> None:
        self._folder = folder
        self._numbers = count()
        self._certificates = Certificates(folder)
        for name in ("guest", "app", "admin"):
            self._certificates.user(name)
        file = str(self._certificates.member("a", host="127.0.0.1"))
        self.has_tls = "--tls" in flags
        self._is_shared = "--shared" in flags
        self._etcd = "--etcd-tls" if etcd_tls else "--etcd"
        self._ports = dict(zip(("member", "--http", "--metrics", self._etcd), free_ports(4), strict=True))
        at = {name: f"127.0.0.1:{port}" for name, port in self._ports.items()}
        self._flags = [*(each for each in flags if each != "--tls"), "--http", at["--http"], "--http-actions"]
        if self._is_shared:
            self._flags += ["--data", str(folder / "data")]
        else:
            self._flags += ["--id", "a", "--members", f"a={at['member']}", "--memory", "--etcd", at[self._etcd]]
        self._flags += ["--tls", file, "--metrics", at["--metrics"]] * self.has_tls + ["--etcd-tls", file] * etcd_tls

    @contextmanager
    def running(self) -> Iterator[None]:
        with ExitStack() as ends:
            process = start("server", *self._flags, "--log-level", "error")
            ends.callback(finish, process)
            assert first_line(process), process.stderr.read()
            self._entrances = ends.enter_context(tunnels(*self._ports.values()))
            if self._is_shared:
                self.owner = ends.enter_context(blocking.open(self._folder / "data", shared=True))
            else:
                self.owner = ends.enter_context(self._connect())
            self._fill()
            yield

    def _connect(self):
        tls = self._folder / "admin.pem" if self.has_tls else None
        return blocking.open(f"copycat://127.0.0.1:{self._ports['member']}", tls=tls)

    def _fill(self) -> None:
        self.owner.create("map", blocking.DistributedMap).put("key", SECRET)
        self.owner.create("mail", blocking.DistributedQueue).put(SECRET)
        self.owner.create("held", blocking.DistributedLock)
        self.owner.create("job", blocking.DistributedLeaderElection)
        record = JobRecord(next_run=datetime(2999, 1, 1, tzinfo=UTC), schedule="every 60.0 s")
        self.owner.create("job/last-run", blocking.DistributedAtomicValue[JobRecord]).set(record)
        if self.has_tls:
            everything = Right.READ | Right.WRITE | Right.CREATE | Right.LOCK | Right.METRICS
            self.owner.access.grant("app", "", everything, prepare=True)
        if not self._is_shared:
            writer = CALLERS["admin" if self._etcd == "--etcd-tls" else "own user"]
            put = partial(self._request, self._etcd, writer, "/v3/kv/put", {"key": text("vote/1")})
            block_until(lambda: put()[0] == 200)

    def callers_at(self, port: str) -> dict[str, Caller]:
        """Return the callers that this port can tell apart."""
        has_tls = {"member": self.has_tls, "--metrics": True, "--etcd-tls": True}.get(port, False)
        return {
            name: each
            for name, each in CALLERS.items()
            if (has_tls or not each.certificate) and (port == "--http" or not each.is_forwarded)
        }

    def ways(self) -> Iterator[tuple[str, str, str, partial[bool]]]:
        """Yield the port, the row and the name of each route, and a function that tries it as a given caller."""
        for page, row in HTTP_PAGES.items():
            yield "--http", row, page, partial(self._get_page, page)
        yield "--http", CONSOLE, "paths", partial(self._get_paths, "--http")
        if self._is_shared:
            return
        if self.has_tls:
            yield "--metrics", "metrics", "paths", partial(self._get_paths, "--metrics")
            yield "--metrics", "runbooks", "runbook", self._get_runbook
        for command, row in ADMIN_COMMANDS.items():
            yield "member", row, command, partial(self._administer, command)
        for name, (row, words, evidence) in SUBCOMMANDS.items():
            yield "member", row, f"copycat {name}", partial(self._run, name, words, evidence)
        for name in (*ETCD_CALLS, *ETCD_OTHER_CALLS):
            row = ETCD_KEYS if name in ETCD_CALLS else ETCD_HEALTH
            if name != HEALTH_CHECK_METHOD:
                yield self._etcd, row, f"JSON {name}", partial(self._call_json, name)
            if name not in ENDLESS and not name.startswith("/"):
                yield self._etcd, row, f"gRPC {name}", partial(self._call_grpc, name)

    def _port_for(self, port: str, caller: Caller) -> int:
        return self._ports[port] if caller.is_own_user else self._entrances[self._ports[port]]

    def _file_of(self, caller: Caller) -> Path | None:
        return self._folder / f"{caller.certificate}.pem" if caller.certificate else None

    def _context_for(self, port: str, caller: Caller) -> ssl.SSLContext | None:
        return self._certificates.context(self._file_of(caller)) if port in ("--metrics", "--etcd-tls") else None

    def _request(self, port: str, caller: Caller, path: str, body: object = None) -> tuple[int, str]:
        """Return the status and the text of the response, or the first line of a stream. TLS refuses with 403."""
        address = f"127.0.0.1:{self._port_for(port, caller)}"
        tls = self._context_for(port, caller)
        headers = {"x-forwarded-for": "192.0.2.1"} if caller.is_forwarded else {}
        if port == "--http":
            headers |= {"origin": f"http://{address}", "content-type": "application/json"}
        with closing(HTTPConnection(address) if tls is None else HTTPSConnection(address, context=tls)) as link:
            try:
                link.request(*(("GET", path, None) if body is None else ("POST", path, json.dumps(body))), headers)
                response = link.getresponse()
            except ssl.SSLError, ConnectionError:
                assert (port, caller.certificate) == ("--etcd-tls", "")
                return 403, ""
            with response:
                return response.status, (response.readline() if response.chunked else response.read()).decode()

    def _get_page(self, page: str, caller: Caller) -> bool:
        path = f"{page}no_leader" if page == runbooks.URL_PREFIX else f"{page}?path=map&id=1"
        body = {"action": "end session", "of": 1 << 40} if page == "/act" else None
        status, said = self._request("--http", caller, path, body)
        assert (SECRET in said) == (status == 200 and page == "/resource.json"), said
        return status != 403

    def _get_paths(self, port: str, caller: Caller) -> bool:
        return 'path="mail"' in self._request(port, caller, "/metrics")[1]

    def _get_runbook(self, caller: Caller) -> bool:
        return self._request("--metrics", caller, f"{runbooks.URL_PREFIX}no_leader")[0] == 200

    def _call_json(self, name: str, caller: Caller) -> bool:
        message = _as_json(ETCD_CALLS.get(name, []), next(self._numbers))
        status, said = self._request(self._etcd, caller, *((name,) if name[0] == "/" else (f"/v3/{name}", message)))
        assert status != 503, said
        return status != 403 and '"http_code":403' not in said

    def _call_grpc(self, name: str, caller: Caller) -> bool:
        message = _as_protobuf(ETCD_CALLS.get(name, []), next(self._numbers))
        tls = self._context_for(self._etcd, caller)
        if tls is not None and not caller.certificate:  # the handshake fails before any protocol is spoken
            return self._call_json("/version", caller)
        status, said = call(self._port_for(self._etcd, caller), grpc_method_for_rpc(name) or name, message, tls)
        assert status not in (12, 14), said  # UNIMPLEMENTED, UNAVAILABLE
        return status != 7  # PERMISSION_DENIED

    def _administer(self, command: AdminCommand, caller: Caller) -> bool:
        """Send the command without arguments, which are checked only once the caller is admitted."""

        async def send() -> None:
            transport = TcpTransport(tls=self._file_of(caller))
            try:
                address = Address("127.0.0.1", self._port_for("member", caller))
                await administer(transport, [address], AccessRequest(command), 100)
            finally:
                await transport.close()

        try:
            asyncio.run(send())
        except AuthenticationError, PermissionDeniedError:
            return False
        except ConfigurationError:
            return True
        return True

    def _run(self, name: str, words: str, evidence: str, caller: Caller) -> bool:
        number = next(self._numbers)
        address = f"127.0.0.1:{self._port_for('member', caller)}"
        given = words.format(folder=self._folder, number=number).split()
        line = [name, "--members", address, "--tls", str(self._file_of(caller) or ""), *given]
        if name == "watch":
            return self._watch(line)
        if name == "release":
            with self._connect() as holder:
                holder.create(f"held-{number}", blocking.DistributedLock).lock()
                return evidence in copycat(*line).stdout
        if words == "map old":
            self.owner.get("map", blocking.DistributedMap).put("old", 1)
        if name == "import":
            lines = [
                {"copycat": "export", "format": 1},
                {"resource": f"imported/{number}", "type": "copycat.map"},
                {"end": "export", "resources": 1, "entries": 0},
            ]
            (self._folder / "export").write_text("".join(f"{json.dumps(each)}\n" for each in lines))
        done = copycat(*line)
        return evidence in done.stdout + done.stderr if evidence else done.returncode == 0

    def _watch(self, line: list[str]) -> bool:
        entries = self.owner.get("map", blocking.DistributedMap)
        process = start(*line)
        try:
            while not select.select([process.stdout], [], [], 0.02)[0]:  # until it prints a change, or exits
                entries.put("new", next(self._numbers))
            return bool(process.stdout.readline())
        finally:
            finish(process)


def _as_json(fields, number: int) -> dict:
    def convert(value):
        if isinstance(value, str):
            return text(value.format(number=number))
        return value if isinstance(value, int) else _as_json(value, number)

    return {name: convert(value) for name, _, value in fields}


def _as_protobuf(fields, number: int) -> bytes:
    """Encode numbers below 16,384, and texts and messages of fewer than 128 bytes."""
    message = b""
    for _, tag, value in fields:
        if isinstance(value, int):
            message += bytes([tag << 3, value & 127 | 128, value >> 7])
        else:
            body = value.format(number=number).encode() if isinstance(value, str) else _as_protobuf(value, number)
            message += bytes([tag << 3 | 2, len(body)]) + body
    return message
