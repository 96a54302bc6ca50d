"""The application that `copycat server --http` serves: health, metrics, runbooks and, at all other paths, the
console."""

from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from copycat.errors import ClosedError
from copycat.handle import HEALTH_SECONDS
from copycat.io.http import Application, HttpError, Receive, Scope, Send, answer, header, refuse
from copycat.raft.server.server import RaftServer
from copycat.shared.copycat import SharedCopycat
from copycat.util.loop_thread import run_on
from copycat.web import runbooks
from copycat.web.metrics import ANSWER_SECONDS, TEXT_FORMAT, Meter, as_text

T = TypeVar("T")

FRESH: Final = (("cache-control", "no-store"),)
ELSEWHERE: Final = "another process of this host runs the member"


class MemberApplication:
    """Answers for a server, or for a directory that is shared; it may be opened later.

    others: answers at all other paths; None: there is nothing.
    """

    def __init__(self, subject: RaftServer | SharedCopycat, others: Application | None = None) -> None:
        watched = WatchedServer(subject) if isinstance(subject, RaftServer) else WatchedDirectory(subject)
        self._watched = watched
        self._paths: dict[str, Callable[[], Awaitable[str | bytes]]] = {
            "/livez": watched.live,
            "/readyz": watched.ready,
            "/metrics": watched.metrics,
        }
        self._others = others

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            return
        path: str = scope["path"]
        is_runbook = path.startswith(runbooks.PLACE)
        try:
            if not is_runbook and path not in self._paths:
                if self._others is None:
                    raise HttpError(404, f"there is nothing here; there are {', '.join(self._paths)}")
                await self._others(scope, receive, send)
            elif scope["method"] not in ("GET", "HEAD"):
                raise HttpError(405, "this can only be read")
            elif is_runbook and "text/html" in (header(scope, "accept") or ""):
                page = runbooks.as_page(path.removeprefix(runbooks.PLACE), self._watched.addresses)
                guards = (*FRESH, ("content-security-policy", runbooks.POLICY))
                await answer(send, page, kind="text/html; charset=utf-8", headers=guards)
            else:
                told = runbooks.as_text(path.removeprefix(runbooks.PLACE)) if is_runbook else await self._paths[path]()
                if isinstance(told, str):
                    await answer(send, f"{told}\n", headers=FRESH)
                else:
                    await answer(send, told, kind=TEXT_FORMAT, headers=FRESH)
        except HttpError as error:
            await refuse(send, error)


class HaltedApplication:
    """Answers health checks for a member that does not run. why: it was removed, or has halted."""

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

    async def metrics(self) -> bytes:
        """In the text format of `copycat.web.metrics`."""
        return as_text(await self._ask(self._meter.read))

    async def _ask(self, question: Callable[[], T]) -> T:
        """The answer of the server's loop. Raises HttpError when there is none in time."""
        own, loop = self.server.member.id, self.server.loop

        async def ask() -> T:
            return question()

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

    async def metrics(self) -> bytes:
        return f"# {ELSEWHERE}\n".encode() if (member := self._member) is None else await member.metrics()
