"""The web console: a browser page that shows a cluster, and the JSON endpoints that the page reads.

It is an ASGI application that needs no framework. `copycat server --http` serves it, or users mount it in their own
program. The page consists of a few static files in this package, with no build step and no external assets. The
runbooks are included, because an on-call operator may have neither the repository nor internet access.

Resources and sessions are read page by page, as plain values. Reading creates nothing, and every request is small, so
the member that serves the console can remain the leader.

Keys and values are untrusted user data. They are sent as JSON, and the page inserts them as text nodes. As a second
defence, the content security policy forbids all other scripts.
"""

import logging
import time
from collections.abc import Awaitable, Callable, Container
from functools import cache
from importlib.resources import files
from typing import Any, Final, TypeVar
from urllib.parse import parse_qs

from copycat.adapters.base import ADAPTERS, ConsolePageReader, format_key, is_error, unwrap_result
from copycat.coordination.locks import LIST_REQUESTS_WITH_KEYS, LocksMachine
from copycat.coordination.wait_queue import LIST_REQUESTS, LISTED_REQUESTS_MAX, UNKNOWN_AGE
from copycat.errors import (
    AuthenticationError,
    ConfigurationError,
    CopycatError,
    PermissionDeniedError,
    SerializationError,
    TooLargeError,
    UnavailableError,
    UnknownResourceError,
)
from copycat.io.http import (
    HttpError,
    Receive,
    Scope,
    Send,
    is_direct_local_request,
    is_same_origin,
    read_json,
    send_error,
    send_json,
    send_response,
)
from copycat.periodic.status import list_jobs
from copycat.raft.protocol.status import StatusDetailsRequest
from copycat.resource.operations import CATALOG, GET, LIST, PAGE_ITEMS_MAX, SESSIONS, Entry, is_durable
from copycat.supervision import SupervisorBase
from copycat.util.function_checks import check_hook
from copycat.util.tasks import ask_hook
from copycat.util.typedefs import JsonValue
from copycat.web.overview import ConsoleBackend, build_overview, create_backend

_log = logging.getLogger(__name__)

T = TypeVar("T")

AllowCallback = Callable[[Scope, str | None], bool | Awaitable[bool]]

CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'"
)
SECURITY_HEADERS: Final = (("content-security-policy", CONTENT_SECURITY_POLICY), ("referrer-policy", "no-referrer"))
NO_STORE_HEADERS: Final = (*SECURITY_HEADERS, ("cache-control", "no-store"))
ACTION_REQUEST_BYTES_MAX: Final = 4096

STATIC_FILES: Final = {
    "": ("page.html", "text/html; charset=utf-8"),
    "style.css": ("style.css", "text/css; charset=utf-8"),
    "script.js": ("script.js", "text/javascript; charset=utf-8"),
    "runbooks.js": ("runbooks.js", "text/javascript; charset=utf-8"),
    "runbooks.md": ("runbooks.md", "text/markdown; charset=utf-8"),
    "icon.svg": ("icon.svg", "image/svg+xml"),
}

REMOTE_CALLER_REFUSED_MESSAGE: Final = (
    "the console answers programs of this host only: open it there, or through `ssh -L` or `kubectl port-forward`. "
    "To show it to others, mount Console(cc, allow=...) in a program that authenticates its users"
)


class Console:
    """An ASGI application that shows a cluster in a browser: `app.mount("/copycat", Console(cc, allow=is_admin))`.

    Args:
        cc: A Copycat from `copycat` or `copycat.blocking`, which may be opened later; a `Supervisor`; or a RaftServer.
        allow: Decides whether a request is allowed. It is called with the request's ASGI scope and the name of an
            action, or None for read-only access, and may be a coroutine function. Check the user's login: behind a
            proxy, every request can seem to come from this host.

    Raises:
        ConfigurationError: If `cc` is not a Copycat.
        TypeError: If `allow` is missing, or cannot be called with these arguments.
    """

    def __init__(self, cc: Any, *, allow: AllowCallback) -> None:
        if allow is None:
            raise TypeError("the console shows all data, so its allow= must be a function that checks the user's login")
        check_hook(allow, "the console's allow=", ("scope", "action"))
        self._source = cc
        # A supervisor has no Copycat yet, and another one after each start.
        self._backend_by_copycat = {} if isinstance(cc, SupervisorBase) else {cc: create_backend(cc)}
        self._allow_callback = allow

    @property
    def _backend(self) -> ConsoleBackend:
        try:
            cc = self._source._require_copycat() if isinstance(self._source, SupervisorBase) else self._source
        except UnavailableError as error:
            raise HttpError(503, str(error)) from error
        if cc not in self._backend_by_copycat:
            self._backend_by_copycat = {cc: create_backend(cc)}
        return self._backend_by_copycat[cc]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        if scope["type"] != "http":
            return  # for example, the server's lifespan events
        try:
            await self._handle_request(scope, receive, send)
        except HttpError as refusal:
            await send_error(send, refusal)

    async def _handle_request(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._require_allowed(scope, None)
        path = _relative_path(scope)
        if path is None:
            location = f"{scope.get('root_path', '')}/"
            await send_response(send, "", status=308, headers=[*SECURITY_HEADERS, ("location", location)])
        elif path == "act":
            await self._perform_action(scope, receive)
            await send_json(send, {}, headers=SECURITY_HEADERS)
        elif scope["method"] not in ("GET", "HEAD"):
            raise HttpError(405, "only GET and HEAD are allowed")
        elif path in STATIC_FILES:
            name, kind = STATIC_FILES[path]
            await send_response(
                send,
                _read_static_file(name),
                content_type=kind,
                headers=[*SECURITY_HEADERS, ("cache-control", "no-cache")],
            )
        elif path == "actions.json":
            await send_json(
                send, [each for each in ACTIONS if await self._is_allowed(scope, each)], headers=NO_STORE_HEADERS
            )
        elif path in JSON_ENDPOINTS:
            query = scope.get("query_string", b"").decode("latin-1")
            parameters = {name: values[-1] for name, values in parse_qs(query).items()}
            await send_json(
                send, await _translate_errors(JSON_ENDPOINTS[path](self._backend, parameters)), headers=NO_STORE_HEADERS
            )
        else:
            raise HttpError(404, "there is nothing here; the console is one level up")

    async def _perform_action(self, scope: Scope, receive: Receive) -> None:
        """Log and perform the action that the request body `{"action": name, "of": …}` describes.

        Raises:
            HttpError: If the action is invalid, forbidden or fails. To prevent cross-site request forgery, this
                includes any request that does not come from the console's own page.
        """
        if scope["method"] != "POST" or not is_same_origin(scope):
            raise HttpError(403, "only the console's own page may request an action")
        body = await read_json(scope, receive, ACTION_REQUEST_BYTES_MAX)
        name = body.get("action") if isinstance(body, dict) else None
        if not isinstance(name, str) or name not in ACTIONS:
            raise HttpError(400, f"there is no such action; the actions are {', '.join(ACTIONS)}")
        argument_type, perform = ACTIONS[name]
        of = body.get("of")
        if type(of) is not argument_type:
            raise HttpError(400, f"invalid argument for {name!r}: of={of!r:.50}")
        await self._require_allowed(scope, name)
        client = scope.get("client")
        who = client[0] if client else "an unknown caller"
        what = name if of is None else f"{name} {of!r}"
        _log.warning("%s requested a console action: %s", who, what, extra={"event": "console", "action": name})
        await _translate_errors(perform(self._backend, of))

    async def _require_allowed(self, scope: Scope, action: str | None) -> None:
        """Raise HttpError 403 unless the caller may perform `action`, or may view the console if that is None."""
        if await self._is_allowed(scope, action):
            return
        raise HttpError(403, f"you may not perform this action: {action}" if action else "you may not see the console")

    async def _is_allowed(self, scope: Scope, action: str | None) -> bool:
        """Return whether the caller may perform `action`, or may view the console if that is None."""
        return bool(await ask_hook(self._allow_callback, scope, action))


def allow_local_requests(*, actions: bool) -> AllowCallback:
    """Return the `allow` of a console that Copycat serves on a port of its own.

    It admits every user of this host, and cannot recognize a proxy that adds no headers. The caller must therefore
    identify the user in another way.

    Args:
        actions: Whether admitted callers may also perform actions.
    """

    def allow(scope: Scope, action: str | None) -> bool:
        if not is_direct_local_request(scope):
            raise HttpError(403, REMOTE_CALLER_REFUSED_MESSAGE)
        return action is None or actions

    return allow


async def _translate_errors(work: Awaitable[T]) -> T:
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


def _relative_path(scope: Scope) -> str | None:
    """Return the request path relative to the console's mount point.

    The result is None for the mount point itself without a trailing slash. Some frameworks strip the mount point from
    the path, and others do not, so this handles both cases.
    """
    path = scope["path"]
    root = scope.get("root_path", "")
    below = path.removeprefix(root) if root and (path == root or path.startswith(f"{root}/")) else path
    return below[1:] if below.startswith("/") else None


@cache
def _read_static_file(name: str) -> bytes:
    return files("copycat.web").joinpath(name).read_bytes()


ACTIONS: Final[dict[str, tuple[type, Callable[[ConsoleBackend, Any], Awaitable[None]]]]] = {
    "hand over": (str, lambda source, member: source.transfer_leadership(member)),
    "snapshot": (type(None), lambda source, _: source.take_snapshot()),
    "end session": (int, lambda source, session_id: source.end_session(session_id)),
}
"""Maps each action's name to the required type of its `of` argument, and the function that performs it."""

QueryParameters = dict[str, str]
"""The query parameters of a request. If a name is repeated, the last value wins."""


async def list_resources(source: ConsoleBackend, parameters: QueryParameters) -> dict[str, JsonValue]:
    """Return one page of the resources whose paths start with `prefix` and sort after `after`.

    Each resource has a `path`, a `type`, and a `brief` with summary numbers or None, and `durable` if that is false.
    `hidden` is true if the page is empty and permissions may hide resources from the user.
    """
    reader = ConsolePageReader(source.run_queries)
    rows = await reader.run_query(
        CATALOG, LIST, parameters.get("prefix", ""), parameters.get("after", ""), reader.rows_per_page + 1
    )
    is_limited = False
    if not rows:
        (answer,) = await reader.run_queries([(CATALOG, SESSIONS, 0, 1, "")])
        is_limited = isinstance(answer, PermissionDeniedError)
    shown = [(path, target, name, ADAPTERS.get(name)) for path, target, name, *_ in rows[: reader.rows_per_page]]
    durability = {path: {} if is_durable(entry) else {"durable": False} for path, *entry in rows}
    queries = {
        path: (target, *kind.summary_query)
        for path, target, _, kind in shown
        if kind is not None and kind.summary_query
    }
    briefs = dict(zip(queries, await reader.run_queries([*queries.values()]), strict=True))
    return {
        "resources": [
            {
                "path": path,
                "type": name if kind is None else kind.name,
                "brief": None if is_error(brief := briefs.get(path)) else brief,
                **durability[path],
            }
            for path, _, name, kind in shown
        ],
        "more": len(rows) > reader.rows_per_page,
        "hidden": is_limited,
    }


async def read_resource(source: ConsoleBackend, parameters: QueryParameters) -> dict[str, JsonValue]:
    """Return the contents of the resource at `path`.

    For a map or a set, return one page of the entries whose keys start with `prefix` and sort after `after`.

    Raises:
        UnknownResourceError: If there is no such resource.
    """
    reader = ConsolePageReader(source.run_queries)
    path = parameters.get("path", "")
    entry: Entry | None = await reader.run_query(CATALOG, GET, path)
    if entry is None:
        raise UnknownResourceError(f"there is no resource at {path!r} any more")
    target, name, version, _ = entry
    if (kind := ADAPTERS.get(name)) is None:
        return {"path": path, "type": name, "version": version}
    page = await kind.console_page(reader, target, parameters.get("prefix", ""), parameters.get("after", ""))
    return {"path": path, "type": kind.name, "version": version} | page


async def list_sessions(source: ConsoleBackend, parameters: QueryParameters) -> dict[str, JsonValue]:
    """Return one page of the sessions after the id `after`, oldest first, whose names contain `name`."""
    after = parameters.get("after", "0")
    if not (after.isascii() and after.isdigit()):
        raise HttpError(400, f"after must be a session id, not {after!r:.50}")
    reader = ConsolePageReader(source.run_queries)
    rows = await reader.run_query(CATALOG, SESSIONS, int(after), reader.rows_per_page + 1, parameters.get("name", ""))
    shown = {
        id_: {"id": id_, "name": name, "timeout_ms": timeout_ms}
        for id_, timeout_ms, name in rows[: reader.rows_per_page]
    }
    _, answers = await source.fetch_statuses(StatusDetailsRequest(sessions=tuple(shown)))
    for status in answers.values():
        for id_, member, silent_ms in status.get("details", {}).get("sessions", ()):
            shown[id_] |= {"member": member, "silent_ms": silent_ms}
    for id_, paths in (await _find_held_resources_by_session(reader, shown)).items():
        shown[id_]["holds"] = paths
    return {"sessions": list(shown.values()), "more": len(rows) > reader.rows_per_page}


CATALOG_PAGES_MAX: Final = 10
"""The maximum number of pages of the resource catalog that are scanned for the locks that sessions hold."""


async def _find_held_resources_by_session(reader: ConsolePageReader, sessions: Container[int]) -> dict[int, list[str]]:
    """Return the paths of the resources that each given session holds, by session id.

    Only the first `CATALOG_PAGES_MAX` pages of the resource catalog are scanned.
    """
    found: dict[int, list[str]] = {}
    after = ""
    for _ in range(CATALOG_PAGES_MAX):
        rows = await reader.run_query(CATALOG, LIST, "", after, PAGE_ITEMS_MAX)
        held = [(path, target) for path, target, name, *_ in rows if name in ADAPTERS and ADAPTERS[name].has_wait_queue]
        lines = await reader.run_queries([(target, LIST_REQUESTS, LISTED_REQUESTS_MAX) for _, target in held])
        for (path, _), line in zip(held, lines, strict=True):
            holders = [] if is_error(line) else line[2]
            for session in {session for session, *_ in holders if session in sessions}:
                found.setdefault(session, []).append(path)
        if len(rows) < PAGE_ITEMS_MAX:
            break
        after = rows[-1][0]
    return found


LONG_WAIT_MS: Final = 60_000
LOCK_WAITS_SHOWN_MAX: Final = 5
LOCK_TYPE_NAMES: Final = {
    name for name, kind in ADAPTERS.items() if kind.has_wait_queue and not kind.expects_long_waits
}


async def list_long_lock_waits(source: ConsoleBackend) -> dict[str, JsonValue]:
    """Return the locks that one session has held for a long time while another session waits.

    Such a lock blocks a program even though the cluster is healthy. Elections and queues are excluded, because waiting
    is normal there. Only the first `PAGE_ITEMS_MAX` resources are scanned, and each lock is queried for only one holder
    and one waiter.

    Returns:
        A JSON object. `waits` lists the longest-held locks first, each with its `path`, the numbers of holders and
        waiters, and its first holder's identity and age. For a lock table, that holder is the one that the first waiter
        waits for, and `key` is its key. `more` is the number of further such locks.
    """
    (rows,) = await source.run_queries([(CATALOG, LIST, "", "", PAGE_ITEMS_MAX)])
    # In a lock table, the oldest holder may hold a different key than the first waiter waits for.
    held = [
        (path, (target, LIST_REQUESTS_WITH_KEYS if name == LocksMachine.type_name else LIST_REQUESTS, 1))
        for path, target, name, *_ in unwrap_result(rows)
        if name in LOCK_TYPE_NAMES
    ]
    lines = await source.run_queries([query for _, query in held])
    found = [
        (path, line)
        for (path, _), line in zip(held, lines, strict=True)
        if not isinstance(line, Exception) and _is_long_lock_wait(*line)  # skip deleted or unreadable locks
    ]
    found.sort(key=lambda each: -_first_request_age_ms(each[1][2]))
    shown = found[:LOCK_WAITS_SHOWN_MAX]
    names = (
        await ConsolePageReader(source.run_queries).fetch_session_names(line[2][0][0] for _, line in shown)
        if shown
        else {}
    )
    return {"waits": [_lock_wait_as_json(path, line, names) for path, line in shown], "more": len(found) - len(shown)}


def _is_long_lock_wait(_holding: int, _waiting: int, holders: list[list[int]], line: list[list[int]]) -> bool:
    return bool(holders and line) and min(_first_request_age_ms(holders), _first_request_age_ms(line)) >= LONG_WAIT_MS


def _first_request_age_ms(requests: list[list[int]]) -> float:
    """Return the age of the first lock request in milliseconds, or infinity if its age is unknown."""
    age_ms = requests[0][2]
    return float("inf") if age_ms == UNKNOWN_AGE else age_ms


def _lock_wait_as_json(path: str, line: list[Any], names: dict[int, str]) -> dict[str, JsonValue]:
    holding, waiting, ((session, _, age_ms, _, *key), *_), _ = line
    return {
        "path": path,
        "holding": holding,
        "waiting": waiting,
        "session": session,
        "name": names.get(session, ""),
        "age_ms": None if age_ms == UNKNOWN_AGE else age_ms,
        **({"key": format_key(*key)} if key else {}),
    }


JOBS_SHOWN_MAX: Final = 100


async def list_periodic_jobs(source: ConsoleBackend) -> dict[str, JsonValue]:
    """Return the first periodic jobs, with the fields of `copycat jobs --json`, and whether there are more."""
    now = time.time()
    jobs = await list_jobs(source.run_queries, "", now, JOBS_SHOWN_MAX + 1)
    return {"jobs": jobs[:JOBS_SHOWN_MAX], "more": len(jobs) > JOBS_SHOWN_MAX, "time_ms": round(now * 1000)}


JSON_ENDPOINTS: Final[dict[str, Callable[[ConsoleBackend, QueryParameters], Awaitable[dict[str, JsonValue]]]]] = {
    "cluster.json": lambda source, _: build_overview(source),
    "waits.json": lambda source, _: list_long_lock_waits(source),
    "jobs.json": lambda source, _: list_periodic_jobs(source),
    "resources.json": list_resources,
    "resource.json": read_resource,
    "sessions.json": list_sessions,
}
"""Maps the path of each JSON endpoint to the function that produces its response."""
