"""HTTP requests over ASGI: their bodies, answers and callers, for the console and etcd's calls.

They use no framework, so that any server and any other ASGI application can run them.

Source: ASGI specification 3.0, "HTTP & WebSocket ASGI Message Format".
"""

import asyncio
import json
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from typing import Any
from urllib.parse import urlsplit

from copycat.util.address import is_loopback

Scope = dict[str, Any]
Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]
Headers = Iterable[tuple[str, str]]

TEXT = "text/plain; charset=utf-8"
JSON = "application/json"
BODY_BYTES_MAX = 1 << 20

HEADER_BYTES_MAX = 64 << 10
"""Of one request, with its request line. Browsers send the cookies of everything on localhost, so this is generous."""

REQUEST_SECONDS = 30.0
PROGRESS_BYTES = 16 << 10
"""A client has REQUEST_SECONDS to complete a request, and the time starts again after each PROGRESS_BYTES of the body.
A large value therefore arrives over a slow link, but a request that stalls or trickles does not hold its connection."""

UNREAD_SECONDS = 60.0
"""How long a response waits for a client that reads none of it."""

PASSED_ON = ("forwarded", "via", "x-real-ip")
"""What proxies add, beside headers that begin with x-forwarded-."""


class HttpError(Exception):
    """An answer in the place of what a caller asked for: raise it anywhere below, and answer it with `refuse`."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


# -- requests ----------------------------------------------------------------------------------------------------------


def header(scope: Scope, name: str) -> str | None:
    """The first header called `name`, in lower case; None without one."""
    wanted = name.encode()
    return next((value.decode("latin-1") for each, value in scope["headers"] if each == wanted), None)


async def read_body(receive: Receive, limit: int = BODY_BYTES_MAX) -> bytes:
    """The whole body. Raises HttpError for more than `limit` bytes, and when the caller hangs up before its end."""
    parts = []
    size = 0
    while True:
        message = await receive()
        if message["type"] != "http.request":
            raise HttpError(400, "the body has no end")
        part = message.get("body", b"")
        size += len(part)
        if size > limit:
            raise HttpError(413, f"the body is larger than {limit:,} bytes")
        parts.append(part)
        if not message.get("more_body", False):
            return b"".join(parts)


async def read_json(scope: Scope, receive: Receive, limit: int = BODY_BYTES_MAX) -> Any:
    """The body as a value. Raises HttpError for what is not JSON, and for what is not sent as such.

    A page from elsewhere cannot send application/json without asking first, and gets no answer to that here.
    """
    kind = (header(scope, "content-type") or "nothing").partition(";")[0].strip().lower()
    if kind != JSON:
        raise HttpError(415, f"send the body as {JSON}, not as {kind}")
    body = await read_body(receive, limit)
    try:
        return json.loads(body)
    except (ValueError, RecursionError) as error:
        reason = "it is nested too deeply" if isinstance(error, RecursionError) else str(error)
        raise HttpError(400, f"the body is not JSON: {reason}") from None


# -- answers -----------------------------------------------------------------------------------------------------------


async def answer(send: Send, body: str | bytes, *, status: int = 200, kind: str = TEXT, headers: Headers = ()) -> None:
    """Answer a request at once.

    Args:
        kind: the content type.
    """
    content = body.encode() if isinstance(body, str) else body
    await send(begin(status, kind, [*headers, ("content-length", str(len(content)))]))
    await send({"type": "http.response.body", "body": content})


async def answer_json(send: Send, value: Any, *, status: int = 200, headers: Headers = ()) -> None:
    """Answer with a plain value."""
    body = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    await answer(send, body, status=status, kind=JSON, headers=headers)


async def refuse(send: Send, error: HttpError) -> None:
    """Answer with the reason why not, as a line of text."""
    await answer(send, f"{error.message}\n", status=error.status)


async def stream(
    receive: Receive,
    send: Send,
    parts: AsyncIterable[bytes],
    *,
    status: int = 200,
    kind: str = TEXT,
    headers: Headers = (),
) -> None:
    """Answer with `parts`, each as soon as it is there, until they end or the caller hangs up.

    Read the body before, if there is one. Of parts that fail, the error is raised here.
    """
    await send(begin(status, kind, headers))

    async def send_all() -> None:
        async for part in parts:
            await send({"type": "http.response.body", "body": part, "more_body": True})
        await send({"type": "http.response.body"})

    async def wait_for_end() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    async with asyncio.TaskGroup() as group:
        sending, leaving = group.create_task(send_all()), group.create_task(wait_for_end())
        await asyncio.wait([sending, leaving], return_when=asyncio.FIRST_COMPLETED)
        sending.cancel()
        leaving.cancel()


def begin(status: int, kind: str, headers: Headers = ()) -> Message:
    """The message with which every answer begins."""
    pairs = [("content-type", kind), ("x-content-type-options", "nosniff"), *headers]
    return {
        "type": "http.response.start",
        "status": status,
        "headers": [(name.encode("latin-1"), value.encode("latin-1")) for name, value in pairs],
    }


# -- who calls ---------------------------------------------------------------------------------------------------------


def is_local(scope: Scope) -> bool:
    """Whether a program of this very host calls, and for itself.

    The address of the caller is not enough. A proxy on this host calls for others, and says so in a header. A browser
    calls for any page whose name was made to lead here, and then that name is the `Host`.
    """
    names = [name.decode("latin-1") for name, _ in scope["headers"]]
    if any(name in PASSED_ON or name.startswith("x-forwarded-") for name in names):
        return False
    return scope.get("client") is not None and is_near(scope) and is_loopback(host_of(scope) or "")


def is_of_own_page(scope: Scope) -> bool:
    """Whether a page that this server gave out has sent the request. Programs that are no browsers say no `Origin`:
    False for them, too."""
    origin = header(scope, "origin")
    host = header(scope, "host")
    return origin is not None and host is not None and origin.lower() == f"{scope['scheme']}://{host}".lower()


def is_near(scope: Scope) -> bool:
    """Whether the connection begins on this host, at an address or a Unix socket: no other host can listen in."""
    client = scope.get("client")
    return client is None or is_loopback(client[0])


def host_of(scope: Scope) -> str | None:
    """The name by which the caller knows this server, without the port; None if it says none."""
    host = header(scope, "host")
    try:
        return urlsplit(f"//{host or ''}").hostname
    except ValueError:
        return host
