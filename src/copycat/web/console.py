"""The web console: a browser page that shows a cluster, and the JSON endpoints that the page reads.

It is an ASGI application that needs no framework. `copycat server --http` serves it, or users mount it in their own
program. The page consists of a few static files in this package, with no build step and no external assets. The
runbooks are included, because an on-call operator may have neither the repository nor internet access.

Resources and sessions are read page by page, as plain values. Reading creates nothing, and every request is small, so
the member that serves the console can remain the leader.

Keys and values are untrusted user data. They are sent as JSON, and the page inserts them as text nodes. As a second
defence, the content security policy forbids all other scripts.
"""

import inspect
import logging
from collections.abc import Awaitable, Callable, Container
from functools import cache
from importlib.resources import files
from typing import Any, Final, TypeVar
from urllib.parse import parse_qs

from copycat.coordination.claim_queue import LINE, LINE_MAX, UNKNOWN_AGE
from copycat.errors import (
    AuthenticationError,
    ConfigurationError,
    CopycatError,
    PermissionDeniedError,
    SerializationError,
    TooLargeError,
    UnknownResourceError,
)
from copycat.io.http import (
    HttpError,
    Receive,
    Scope,
    Send,
    answer,
    answer_json,
    is_local,
    is_of_own_page,
    read_json,
    refuse,
)
from copycat.kinds.kind import KINDS, PageReader, found_or_raised, is_error
from copycat.raft.protocol.status import Details
from copycat.resource.operations import CATALOG, GET, LIST, PAGE_MAX, SESSIONS, Entry
from copycat.web.overview import Source, overview, source_of

_log = logging.getLogger(__name__)

T = TypeVar("T")

Allow = Callable[[Scope, str | None], bool | Awaitable[bool]]

POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'"
)
GUARDS: Final = (("content-security-policy", POLICY), ("referrer-policy", "no-referrer"))
FRESH: Final = (*GUARDS, ("cache-control", "no-store"))
ACTION_BYTES_MAX: Final = 4096

PAGES: Final = {
    "": ("page.html", "text/html; charset=utf-8"),
    "style.css": ("style.css", "text/css; charset=utf-8"),
    "script.js": ("script.js", "text/javascript; charset=utf-8"),
    "runbooks.js": ("runbooks.js", "text/javascript; charset=utf-8"),
    "runbooks.md": ("runbooks.md", "text/markdown; charset=utf-8"),
    "icon.svg": ("icon.svg", "image/svg+xml"),
}

FOREIGN: Final = (
    "the console answers programs of this host only: open it there, or through `ssh -L` or `kubectl port-forward`. "
    "To show it to others, mount Console(cc, allow=...) in a program that authenticates its users"
)


class Console:
    """An ASGI application that shows a cluster in a browser: `app.mount("/copycat", Console(cc))`.

    Args:
        cc: A Copycat from `copycat` or `copycat.blocking`, which may be opened later, or a RaftServer.
        allow: Decides whether a request is allowed. It is called with the request's ASGI scope and the name of an
            action, or None for read-only access, and may be a coroutine function. By default, only callers on this host
            have access.
        acts: Whether callers on this host may also transfer leadership, take snapshots and end sessions. It applies
            only if `allow` is None.

    Raises:
        ConfigurationError: If `cc` is not a Copycat.
    """

    def __init__(self, cc: Any, *, allow: Allow | None = None, acts: bool = False) -> None:
        self._source = source_of(cc)
        self._allow = allow
        self._acts = acts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        if scope["type"] != "http":
            return  # for example, the server's lifespan events
        try:
            await self._answer(scope, receive, send)
        except HttpError as refusal:
            await refuse(send, refusal)

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._require_allowed(scope, None)
        path = _path_of(scope)
        if path is None:
            place = f"{scope.get('root_path', '')}/"
            await answer(send, "", status=308, headers=[*GUARDS, ("location", place)])
        elif path == "act":
            await self._act(scope, receive)
            await answer_json(send, {}, headers=GUARDS)
        elif scope["method"] not in ("GET", "HEAD"):
            raise HttpError(405, "only GET and HEAD are allowed")
        elif path in PAGES:
            name, kind = PAGES[path]
            await answer(send, _read(name), kind=kind, headers=[*GUARDS, ("cache-control", "no-cache")])
        elif path == "actions.json":
            await answer_json(send, [each for each in ACTIONS if await self._is_allowed(scope, each)], headers=FRESH)
        elif path in READERS:
            query = scope.get("query_string", b"").decode("latin-1")
            asked = {name: values[-1] for name, values in parse_qs(query).items()}
            await answer_json(send, await _or_refused(READERS[path](self._source, asked)), headers=FRESH)
        else:
            raise HttpError(404, "there is nothing here; the console is one level up")

    async def _act(self, scope: Scope, receive: Receive) -> None:
        """Log and perform the action that the request body `{"action": name, "of": …}` describes.

        Raises:
            HttpError: If the action is invalid, forbidden or fails. To prevent cross-site request forgery, this
                includes any request that does not come from the console's own page.
        """
        if scope["method"] != "POST" or not is_of_own_page(scope):
            raise HttpError(403, "only the console's own page may ask for this")
        asked = await read_json(scope, receive, ACTION_BYTES_MAX)
        name = asked.get("action") if isinstance(asked, dict) else None
        if not isinstance(name, str) or name not in ACTIONS:
            raise HttpError(400, f"there is no such action; there are {', '.join(ACTIONS)}")
        kind, do = ACTIONS[name]
        of = asked.get("of")
        if type(of) is not kind:
            raise HttpError(400, f"invalid argument for {name!r}: of={of!r:.50}")
        await self._require_allowed(scope, name)
        client = scope.get("client")
        who = client[0] if client else "an unknown caller"
        what = name if of is None else f"{name} {of!r}"
        _log.warning("%s asks the console for this: %s", who, what, extra={"event": "console", "action": name})
        await _or_refused(do(self._source, of))

    async def _require_allowed(self, scope: Scope, action: str | None) -> None:
        """Raise HttpError 403 unless the caller may perform `action`, or may view the console if that is None."""
        if await self._is_allowed(scope, action):
            return
        if self._allow is None and not is_local(scope):
            raise HttpError(403, FOREIGN)
        raise HttpError(403, f"you may not ask for this: {action}" if action else "you may not see the console")

    async def _is_allowed(self, scope: Scope, action: str | None) -> bool:
        """Return whether the caller may perform `action`, or may view the console if that is None."""
        if self._allow is None:
            return is_local(scope) and (action is None or self._acts)
        allowed = self._allow(scope, action)
        return bool(await allowed if inspect.isawaitable(allowed) else allowed)


async def _or_refused(work: Awaitable[T]) -> T:
    """Await `work` and return its result, converting Copycat errors and timeouts to HttpError."""
    try:
        return await work
    except UnknownResourceError as error:
        raise HttpError(404, str(error)) from error
    except (AuthenticationError, PermissionDeniedError) as error:
        raise HttpError(403, str(error)) from error
    except (ConfigurationError, SerializationError, TooLargeError) as error:
        raise HttpError(400, str(error)) from error
    except TimeoutError as error:
        raise HttpError(503, "the member does not answer: it is very busy, or stalled") from error
    except CopycatError as error:
        raise HttpError(503, str(error)) from error


def _path_of(scope: Scope) -> str | None:
    """Return the request path relative to the console's mount point.

    The result is None for the mount point itself without a trailing slash. Some frameworks strip the mount point from
    the path, and others do not, so this handles both cases.
    """
    path = scope["path"]
    root = scope.get("root_path", "")
    below = path.removeprefix(root) if root and (path == root or path.startswith(f"{root}/")) else path
    return below[1:] if below.startswith("/") else None


@cache
def _read(name: str) -> bytes:
    return files("copycat.web").joinpath(name).read_bytes()


ACTIONS: Final[dict[str, tuple[type, Callable[[Source, Any], Awaitable[None]]]]] = {
    "hand over": (str, lambda source, member: source.hand_over(member)),
    "snapshot": (type(None), lambda source, _: source.take_snapshot()),
    "end session": (int, lambda source, session_id: source.end_session(session_id)),
}
"""Maps each action's name to the required type of its `of` argument, and the function that performs it."""

Asked = dict[str, str]
"""The query parameters of a request. If a name is repeated, the last value wins."""


async def resources(source: Source, asked: Asked) -> dict[str, Any]:
    """Return one page of the resources whose paths start with `prefix` and sort after `after`.

    Each resource has a `path`, a `type`, and a `brief` with summary numbers or None. `hidden` is true if the page is
    empty and permissions may hide resources from the user.
    """
    reader = PageReader(source.ask)
    rows = await reader.ask_one(CATALOG, LIST, asked.get("prefix", ""), asked.get("after", ""), reader.rows + 1)
    is_limited = False
    if not rows:
        (answer,) = await reader.ask([(CATALOG, SESSIONS, 0, 1, "")])
        is_limited = isinstance(answer, PermissionDeniedError)
    shown = [(path, target, name, KINDS.get(name)) for path, target, name, *_ in rows[: reader.rows]]
    questions = {path: (target, *kind.brief) for path, target, _, kind in shown if kind is not None and kind.brief}
    briefs = dict(zip(questions, await reader.ask([*questions.values()]), strict=True))
    return {
        "resources": [
            {
                "path": path,
                "type": name if kind is None else kind.name,
                "brief": None if is_error(brief := briefs.get(path)) else brief,
            }
            for path, _, name, kind in shown
        ],
        "more": len(rows) > reader.rows,
        "hidden": is_limited,
    }


async def resource(source: Source, asked: Asked) -> dict[str, Any]:
    """Return the contents of the resource at `path`.

    For a map or a set, return one page of the entries whose keys start with `prefix` and sort after `after`.

    Raises:
        UnknownResourceError: If there is no such resource.
    """
    reader = PageReader(source.ask)
    path = asked.get("path", "")
    entry: Entry | None = await reader.ask_one(CATALOG, GET, path)
    if entry is None:
        raise UnknownResourceError(f"there is no resource at {path!r} any more")
    target, name, version, _ = entry
    if (kind := KINDS.get(name)) is None:
        return {"path": path, "type": name, "version": version}
    page = await kind.page(reader, target, asked.get("prefix", ""), asked.get("after", ""))
    return {"path": path, "type": kind.name, "version": version} | page


async def sessions(source: Source, asked: Asked) -> dict[str, Any]:
    """Return one page of the sessions after the id `after`, oldest first, whose names contain `name`."""
    after = asked.get("after", "0")
    if not (after.isascii() and after.isdigit()):
        raise HttpError(400, f"after must be a session id, not {after!r:.50}")
    reader = PageReader(source.ask)
    rows = await reader.ask_one(CATALOG, SESSIONS, int(after), reader.rows + 1, asked.get("name", ""))
    shown = {id_: {"id": id_, "name": name, "timeout_ms": timeout_ms} for id_, timeout_ms, name in rows[: reader.rows]}
    _, answers = await source.statuses(Details(sessions=tuple(shown)))
    for told in answers.values():
        for id_, member, silent_ms in told.get("details", {}).get("sessions", ()):
            shown[id_] |= {"member": member, "silent_ms": silent_ms}
    for id_, paths in (await _held_by(reader, shown)).items():
        shown[id_]["holds"] = paths
    return {"sessions": list(shown.values()), "more": len(rows) > reader.rows}


PAGES_MAX: Final = 10
"""The maximum number of pages of the resource catalog that are scanned for the locks that sessions hold."""


async def _held_by(reader: PageReader, sessions: Container[int]) -> dict[int, list[str]]:
    """Return the paths of the resources that each given session holds, by session id.

    Only the first `CATALOG_PAGES_MAX` pages of the resource catalog are scanned.
    """
    found: dict[int, list[str]] = {}
    after = ""
    for _ in range(PAGES_MAX):
        rows = await reader.ask_one(CATALOG, LIST, "", after, PAGE_MAX)
        held = [(path, target) for path, target, name, *_ in rows if name in KINDS and KINDS[name].is_claimed]
        lines = await reader.ask([(target, LINE, LINE_MAX) for _, target in held])
        for (path, _), line in zip(held, lines, strict=True):
            holders = [] if is_error(line) else line[2]
            for session in {session for session, *_ in holders if session in sessions}:
                found.setdefault(session, []).append(path)
        if len(rows) < PAGE_MAX:
            break
        after = rows[-1][0]
    return found


LONG_MS: Final = 60_000
SHOWN_MAX: Final = 5
HELD: Final = {name for name, kind in KINDS.items() if kind.is_claimed and not kind.is_awaited}


async def long_waits(source: Source) -> dict[str, Any]:
    """Return the locks that one session has held for a long time while another session waits.

    Such a lock blocks a program even though the cluster is healthy. Elections and queues are excluded, because waiting
    is normal there. Only the first `PAGE_MAX` resources are scanned, and each lock is queried for only one holder and
    one waiter.

    Returns:
        A JSON object. `waits` lists the longest-held locks first, each with its `path`, the numbers of holders and
        waiters, and its first holder's identity and age. `more` is the number of further such locks.
    """
    (rows,) = await source.ask([(CATALOG, LIST, "", "", PAGE_MAX)])
    held = [(path, target) for path, target, name, *_ in found_or_raised(rows) if name in HELD]
    lines = await source.ask([(target, LINE, 1) for _, target in held])
    found = [
        (path, line)
        for (path, _), line in zip(held, lines, strict=True)
        if not isinstance(line, Exception) and _is_long(*line)  # skip deleted or unreadable locks
    ]
    found.sort(key=lambda each: -_age(each[1][2]))
    shown = found[:SHOWN_MAX]
    names = await PageReader(source.ask).session_names(line[2][0][0] for _, line in shown) if shown else {}
    return {"waits": [_wait(path, line, names) for path, line in shown], "more": len(found) - len(shown)}


def _is_long(_holding: int, _waiting: int, holders: list[list[int]], line: list[list[int]]) -> bool:
    return bool(holders and line) and min(_age(holders), _age(line)) >= LONG_MS


def _age(claims: list[list[int]]) -> float:
    """Return the age of the first lock request in milliseconds, or infinity if its age is unknown."""
    age_ms = claims[0][2]
    return float("inf") if age_ms == UNKNOWN_AGE else age_ms


def _wait(path: str, line: list[Any], names: dict[int, str]) -> dict[str, Any]:
    holding, waiting, ((session, _, age_ms, _), *_), _ = line
    return {
        "path": path,
        "holding": holding,
        "waiting": waiting,
        "session": session,
        "name": names.get(session, ""),
        "age_ms": None if age_ms == UNKNOWN_AGE else age_ms,
    }


READERS: Final[dict[str, Callable[[Source, Asked], Awaitable[Any]]]] = {
    "cluster.json": lambda source, _: overview(source),
    "waits.json": lambda source, _: long_waits(source),
    "resources.json": resources,
    "resource.json": resource,
    "sessions.json": sessions,
}
"""Maps the path of each JSON endpoint to the function that produces its response."""
