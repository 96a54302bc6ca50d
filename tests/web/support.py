"""A caller of ASGI applications without a socket."""

import json
from dataclasses import dataclass, field
from typing import Any

from copycat.io.http import Application, Message
from copycat.io.transport.local_users import USER_CHECK_SCOPE_KEY
from copycat.web.console import Console

LOCAL = ("127.0.0.1", 40_000)
HOST = "127.0.0.1:5080"


def console_of(cc: Any, *, actions: bool = False) -> Console:
    """A console that everyone may look at."""
    return Console(cc, allow=lambda _scope, action: action is None or actions)


@dataclass
class Response:
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    parts: list[bytes] = field(default_factory=list)

    @property
    def body(self) -> bytes:
        return b"".join(self.parts)

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def json(self) -> Any:
        return json.loads(self.body)


def scope_of(
    path: str = "/",
    *,
    method: str = "GET",
    headers: dict[str, str] | None = None,
    client: tuple[str, int] = LOCAL,
    scheme: str = "http",
    query: str = "",
) -> dict[str, Any]:
    named = {"host": HOST, **(headers or {})}
    return {
        "type": "http",
        "asgi": {"version": "3.0"},
        "http_version": "1.1",
        "method": method,
        "scheme": scheme,
        "path": path,
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "root_path": "",
        "headers": [(name.encode(), value.encode()) for name, value in named.items()],
        "client": client,
        "server": ("127.0.0.1", 5080),
        USER_CHECK_SCOPE_KEY: lambda: "",  # the server's own user
    }


class Call:
    """One request: what the application receives, and what it has sent. `hang_up` is what a caller may do."""

    def __init__(self, *body: bytes) -> None:
        last = len(body) - 1
        self.response = Response()
        self.messages: list[Message] = [
            {"type": "http.request", "body": part, "more_body": number < last} for number, part in enumerate(body)
        ]

    def hang_up(self) -> None:
        self.messages.append({"type": "http.disconnect"})

    async def receive(self) -> Message:
        return self.messages.pop(0)

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self.response.status = message["status"]
            self.response.headers = {name.decode(): value.decode() for name, value in message["headers"]}
        elif message.get("body"):
            self.response.parts.append(message["body"])


async def ask(app: Application, path: str, *, post: Any = None, **more: Any) -> Response:
    """The application's answer. post: a value to send as JSON; more: as for `scope_of`."""
    body = b""
    if post is not None:
        body = json.dumps(post).encode()
        more = {"method": "POST", **more, "headers": {"content-type": "application/json", **more.get("headers", {})}}
    call = Call(body)
    await app(scope_of(path, **more), call.receive, call.send)
    return call.response
