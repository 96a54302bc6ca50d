"""Measure what the check of the caller's user adds to the set-up of a connection to a loopback port without TLS.

    python -m benchmarks.user_check [--connections 1000] [--sockets 10000] [--asyncio]

Two members run in this process, one of them with `insecure=True`, which skips the check. The program connects to each
in turn, and prints the median CPU time of both ends: until a client can send its first call, and until the member has
answered the hello. It does so once alone, and once beside many other sockets of its own.
"""

import argparse
import asyncio
import socket
import time
from contextlib import AsyncExitStack, ExitStack
from statistics import median

import copycat
from copycat.builtin_resources import make_server
from copycat.io.transport.tcp import TcpTransport
from copycat.raft.protocol.members import Hello, encode_hello
from copycat.testing.processes import free_ports
from copycat.util import system
from copycat.util.address import Address
from copycat.util.loop_thread import new_event_loop

LOOPBACK = "127.0.0.1"
HELLO = encode_hello(Hello(role="client"))


async def shake_hands(transport: TcpTransport, address: Address) -> float:
    began = time.process_time()
    connection = await transport.connect(address, HELLO, lambda _connection, _frames: None)
    seconds = time.process_time() - began
    connection.close()
    return seconds


async def open_client(_transport: TcpTransport, address: Address) -> float:
    began = time.process_time()
    async with copycat.open(f"copycat://{address}"):
        return time.process_time() - began


SETUPS = {"client": open_client, "handshake": shake_hands}


async def measure(setup: str, transport: TcpTransport, addresses: list[Address], connections: int) -> list[float]:
    """Return the median microseconds of a set-up at each address."""
    seconds: dict[Address, list[float]] = {each: [] for each in addresses}
    for number in range(connections):
        for address in addresses[:: 1 if number % 2 else -1]:
            seconds[address].append(await SETUPS[setup](transport, address))
            for _ in range(5):  # both ends close before the next measurement
                await asyncio.sleep(0)
    return [1e6 * median(each) for each in seconds.values()]


def open_sockets(ends: ExitStack, count: int) -> None:
    """Open `count` sockets, as the two ends of idle connections."""
    listener = ends.enter_context(socket.create_server((LOOPBACK, 0)))
    for _ in range(count // 2):
        ends.enter_context(socket.create_connection(listener.getsockname()))
        ends.enter_context(listener.accept()[0])


async def run(connections: int, sockets: int) -> None:
    addresses = [Address(LOOPBACK, port) for port in free_ports(2)]
    async with AsyncExitStack() as ends:
        client = TcpTransport()
        ends.push_async_callback(client.close)
        for address, insecure in zip(addresses, (True, False), strict=True):
            transport = TcpTransport(insecure=insecure)
            ends.push_async_callback(transport.close)
            server = make_server("a", f"a={address}", transport=transport)
            ends.push_async_callback(server.close)
            await server.open()
        print("set-up      other sockets   unchecked    checked   added")
        for count in (0, sockets):
            with ExitStack() as others:
                open_sockets(others, count)
                for setup in SETUPS:
                    unchecked, checked = await measure(setup, client, addresses, connections)
                    added = checked / unchecked - 1
                    print(f"{setup:9}   {count:13,}   {unchecked:6.0f} µs   {checked:5.0f} µs   {added:5.1%}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--connections", type=int, default=1000, help="the connections to each member in each row")
    parser.add_argument("--sockets", type=int, default=10_000, help="the other sockets in the second row")
    parser.add_argument("--asyncio", action="store_true", help="use asyncio's event loop, even if uvloop is installed")
    options = parser.parse_args()
    system.raise_open_file_limit()
    with asyncio.Runner(loop_factory=None if options.asyncio else new_event_loop) as runner:
        runner.run(run(options.connections, options.sockets))


if __name__ == "__main__":
    main()
