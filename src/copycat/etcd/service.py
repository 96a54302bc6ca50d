"""The service for clients of etcd, in whichever form they ask: who may call, and the calls while they are open.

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
from copycat.etcd.calls import CallError, EtcdCalls, Message, Tell
from copycat.etcd.machine import KEPT_MAX
from copycat.etcd.messages import Code
from copycat.etcd.session import RecheckedSession, StoreSession, UndecidedError
from copycat.handle import Copycat
from copycat.io.http import Scope, header, host_of, is_near
from copycat.io.transport.transport import PRINCIPAL, Principal
from copycat.raft.protocol.rights import NO_RIGHT, Right

Check = Callable[[Scope, Right], Awaitable[Copycat | None]]

RIGHTS: Final[dict[str | None, Right]] = {
    **dict.fromkeys(("kv/range", "watch", "lease/timetolive", "lease/leases"), Right.READ),
    **dict.fromkeys(("election/leader", "election/observe"), Right.READ),
    **dict.fromkeys(("kv/txn", "lock/lock", "election/campaign", "election/proclaim"), Right.READ | Right.WRITE),
    **dict.fromkeys(
        ("kv/put", "kv/deleterange", "kv/compaction", "lease/grant", "lease/revoke", "lease/keepalive"), Right.WRITE
    ),
    **dict.fromkeys(("lock/unlock", "election/resign"), Right.WRITE),
}
"""What calls need, by their names. Others tell nothing of the keys."""

STREAMS: Final = ("watch", "lease/keepalive", "election/observe")
"""Calls that keep reading or writing for as long as the caller stays."""

PROMPT_SECONDS: Final = 0.1
"""A request is admitted by its headers. It is checked again if its body arrives later than this."""

CHECK_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.1
"""The pause before the rights of a caller are checked again, while events wait for that."""


class EtcdService:
    """Use: `calls = await service.admit(scope, "kv/put")`. The arguments are those of `Etcd`."""

    def __init__(
        self,
        cc: Copycat,
        *,
        urls: Sequence[str],
        insecure: bool,
        check: Check | None,
        random: random_module.Random,
        history: int | None,
    ) -> None:
        if history is not None and (history.__class__ is not int or not 0 <= history <= KEPT_MAX):
            raise ConfigurationError(f"history is a number of revisions from 0 to {KEPT_MAX:,}, not {history!r}")
        self._urls = tuple(urls)
        self._insecure = insecure
        self._check = check
        self._hosts = {urlsplit(url).hostname for url in urls}
        self._random = random
        self._history = history
        self._cc = cc
        self._calls: EtcdCalls | None = None  # while this is open
        self._checked: dict[Principal | None, int] = {}  # at which revision each could read last

    async def open(self) -> None:
        """Begin the sessions, and announce the URLs. Idempotent while it is open, and it may be opened again.

        Raises as `Copycat.open` and `Copycat.create` do; nothing stays open then.
        """
        if self._calls is None:
            calls = EtcdCalls(self._cc, self._random, kept=self._history)
            try:
                await calls.open(self._urls)
            except BaseException:
                await calls.close()
                raise
            self._calls = calls

    async def close(self) -> None:
        """End the sessions. Idempotent."""
        calls, self._calls = self._calls, None
        if calls is not None:
            await calls.close()

    async def admit(self, scope: Scope, call: str | None, *, names_host: bool = True) -> EtcdCalls:
        """Return the calls for this caller.

        Raises CallError, and whatever `check` raises, for who must not use this; CallError while it is not open.

        Args:
            scope: ASGI's, of its request.
            call: as in RIGHTS.
            names_host: the name by which it knows this server has to be known here, too.
        """
        self._check_caller(scope, names_host)
        needed = RIGHTS.get(call, NO_RIGHT)
        calls = await self._calls_for(scope, needed)
        is_stream = call in STREAMS
        # The cluster judges each operation in a caller's own session, but nothing that the gateway does for a caller.
        may_be_revoked = bool(needed) and calls is self._calls and scope.get(PRINCIPAL) is not None
        if self._check is None or not (is_stream or may_be_revoked):
            return calls
        loop = asyncio.get_running_loop()
        valid_until = loop.time() + PROMPT_SECONDS

        async def find_session() -> StoreSession:
            nonlocal calls, valid_until
            if is_stream or loop.time() > valid_until:
                calls = await self._calls_for(scope, needed)
            valid_until = inf  # any other call is finished in the session in which it began
            return calls._session

        rechecked = copy(calls)
        rechecked._session = RecheckedSession(find_session)  # type: ignore[assignment]  # they use only its `call`
        rechecked._list()
        return rechecked

    async def _calls_for(self, scope: Scope, needed: Right) -> EtcdCalls:
        cc = None if self._check is None else await self._check(scope, needed)
        if self._calls is None:
            raise CallError(Code.UNAVAILABLE, "etcdserver: no leader")
        return self._calls if cc is None else self._calls.of_caller(cc)

    def _check_caller(self, scope: Scope, names_host: bool) -> None:
        """Raise CallError for who must not use this.

        Any page in a browser can send requests to programs on the same host. Then it says its `Origin`; or its name
        was made to lead here, and is the `Host`.
        """
        if header(scope, "origin") is not None:
            raise CallError(Code.PERMISSION_DENIED, "web pages may not use this: the request has an Origin")
        host = host_of(scope) if names_host else None
        if not (host in (None, "localhost", *self._hosts) or _is_numeric(host)):
            raise CallError(
                Code.PERMISSION_DENIED,
                f"this is not {host}: use an IP address, or have this name in --etcd-url or in Etcd(cc, urls=...)",
            )
        if scope.get("scheme", "http") == "http" and not self._insecure and not is_near(scope):
            raise CallError(Code.PERMISSION_DENIED, "callers from other hosts need TLS, or Etcd(cc, insecure=True)")

    def telling(self, scope: Scope, call: str, tell: Tell) -> Tell:
        """Return what tells a caller of changes, of none that came after its right was taken away."""

        async def tell_if_allowed(answer: Message) -> None:
            if answer.get("events"):
                await self._check_at(answer["header"]["revision"], scope, call)
            await tell(answer)

        return tell if self._check is None else tell_if_allowed

    async def _check_at(self, revision: int, scope: Scope, call: str) -> None:
        """Raise what refuses a request, asked once for each caller and revision. Wait while that is not known."""
        caller = scope.get(PRINCIPAL)
        while self._checked.get(caller) != revision:
            try:
                await (await self._calls_for(scope, RIGHTS[call])).check()
            except UndecidedError:
                await asyncio.sleep(RETRY_SECONDS)
            else:
                self._checked[caller] = revision

    async def keep_checking(self, scope: Scope, call: str) -> None:
        """Raise, as soon as it is seen, what refuses a request that lasts."""
        while self._check is not None:
            await asyncio.sleep(CHECK_SECONDS)
            with suppress(UndecidedError):  # a request outlasts an outage, during which it reads and writes nothing
                await (await self._calls_for(scope, RIGHTS[call])).check()


@lru_cache(maxsize=1024)
def _is_numeric(host: str | None) -> bool:
    """Whether this is an IP address, which no name server can lead elsewhere."""
    try:
        return bool(ip_address(host or ""))
    except ValueError:
        return False


METHODS: Final = {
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
"""The calls of etcd by their two names: gRPC's, and what follows /v3/ in the path of the same call as JSON."""

_NAMES: Final = {call: method for method, call in METHODS.items()}

INSTEAD: Final = {
    "auth": "callers are known by their certificates, not by passwords: use copycat grant and copycat revoke",
    "cluster": "use copycat member",
    "maintenance/transfer-leadership": "use copycat member",
    "maintenance/hash": "members compare their states by themselves, and copycat status shows it",
    "maintenance/snapshot": "use copycat backup",
}
"""What there is instead of calls that are not answered, by how their names begin."""


def unknown(method: str) -> str:
    """Refuse a method of gRPC that is not answered, in etcd's words and some that help."""
    service, _, name = method.rpartition("/")
    refusal = f"unknown method {name} for service {service}"
    call = METHODS.get(method, "")
    return next((f"{refusal}: {help_}" for start, help_ in INSTEAD.items() if call.startswith(start)), refusal)


def method_of(call: str) -> str | None:
    """gRPC's name of a call; None for what is none."""
    return _NAMES.get(call)
