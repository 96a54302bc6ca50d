"""The part of the etcd gateway that gRPC and JSON share: access control, the handlers' lifecycle, and RPC names.

Source: etcd 3.4 and 3.5, `rpc.proto` with its HTTP annotations, `v3lock.proto`, `v3election.proto`.
"""

import asyncio
import random as random_module
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import copy
from functools import lru_cache
from ipaddress import ip_address
from math import inf
from typing import Final
from urllib.parse import urlsplit

from copycat.errors import ConfigurationError
from copycat.etcd.calls import CallError, EtcdRpcHandlers, SendResponse
from copycat.etcd.machine import HISTORY_REVISIONS_MAX
from copycat.etcd.messages import GrpcStatusCode, Message
from copycat.etcd.session import PermissionCheckingSession, StoreSession, UndecidedError
from copycat.handle import Copycat
from copycat.io.http import Scope, get_header, is_forwarded, is_loopback_client, request_host
from copycat.io.transport.local_users import USER_CHECK_SCOPE_KEY, LocalUserCheck
from copycat.io.transport.transport import CERTIFICATE_SCOPE_KEY, PRINCIPAL_SCOPE_KEY, Principal
from copycat.raft.protocol.rights import NO_RIGHT, Right
from copycat.util.function_checks import check_hook
from copycat.util.tasks import ask_hook

PermissionCheck = Callable[[Scope, Right], Awaitable[Copycat | None] | Copycat | None]

REQUIRED_RIGHTS: Final[dict[str | None, Right]] = {
    **dict.fromkeys(("kv/range", "watch", "lease/timetolive", "lease/leases"), Right.READ),
    **dict.fromkeys(("election/leader", "election/observe"), Right.READ),
    **dict.fromkeys(("kv/txn", "lock/lock", "election/campaign", "election/proclaim"), Right.READ | Right.WRITE),
    **dict.fromkeys(
        ("kv/put", "kv/deleterange", "kv/compaction", "lease/grant", "lease/revoke", "lease/keepalive"), Right.WRITE
    ),
    **dict.fromkeys(("lock/unlock", "election/resign"), Right.WRITE),
}
"""The rights that each RPC requires. RPCs that are not listed reveal nothing about the keys, and need no right."""

STREAMING_RPCS: Final = ("watch", "lease/keepalive", "election/observe")
"""The streaming RPCs, which keep reading or writing for as long as the caller stays connected."""

ADMISSION_VALID_SECONDS: Final = 0.1
"""How long the permission check that is made when a request's headers arrive stays valid.

If the request's body arrives later than this, the check is repeated.
"""

RECHECK_INTERVAL_SECONDS: Final = 5.0
RECHECK_RETRY_SECONDS: Final = 0.1
"""The delay before an undecided permission check is repeated, while watch events wait for its result."""


class EtcdService:
    """Checks the permissions of etcd clients, and provides the RPC handlers that run their requests.

    Use it as `calls = await service.admit(scope, "kv/put")`. The arguments are the same as for `Etcd`.
    """

    def __init__(
        self,
        cc: Copycat,
        *,
        urls: Sequence[str],
        insecure: bool,
        check: PermissionCheck | None,
        random: random_module.Random,
        history: int | None,
    ) -> None:
        if history is not None and (history.__class__ is not int or not 0 <= history <= HISTORY_REVISIONS_MAX):
            raise ConfigurationError(
                f"history must be a number of revisions from 0 to {HISTORY_REVISIONS_MAX:,}, not {history!r}"
            )
        check_hook(check, "etcd's check=", ("scope", "rights"))
        self._urls = tuple(urls)
        self._insecure = insecure
        self._users = LocalUserCheck()  # only for an ASGI server of the user's
        self._permission_check = check
        self._allowed_hosts = {urlsplit(url).hostname for url in urls}
        self._random = random
        self._history_revisions = history
        self._copycat = cc
        self._rpc_handlers: EtcdRpcHandlers | None = None  # None while the service is closed
        # The last revision at which each caller was confirmed to have the right to read.
        self._checked_revision_by_caller: dict[Principal | None, int] = {}

    async def open(self) -> None:
        """Open the sessions, and announce the client URLs. Do nothing if the service is already open.

        A closed service may be opened again. Errors from `Copycat.open` and `Copycat.create` propagate, and leave the
        service closed.
        """
        if self._rpc_handlers is None:
            calls = EtcdRpcHandlers(self._copycat, self._random, history=self._history_revisions)
            try:
                await calls.open(self._urls)
            except BaseException:
                await calls.close()
                raise
            self._rpc_handlers = calls

    async def close(self) -> None:
        """Close the sessions. It is safe to call this twice."""
        self._users.close()
        calls, self._rpc_handlers = self._rpc_handlers, None
        if calls is not None:
            await calls.close()

    async def authorize_rpc(self, scope: Scope, call: str | None, *, check_host: bool = True) -> EtcdRpcHandlers:
        """Check that a caller may make an RPC, and return the handlers that run on its behalf.

        Errors from the `check` callback propagate.

        Args:
            scope: The ASGI scope of the request.
            call: The name of the RPC, as in REQUIRED_RIGHTS.
            check_host: Whether the request's Host header must be an IP address or a known name of this server.

        Raises:
            CallError: If the caller is refused, or the service is not open.
        """
        self._reject_browser_or_insecure_caller(scope, check_host)
        needed = REQUIRED_RIGHTS.get(call, NO_RIGHT)
        calls = await self._get_handlers_for_caller(scope, needed)
        is_stream = call in STREAMING_RPCS
        # The cluster authorizes each operation in a caller's own session, but not the operations that the gateway makes
        # in its own session on a caller's behalf.
        has_certificate = bool(scope.get(PRINCIPAL_SCOPE_KEY) or scope.get(CERTIFICATE_SCOPE_KEY))
        may_be_revoked = bool(needed) and calls is self._rpc_handlers and has_certificate
        if self._permission_check is None or not (is_stream or may_be_revoked):
            return calls
        loop = asyncio.get_running_loop()
        valid_until = loop.time() + ADMISSION_VALID_SECONDS

        async def find_session() -> StoreSession:
            nonlocal calls, valid_until
            if is_stream or loop.time() > valid_until:
                calls = await self._get_handlers_for_caller(scope, needed)
            valid_until = inf  # a unary call finishes in the session in which it started
            return calls._session

        rechecked = copy(calls)
        rechecked._session = PermissionCheckingSession(find_session)  # type: ignore[assignment]  # the handlers use only `call`
        rechecked._build_rpc_tables()
        return rechecked

    async def _get_handlers_for_caller(self, scope: Scope, needed: Right) -> EtcdRpcHandlers:
        cc = None if self._permission_check is None else await ask_hook(self._permission_check, scope, needed)
        if cc is not None and not isinstance(cc, Copycat):
            raise TypeError(f"check= must return None or a Copycat, not {cc!r}: raise an exception to refuse a call")
        if self._rpc_handlers is None:
            raise CallError(GrpcStatusCode.UNAVAILABLE, "etcdserver: no leader")
        if cc is None:
            return self._rpc_handlers
        return self._rpc_handlers.for_caller(cc, scope.get(PRINCIPAL_SCOPE_KEY))

    def _reject_browser_or_insecure_caller(self, scope: Scope, check_host: bool) -> None:
        """Raise CallError for a request from a web page, or from another host or user without TLS.

        Any page in a browser can send requests to programs on the same host. Such a request either has an `Origin`
        header or, with DNS rebinding, has the page's own name in the `Host` header.
        """
        if get_header(scope, "origin") is not None:
            raise CallError(
                GrpcStatusCode.PERMISSION_DENIED,
                "requests from web pages are refused, and this request has an Origin header",
            )
        host = request_host(scope) if check_host else None
        if not (host in (None, "localhost", *self._allowed_hosts) or _is_ip_address(host)):
            raise CallError(
                GrpcStatusCode.PERMISSION_DENIED,
                f"unknown host {host}: use an IP address, or add this name to --etcd-url or Etcd(cc, urls=...)",
            )
        if not self._insecure and (why := self._why_caller_needs_tls(scope)):
            raise CallError(GrpcStatusCode.PERMISSION_DENIED, why)

    def _why_caller_needs_tls(self, scope: Scope) -> str:
        """Return why a caller is refused for lack of TLS, or "" if it has TLS, or is this process's user or root."""
        check_user: Callable[[], str] | None = scope.get(USER_CHECK_SCOPE_KEY)
        is_plaintext = scope.get("scheme", "http") == "http"
        # By default, uvicorn replaces the scheme and the client with headers that every local user can write.
        if check_user is None and (is_forwarded(scope) if is_plaintext else get_header(scope, "x-forwarded-proto")):
            return (
                "a request that a proxy has forwarded needs Etcd(cc, insecure=True), or TLS without X-Forwarded-Proto"
            )
        if not is_plaintext:
            return ""
        if not is_loopback_client(scope):
            return "callers from other hosts need TLS, or Etcd(cc, insecure=True)"
        if check_user is not None:
            return check_user()
        # Another server does not tell when a connection ends, so the kernel is asked for each request.
        local = scope.get("server")
        is_tcp = local is not None and local[1] is not None and scope.get("client") is not None
        return self._users.why_refused(local, scope["client"]) if is_tcp else ""

    def with_permission_check(self, scope: Scope, call: str, send: SendResponse) -> SendResponse:
        """Wrap `send` so that a caller receives no watch event that happened after its right to read was revoked."""

        async def send_if_allowed(answer: Message) -> None:
            if answer.get("events"):
                await self._check_permission_at_revision(answer["header"]["revision"], scope, call)
            await send(answer)

        return send if self._permission_check is None else send_if_allowed

    async def _check_permission_at_revision(self, revision: int, scope: Scope, call: str) -> None:
        """Check the caller's rights once per revision, and raise if they were revoked. Retry while that is unknown."""
        caller = scope.get(PRINCIPAL_SCOPE_KEY)
        while self._checked_revision_by_caller.get(caller) != revision:
            try:
                await (await self._get_handlers_for_caller(scope, REQUIRED_RIGHTS[call])).check_read_permission()
            except UndecidedError:
                await asyncio.sleep(RECHECK_RETRY_SECONDS)
            else:
                self._checked_revision_by_caller[caller] = revision

    async def recheck_permission_forever(self, scope: Scope, call: str) -> None:
        """Periodically check the caller's rights during a long-running request, and raise once they are revoked."""
        while self._permission_check is not None:
            await asyncio.sleep(RECHECK_INTERVAL_SECONDS)
            with suppress(UndecidedError):  # the request survives an outage, in which it cannot read or write
                await (await self._get_handlers_for_caller(scope, REQUIRED_RIGHTS[call])).check_read_permission()


@lru_cache(maxsize=1024)
def _is_ip_address(host: str | None) -> bool:
    """Whether `host` is a literal IP address, which DNS rebinding cannot redirect."""
    try:
        return bool(ip_address(host or ""))
    except ValueError:
        return False


RPC_BY_GRPC_METHOD: Final = {
    "etcdserverpb.KV/Range": "kv/range",
    "etcdserverpb.KV/Put": "kv/put",
    "etcdserverpb.KV/DeleteRange": "kv/deleterange",
    "etcdserverpb.KV/Txn": "kv/txn",
    "etcdserverpb.KV/Compact": "kv/compaction",
    "etcdserverpb.Watch/Watch": "watch",
    "etcdserverpb.Lease/LeaseGrant": "lease/grant",
    "etcdserverpb.Lease/LeaseRevoke": "lease/revoke",
    "etcdserverpb.Lease/LeaseKeepAlive": "lease/keepalive",
    "etcdserverpb.Lease/LeaseTimeToLive": "lease/timetolive",
    "etcdserverpb.Lease/LeaseLeases": "lease/leases",
    "etcdserverpb.Cluster/MemberList": "cluster/member/list",
    "etcdserverpb.Cluster/MemberAdd": "cluster/member/add",
    "etcdserverpb.Cluster/MemberRemove": "cluster/member/remove",
    "etcdserverpb.Cluster/MemberUpdate": "cluster/member/update",
    "etcdserverpb.Cluster/MemberPromote": "cluster/member/promote",
    "etcdserverpb.Maintenance/Status": "maintenance/status",
    "etcdserverpb.Maintenance/Alarm": "maintenance/alarm",
    "etcdserverpb.Maintenance/Defragment": "maintenance/defragment",
    "etcdserverpb.Maintenance/Hash": "maintenance/hash",
    "etcdserverpb.Maintenance/HashKV": "maintenance/hash",
    "etcdserverpb.Maintenance/Snapshot": "maintenance/snapshot",
    "etcdserverpb.Maintenance/MoveLeader": "maintenance/transfer-leadership",
    "etcdserverpb.Maintenance/Downgrade": "maintenance/downgrade",
    "etcdserverpb.Auth/Authenticate": "auth/authenticate",
    "etcdserverpb.Auth/AuthStatus": "auth/status",
    "etcdserverpb.Auth/AuthEnable": "auth/enable",
    "etcdserverpb.Auth/AuthDisable": "auth/disable",
    "etcdserverpb.Auth/UserAdd": "auth/user/add",
    "etcdserverpb.Auth/UserGet": "auth/user/get",
    "etcdserverpb.Auth/UserList": "auth/user/list",
    "etcdserverpb.Auth/UserDelete": "auth/user/delete",
    "etcdserverpb.Auth/UserChangePassword": "auth/user/changepw",
    "etcdserverpb.Auth/UserGrantRole": "auth/user/grant",
    "etcdserverpb.Auth/UserRevokeRole": "auth/user/revoke",
    "etcdserverpb.Auth/RoleAdd": "auth/role/add",
    "etcdserverpb.Auth/RoleGet": "auth/role/get",
    "etcdserverpb.Auth/RoleList": "auth/role/list",
    "etcdserverpb.Auth/RoleDelete": "auth/role/delete",
    "etcdserverpb.Auth/RoleGrantPermission": "auth/role/grant",
    "etcdserverpb.Auth/RoleRevokePermission": "auth/role/revoke",
    "v3lockpb.Lock/Lock": "lock/lock",
    "v3lockpb.Lock/Unlock": "lock/unlock",
    "v3electionpb.Election/Campaign": "election/campaign",
    "v3electionpb.Election/Proclaim": "election/proclaim",
    "v3electionpb.Election/Leader": "election/leader",
    "v3electionpb.Election/Observe": "election/observe",
    "v3electionpb.Election/Resign": "election/resign",
}
"""A map from each gRPC method name to the RPC's name in the JSON API, which is its URL path after /v3/."""

_GRPC_METHOD_BY_RPC: Final = {call: method for method, call in RPC_BY_GRPC_METHOD.items()}

UNSUPPORTED_RPC_HINTS: Final = {
    "auth": "clients are identified by their certificates, not by passwords: use copycat grant and copycat revoke",
    "cluster": "use copycat member",
    "maintenance/transfer-leadership": "use copycat member",
    "maintenance/hash": "members compare their states automatically, and copycat status shows the result",
    "maintenance/snapshot": "use copycat backup",
}
"""The Copycat alternative to suggest for an unsupported RPC, keyed by a prefix of the RPC's name."""


def unknown_method_message(method: str) -> str:
    """Return etcd's error text for an unsupported gRPC method, followed by a hint at Copycat's alternative, if any."""
    service, _, name = method.rpartition("/")
    refusal = f"unknown method {name} for service {service}"
    call = RPC_BY_GRPC_METHOD.get(method, "")
    return next(
        (f"{refusal}: {help_}" for start, help_ in UNSUPPORTED_RPC_HINTS.items() if call.startswith(start)), refusal
    )


def grpc_method_for_rpc(call: str) -> str | None:
    """Return the gRPC method name for an RPC name such as "kv/put", or None if the RPC is unknown."""
    return _GRPC_METHOD_BY_RPC.get(call)
