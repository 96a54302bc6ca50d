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
from collections.abc import Awaitable, Callable
from functools import cache
from importlib.resources import files
from typing import Any, Final, TypeVar
from urllib.parse import parse_qs

import msgspec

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
from copycat.supervision import SupervisorBase
from copycat.util.function_checks import check_hook
from copycat.util.tasks import ask_hook
from copycat.util.typedefs import JsonValue
from copycat.web.actions import ACTIONS
from copycat.web.overview import ConsoleBackend, Reading, create_backend
from copycat.web.pages import JSON_ENDPOINTS, Endpoint, QueryParameters

_log = logging.getLogger(__name__)

T = TypeVar("T")

AllowCallback = Callable[[Scope, str | None], bool | Awaitable[bool]]

CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'"
)
SECURITY_HEADERS: Final = (("content-security-policy", CONTENT_SECURITY_POLICY), ("referrer-policy", "no-referrer"))
NO_STORE_HEADERS: Final = (*SECURITY_HEADERS, ("cache-control", "no-store"))
ACTION_REQUEST_BYTES_MAX: Final = 1 << 20  # the request to end a session lists the paths that the session holds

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
READ_TIMEOUT_MESSAGE: Final = "the member does not answer: it is very busy, or stalled"
ACTION_TIMEOUT_MESSAGE: Final = (
    "the member did not answer in time, so the outcome is unknown: check it before you retry"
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
            found = await _translate_errors(_read_page(JSON_ENDPOINTS[path], Reading(self._backend), parameters))
            await send_json(send, found, headers=NO_STORE_HEADERS)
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
        try:
            action = msgspec.convert(body, ACTIONS[name])
        except msgspec.ValidationError as error:
            raise HttpError(400, f"invalid arguments for {name!r}: {error}") from None
        await self._require_allowed(scope, name)
        client = scope.get("client")
        who = client[0] if client else "an unknown caller"
        what = name if action.of is None else f"{name} {action.of!r:.100}"
        _log.warning("%s requested a console action: %s", who, what, extra={"event": "console", "action": name})
        await _translate_errors(action.perform(self._backend), timeout_message=ACTION_TIMEOUT_MESSAGE)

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


async def _read_page(endpoint: Endpoint, reading: Reading, parameters: QueryParameters) -> dict[str, JsonValue]:
    """Return an endpoint's response. If its data may be old, add the field `stale`, which says how old."""
    try:
        found = await endpoint(reading, parameters)
    except UnknownResourceError as error:
        if reading.stale is None:
            raise
        raise HttpError(503, f"it is unknown whether this exists. The data was {reading.stale.describe()}") from error
    return found if reading.stale is None else found | {"stale": reading.stale.describe()}


async def _translate_errors(work: Awaitable[T], *, timeout_message: str = READ_TIMEOUT_MESSAGE) -> T:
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
        raise HttpError(503, timeout_message) from error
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
