"""`copycat console`: serves the web console on any computer, with the rights of the user's certificate."""

import asyncio
import secrets
from argparse import ArgumentTypeError, Namespace
from contextlib import AsyncExitStack
from typing import Final, Self

from copycat.cli.command import (
    ADDRESSES_ARGUMENT,
    CLUSTER_SETTINGS,
    Argument,
    Subcommand,
    TextFormatter,
    log_to_stderr,
    print_result,
)
from copycat.cli.servers import open_cluster_location, require_cluster_location
from copycat.cli.service import Service
from copycat.client import CopycatClient
from copycat.io.http import Application, HttpError, Receive, Scope, Send, send_error
from copycat.util.address import Address
from copycat.web.console import Console, allow_local_requests
from copycat.web.serving import HttpServer

LISTEN_HOST: Final = "127.0.0.1"
PORT: Final = 5080
PORT_MAX: Final = 65_535

EPILOG = """\
example: copycat console --members 10.0.0.1:5001,10.0.0.2:5001,10.0.0.3:5001 --tls ann.pem

Open the printed address in a browser on this computer; connections from other computers are refused. Its random path
keeps the other users of this computer out, and changes with each start. The page shows the data that the certificate's
user may see, even while the cluster has no leader. The command runs until interrupted, and needs uvicorn.

JSON: url.

exit status: 0 interrupted; 1 could not start (see the message); 2 usage error; 3 the cluster refuses this user.
"""


class ClientWithoutOpenTimeout(CopycatClient):
    """A client whose `open` waits indefinitely for a leader, while the console shows why there is no leader."""

    async def open(self) -> Self:
        """Open the session without a timeout."""
        await self._session.open(None)
        return self


class SecretPathApplication:
    """An ASGI application that serves `application` only below a random path.

    Every user of the computer can connect to the port. The path is the login of the user to whom it was printed.
    """

    def __init__(self, application: Application) -> None:
        self._application = application
        self.path = f"/{secrets.token_hex(16)}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        if scope["type"] != "http":
            return
        first_segment = "/".join(scope["path"].split("/")[:2])
        if secrets.compare_digest(first_segment.encode(errors="replace"), self.path.encode()):
            await self._application({**scope, "root_path": self.path}, receive, send)
        else:
            await send_error(send, HttpError(404, "open the address that `copycat console` printed at its start"))


class ConsoleService(Service):
    """Serves the web console until the process receives a signal."""

    def __init__(self, options: Namespace) -> None:
        super().__init__(until_eof=False)
        self._options = options
        self._exit_stack = AsyncExitStack()

    async def start(self) -> None:
        options = self._options
        stack = self._exit_stack
        members, client_options = await stack.enter_async_context(open_cluster_location(options))
        client = ClientWithoutOpenTimeout(members, **client_options)
        site = SecretPathApplication(Console(client, allow=allow_local_requests(actions=options.actions)))
        server = HttpServer(site, Address(LISTEN_HOST, options.port))
        server.start()
        stack.push_async_callback(server.stop)
        url = f"http://{server.address}{site.path}/"
        print_result(options, f"the console is at {url}", {"url": url})
        await stack.enter_async_context(client)

    async def close(self) -> None:
        await self._exit_stack.aclose()


def _parse_port(text: str) -> int:
    """Parse a port number for argparse, raising ArgumentTypeError if it is invalid."""
    if not (text.isascii() and text.isdigit() and int(text) <= PORT_MAX):
        raise ArgumentTypeError(f"{text!r} is not a port from 0 to {PORT_MAX}")
    return int(text)


@Subcommand(
    summary="show the cluster in a browser on this computer",
    settings=CLUSTER_SETTINGS,
    epilog=EPILOG,
    arguments=(
        ADDRESSES_ARGUMENT,
        Argument(
            "--port", type=_parse_port, default=PORT, help=f"the local port (default: {PORT}); 0 picks a free port"
        ),
        Argument(
            "--actions",
            action="store_true",
            help="let the page transfer leadership and end sessions, if the user has the required right",
        ),
        Argument("--json", action="store_true", help="print the address as a JSON object"),
    ),
)
def console(options: Namespace) -> int:
    """Serve the web console until the process receives a signal."""
    require_cluster_location(options)
    log_to_stderr("error", TextFormatter(CLUSTER_SETTINGS))
    asyncio.run(ConsoleService(options).run())
    return 0
