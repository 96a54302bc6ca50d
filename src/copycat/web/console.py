"""The console: a page for browsers that shows a cluster, and the JSON that it reads.

It is an ASGI application without a framework. `copycat server --http` serves it, or users mount it into a program of
their own. The page is a few files of this package: nothing is built, and nothing is loaded from elsewhere. The runbooks
are among them, because people on call may have neither the repository nor a way out.

Resources and sessions are read some at a time, as plain values. Reading creates nothing, and no request is large, so
the member that answers can continue to lead.

Keys and values come from users. They travel as JSON, and the page turns them into text nodes. Its policy forbids any
other script, in case one does get in.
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
    "To show it to others, mount Console(cc, allow=...) where your program knows who they are"
)


class Console:
    """Shows the cluster that `cc` belongs to: `app.mount("/copycat", Console(cc))`.

    Raises ConfigurationError if `cc` is not a Copycat.

    Args:
        cc: a Copycat, of `copycat` or `copycat.blocking`, which may be opened later; or a RaftServer.
        allow: called with the ASGI scope of each request, and the name of an action, or None to look. It returns
            whether that is allowed. It may be a coroutine function. None: callers from this host may look.
        acts: whether these callers may also change the leader, take snapshots, end sessions.
    """

    def __init__(self, cc: Any, *, allow: Allow | None = None, acts: bool = False) -> None:
        self._source = source_of(cc)
        self._allow = allow
        self._acts = acts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        if scope["type"] != "http":
            return  # a server asks whether the application has something to do at its start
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
            raise HttpError(405, "this can only be read")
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
            raise HttpError(404, "there is nothing here; the console begins one level up")

    async def _act(self, scope: Scope, receive: Receive) -> None:
        """Do what `{"action": name, "of": …}` asks for, and log who asks.

        Raises HttpError, also for whatever does not come from this very page: a browser is led by others, too.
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
            raise HttpError(400, f"{name!r} is not said with of={of!r:.50}")
        await self._require_allowed(scope, name)
        client = scope.get("client")
        who = client[0] if client else "an unknown caller"
        what = name if of is None else f"{name} {of!r}"
        _log.warning("%s asks the console for this: %s", who, what, extra={"event": "console", "action": name})
        await _or_refused(do(self._source, of))

    async def _require_allowed(self, scope: Scope, action: str | None) -> None:
        """Raises HttpError."""
        if await self._is_allowed(scope, action):
            return
        if self._allow is None and not is_local(scope):
            raise HttpError(403, FOREIGN)
        raise HttpError(403, f"you may not ask for this: {action}" if action else "you may not see the console")

    async def _is_allowed(self, scope: Scope, action: str | None) -> bool:
        """Whether the caller may look, or have this done."""
        if self._allow is None:
            return is_local(scope) and (action is None or self._acts)
        allowed = self._allow(scope, action)
        return bool(await allowed if inspect.isawaitable(allowed) else allowed)


async def _or_refused(work: Awaitable[T]) -> T:
    """Return the result of the work, or its refusal. Raises HttpError, which says why nothing does."""
    try:
        return await work
    except UnknownResourceError as error:
        raise HttpError(404, str(error)) from error
    except (AuthenticationError, PermissionDeniedError) as error:
        raise HttpError(403, str(error)) from error
    except (ConfigurationError, SerializationError, TooLargeError) as error:
        raise HttpError(400, str(error)) from error
    except TimeoutError as error:
        raise HttpError(503, "the member does not answer: it is very busy, or stands still") from error
    except CopycatError as error:
        raise HttpError(503, str(error)) from error


def _path_of(scope: Scope) -> str | None:
    """Return what is asked for below where the console is mounted; None for that place without a slash after it.

    Some frameworks take the place away from the path, and others leave it.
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
"""By name: what `of` has to be, and what does it."""

Asked = dict[str, str]
"""The query of a request: the last value of each name."""


async def resources(source: Source, asked: Asked) -> dict[str, Any]:
    """Some resources whose paths begin with a `prefix`, `after` another: `path`, `type`, and `brief`, in numbers or
    None.

    `hidden`: there are none that the reader may see, and there may be others.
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
    """Show what the resource at a `path` holds: of a map or a set the entries whose keys begin with a `prefix`, `after`
    another.

    Raises UnknownResourceError.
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
    """Some sessions `after` another, in the order in which they began. `name`: a part of theirs."""
    after = asked.get("after", "0")
    if not (after.isascii() and after.isdigit()):
        raise HttpError(400, f"sessions are listed after the number of one, not {after!r:.50}")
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
"""Of paths, when it is looked for what a session holds."""


async def _held_by(reader: PageReader, sessions: Container[int]) -> dict[int, list[str]]:
    """Return what each of these sessions holds, by path. Of very many resources only the first are looked at."""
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
    """List where one session waits for what another holds for long: a program stands still though nothing is wrong with
    the cluster. An election or a queue is left out, because there it is usual to wait.

    `waits`: the longest held first, each with its `path`, how many hold and wait, and who holds it since when; `more`:
    how many others there are.

    It looks at the first PAGE_MAX resources, however many there are, and asks each lock for one holder and one claim.
    """
    (rows,) = await source.ask([(CATALOG, LIST, "", "", PAGE_MAX)])
    held = [(path, target) for path, target, name, *_ in found_or_raised(rows) if name in HELD]
    lines = await source.ask([(target, LINE, 1) for _, target in held])
    found = [
        (path, line)
        for (path, _), line in zip(held, lines, strict=True)
        if not isinstance(line, Exception) and _is_long(*line)  # an error: it is gone, or may not be seen
    ]
    found.sort(key=lambda each: -_age(each[1][2]))
    shown = found[:SHOWN_MAX]
    names = await PageReader(source.ask).session_names(line[2][0][0] for _, line in shown) if shown else {}
    return {"waits": [_wait(path, line, names) for path, line in shown], "more": len(found) - len(shown)}


def _is_long(_holding: int, _waiting: int, holders: list[list[int]], line: list[list[int]]) -> bool:
    return bool(holders and line) and min(_age(holders), _age(line)) >= LONG_MS


def _age(claims: list[list[int]]) -> float:
    """Return the age of the first, in ms. A claim of unknown age counts as the oldest."""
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
"""By the path that the page asks for."""
