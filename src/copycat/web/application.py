"""The application that `copycat server --http` serves: health, metrics, runbooks and, at all other paths, the
console. And that of `--metrics`, for other hosts: metrics for those who have the right, and runbooks."""

from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from copycat.errors import NOT_ALLOWED, AuthenticationError, ClosedError
from copycat.handle import HEALTH_SECONDS
from copycat.io.http import Application, HttpError, Receive, Scope, Send, answer, header, is_local, refuse
from copycat.io.transport.transport import PRINCIPAL, Principal
from copycat.raft.server.incoming import caller_of
from copycat.raft.server.server import RaftServer
from copycat.shared.copycat import SharedCopycat
from copycat.util.loop_thread import run_on
from copycat.web import runbooks
from copycat.web.metrics import ANSWER_SECONDS, TEXT_FORMAT, Durations, Meter, Metric, as_text

T = TypeVar("T")

FRESH: Final = (("cache-control", "no-store"),)
ELSEWHERE: Final = "another process of this host runs the member"


class MemberApplication:
    """Answers for a server, or for a directory that is shared; it may be opened later.

    Args:
        others: answers at all other paths; None: there is nothing.
    """

    def __init__(self, subject: RaftServer | SharedCopycat, others: Application | None = None) -> None:
        self._watched = _watched(subject)
        self._health = {"/livez": self._watched.live, "/readyz": self._watched.ready}
        self._others = others

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            return
        path: str = scope["path"]
        try:
            if path.startswith(runbooks.PLACE):
                await _answer_runbook(scope, send, self._watched.addresses)
            elif path == "/metrics":
                _require_reading(scope)
                await answer(send, await self._watched.metrics(is_local(scope)), kind=TEXT_FORMAT, headers=FRESH)
            elif path in self._health:
                _require_reading(scope)
                await answer(send, f"{await self._health[path]()}\n", headers=FRESH)
            elif self._others is None:
                raise HttpError(404, "there is nothing here; there are /livez, /readyz, /metrics")
            else:
                await self._others(scope, receive, send)
        except HttpError as error:
            await refuse(send, error)


class MetricsApplication:
    """Answers the same subject's metrics behind TLS, to a caller whose certificate has the right.

    Alerts link to the port that they came from. So it has the runbooks, too, for a browser without a certificate.
    """

    def __init__(self, subject: RaftServer | SharedCopycat) -> None:
        self._watched = _watched(subject)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            return
        try:
            if scope["path"].startswith(runbooks.PLACE):
                await _answer_runbook(scope, send, "")
                return
            if scope["path"] != "/metrics":
                raise HttpError(404, "there is nothing here; there is /metrics")
            _require_reading(scope)
            if (principal := scope.get(PRINCIPAL)) is None:
                raise HttpError(403, f"{NOT_ALLOWED}show a certificate of this cluster: `copycat certificates --users`")
            await self._watched.require_right(principal)
            await answer(send, await self._watched.metrics(is_trusted=True), kind=TEXT_FORMAT, headers=FRESH)
        except HttpError as error:
            await refuse(send, error)


def _require_reading(scope: Scope) -> None:
    if scope["method"] not in ("GET", "HEAD"):
        raise HttpError(405, "this can only be read")


async def _answer_runbook(scope: Scope, send: Send, addresses: str) -> None:
    """Answer with a page for a browser, and with text for others.

    Args:
        addresses: as for `runbooks.as_page`.
    """
    _require_reading(scope)
    name = scope["path"].removeprefix(runbooks.PLACE)
    if "text/html" in (header(scope, "accept") or ""):
        guards = (*FRESH, ("content-security-policy", runbooks.POLICY))
        await answer(send, runbooks.as_page(name, addresses), kind="text/html; charset=utf-8", headers=guards)
    else:
        await answer(send, f"{runbooks.as_text(name)}\n", headers=FRESH)


class HaltedApplication:
    """Answers health checks for a member that does not run.

    Args:
        why: it was removed, or has halted.
    """

    def __init__(self, why: str) -> None:
        self._why = why

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            return
        if scope["path"] == "/livez":
            await answer(send, "live: a restart would not help\n", headers=FRESH)
        else:
            await refuse(send, HttpError(503, f"not ready: {self._why}"))


def _watched(subject: RaftServer | SharedCopycat) -> "WatchedServer | WatchedDirectory":
    return WatchedServer(subject) if isinstance(subject, RaftServer) else WatchedDirectory(subject)


class WatchedServer:
    """A server, which may be opened later. What it is asked raises HttpError for a no, which says why.

    Whether it lives is told at once, from any thread: also while the member reads a large directory, or misses others,
    whom no restart would bring back. The rest is asked on the loop that it belongs to.
    """

    def __init__(self, server: RaftServer) -> None:
        self.server = server
        self._meter = Meter(server)

    @property
    def addresses(self) -> str:
        """The addresses of the members, as commands take them. Any thread may ask."""
        return ",".join(each.address for each in self.server.identity.members)

    async def live(self) -> str:
        """Whether the process had better be left alone, also while it starts, or misses others."""
        health = self.server.health
        if (why_not := health.why_not_live()) is not None:
            raise HttpError(503, why_not)
        return "live" if health.seen_at is not None else "live: not open"

    async def ready(self) -> str:
        """Whether reads and writes find the cluster here."""
        status = await self._ask(self.server.status)
        if status.why_not_ready is not None:
            raise HttpError(503, f"not ready: {status.why_not_ready}")
        return f"ready: {status.leader} leads"

    async def metrics(self, is_trusted: bool) -> bytes:
        """In the text format of `copycat.web.metrics`. They name paths to a trusted caller, and to any where the
        member's own port would."""
        server = self.server

        def read() -> list[Metric | Durations]:
            is_open = server.certificate is None and not server.judge.is_strict
            return self._meter.read(names_paths=is_trusted or is_open)

        return as_text(await self._ask(read))

    async def require_right(self, principal: Principal) -> None:
        """Refuse whom the member's own port refuses, and who may not read metrics. A member that does not know the
        rules is unavailable."""
        server = self.server

        async def why_not() -> str:
            await server.judge.refresh_rules()
            try:
                server.judge.check_welcome(principal)
            except AuthenticationError as error:
                return str(error)
            driver = server.driver
            if driver is None or not server.judge.knows_rules:
                raise HttpError(503, server.judge.why_undecided)
            why = driver.requests.administration.why_no_metrics(caller_of(principal))
            return why and NOT_ALLOWED + why

        if why := await self._run(why_not):
            raise HttpError(403, why)

    async def _ask(self, question: Callable[[], T]) -> T:
        """The answer of the server's loop. Raises HttpError when there is none in time."""

        async def ask() -> T:
            return question()

        return await self._run(ask)

    async def _run(self, ask: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """The result of a coroutine function on the server's loop. Raises as `_ask` does."""
        own = self.server.member.id
        loop = self.server.loop
        try:
            if loop is not None:
                return await run_on(loop, ask(), seconds=ANSWER_SECONDS)
        except TimeoutError:
            raise HttpError(503, f"not ready: {own} is busy, or starts") from None
        except ClosedError:
            pass
        raise HttpError(503, f"not ready: {own} starts, or has closed")


class WatchedDirectory:
    """A directory that is shared, which answers the same. Its member runs in this process, or in another one, which may
    change."""

    def __init__(self, cc: SharedCopycat) -> None:
        self._cc = cc
        self._held: WatchedServer | None = None

    @property
    def _member(self) -> WatchedServer | None:
        """Return the member, while it runs here."""
        server = self._cc.server
        if server is None:
            return None
        if self._held is None or self._held.server is not server:
            self._held = WatchedServer(server)
        return self._held

    addresses = ""  # commands take the directory

    async def live(self) -> str:
        return f"live: {ELSEWHERE}" if (member := self._member) is None else await member.live()

    async def ready(self) -> str:
        loop = self._cc.loop
        if loop is None:
            raise HttpError(503, "not ready: it starts, or has closed")
        health = await run_on(loop, self._cc.health(), seconds=2 * HEALTH_SECONDS)
        if not health.ready:
            raise HttpError(503, f"not ready: {health.why_not}")
        return "ready"

    async def metrics(self, is_trusted: bool) -> bytes:
        member = self._member
        return f"# {ELSEWHERE}\n".encode() if member is None else await member.metrics(is_trusted)

    async def require_right(self, principal: Principal) -> None:
        if (member := self._member) is None:  # which may be here by the time that metrics are read
            raise HttpError(503, ELSEWHERE)
        await member.require_right(principal)
