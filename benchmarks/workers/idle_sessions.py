"""A helper process that holds idle sessions open until stdin is closed. Usage: `idle_sessions SERVERS COUNT [apart]`.

By default the sessions share their connections. With `apart`, each session has its own connection.
"""

import asyncio
import sys
from contextlib import AsyncExitStack

from copycat.cli.measuring import READY_MESSAGE
from copycat.client import CopycatClient
from copycat.io.transport.tcp import TcpTransport
from copycat.util.loop_thread import new_event_loop

OPEN_BATCH_SIZE = 100  # the number of sessions that are opened concurrently
TIMEOUT_S = 120.0


async def main(servers: str, count: int, *, separate_connections: bool) -> None:
    """Open `count` sessions, spread over the servers, and keep them open until stdin is closed."""
    async with AsyncExitStack() as stack:
        for start in range(0, count, OPEN_BATCH_SIZE):
            transports = [
                TcpTransport() if separate_connections else None for _ in range(min(OPEN_BATCH_SIZE, count - start))
            ]
            clients = [CopycatClient(servers, timeout=TIMEOUT_S, transport=transport) for transport in transports]
            async with asyncio.TaskGroup() as tasks:
                for client in clients:
                    tasks.create_task(client.open())
            for client in clients:
                stack.push_async_exit(client)
        print(READY_MESSAGE, flush=True)
        await asyncio.to_thread(sys.stdin.read)
        stack.pop_all()  # exit without closing the sessions, because closing so many is slow


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(main(sys.argv[1], int(sys.argv[2]), separate_connections=sys.argv[3:] == ["apart"]))
