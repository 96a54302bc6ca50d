"""The ASGI applications that `copycat server` serves.

The --http port serves health checks, metrics, runbooks and, at all other paths, the console. The --metrics port is
meant for other hosts: it serves metrics to authorized callers, and runbooks.
"""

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
    """The ASGI application for --http: serves health checks, metrics and runbooks.

    Args:
        subject: The server or shared directory to report on. It may be opened later.
        fallback: The application that handles all other paths. Without it, they return 404.
    """

    def __init__(self, subject: RaftServer | SharedCopycat, others: Application | None = None) -> None:
        self._watched = _watched(subject)
        self._health = {"/livez": self._watched.live, "/readyz": self._watched.ready}
        self._others = others

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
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
    """The ASGI application for --metrics: serves metrics over TLS to callers who have the metrics right.

    It also serves the runbooks without requiring a certificate, because alerts link to the port that they came from.
    """

    def __init__(self, subject: RaftServer | SharedCopycat) -> None:
        self._watched = _watched(subject)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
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
        raise HttpError(405, "only GET and HEAD are allowed")


async def _answer_runbook(scope: Scope, send: Send, addresses: str) -> None:
    """Send the requested runbook, as HTML to a browser and as plain text to other clients.

    Args:
        addresses: The members' addresses, to show with the runbook's commands. Empty if unknown.
    """
    _require_reading(scope)
    name = scope["path"].removeprefix(runbooks.PLACE)
    if "text/html" in (header(scope, "accept") or ""):
        guards = (*FRESH, ("content-security-policy", runbooks.POLICY))
        await answer(send, runbooks.as_page(name, addresses), kind="text/html; charset=utf-8", headers=guards)
    else:
        await answer(send, f"{runbooks.as_text(name)}\n", headers=FRESH)


class HaltedApplication:
    """The ASGI application that responds to health checks after the member has stopped permanently.

    Args:
        reason: Why the member was removed or has halted.
    """

    def __init__(self, why: str) -> None:
        self._why = why

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond with 200 to /livez, and with 503 and the reason to all other requests."""
        if scope["type"] != "http":
            return
        if scope["path"] == "/livez":
            await answer(send, "live: a restart would not help\n", headers=FRESH)
        else:
            await refuse(send, HttpError(503, f"not ready: {self._why}"))


def _watched(subject: RaftServer | SharedCopycat) -> "WatchedServer | WatchedDirectory":
    return WatchedServer(subject) if isinstance(subject, RaftServer) else WatchedDirectory(subject)


class WatchedServer:
    """Provides the health checks and metrics of a Raft server, which may be opened later.

    A failed check raises an HttpError that gives the reason.

    The liveness check returns immediately on any thread. It passes while the member is loading a large directory or
    cannot reach its peers, because a restart would not help. All other checks run on the server's event loop.
    """

    def __init__(self, server: RaftServer) -> None:
        self.server = server
        self._meter = Meter(server)

    @property
    def addresses(self) -> str:
        """The members' addresses, comma-separated as the command line expects them. Safe to read from any thread."""
        return ",".join(each.address for each in self.server.identity.members)

    async def live(self) -> str:
        """Return the response text for /livez, or raise HttpError if the process should be restarted."""
        health = self.server.health
        if (why_not := health.why_not_live()) is not None:
            raise HttpError(503, why_not)
        return "live" if health.seen_at is not None else "live: not open"

    async def ready(self) -> str:
        """Return the response text for /readyz, or raise HttpError if this member cannot serve reads and writes."""
        status = await self._ask(self.server.status)
        if status.why_not_ready is not None:
            raise HttpError(503, f"not ready: {status.why_not_ready}")
        return f"ready: {status.leader} leads"

    async def metrics(self, is_trusted: bool) -> bytes:
        """Return the metrics in the Prometheus text format.

        Queue paths are included only if the caller is trusted, or if the member's own port would reveal them to anyone.
        """
        server = self.server

        def read() -> list[Metric | Durations]:
            is_open = server.certificate is None and not server.judge.is_strict
            return self._meter.read(names_paths=is_trusted or is_open)

        return as_text(await self._ask(read))

    async def require_right(self, principal: Principal) -> None:
        """Check that the caller may read metrics.

        Raises:
            HttpError: 403 if the member's own port would refuse the caller, or the caller lacks the metrics right. 503
                if the member does not have the current access rules.
        """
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
        """Call `function` on the server's event loop and return its result.

        Raises:
            HttpError: 503 if the server is not open or does not respond in time.
        """

        async def ask() -> T:
            return question()

        return await self._run(ask)

    async def _run(self, ask: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function on the server's event loop and return its result.

        Raises:
            HttpError: 503 if the server is not open or does not respond in time.
        """
        own = self.server.member.id
        loop = self.server.loop
        try:
            if loop is not None:
                return await run_on(loop, ask(), seconds=ANSWER_SECONDS)
        except TimeoutError:
            raise HttpError(503, f"not ready: {own} is busy, or still starting") from None
        except ClosedError:
            pass
        raise HttpError(503, f"not ready: {own} is starting, or has closed")


class WatchedDirectory:
    """Provides the health checks and metrics of a shared directory, with the same methods as `ServerMonitor`.

    The directory's member runs either in this process or in another process, and can move between them.
    """

    def __init__(self, cc: SharedCopycat) -> None:
        self._cc = cc
        self._held: WatchedServer | None = None

    @property
    def _member(self) -> WatchedServer | None:
        """The monitor of the directory's member, or None if the member does not run in this process."""
        server = self._cc.server
        if server is None:
            return None
        if self._held is None or self._held.server is not server:
            self._held = WatchedServer(server)
        return self._held

    addresses = ""  # commands are given the directory instead

    async def live(self) -> str:
        return f"live: {ELSEWHERE}" if (member := self._member) is None else await member.live()

    async def ready(self) -> str:
        loop = self._cc.loop
        if loop is None:
            raise HttpError(503, "not ready: it is starting, or has closed")
        health = await run_on(loop, self._cc.health(), seconds=2 * HEALTH_SECONDS)
        if not health.ready:
            raise HttpError(503, f"not ready: {health.why_not}")
        return "ready"

    async def metrics(self, is_trusted: bool) -> bytes:
        member = self._member
        return f"# {ELSEWHERE}\n".encode() if member is None else await member.metrics(is_trusted)

    async def require_right(self, principal: Principal) -> None:
        # Refuse rather than skip the check: the member could move to this process before the metrics are read.
        if (member := self._member) is None:
            raise HttpError(503, ELSEWHERE)
        await member.require_right(principal)
