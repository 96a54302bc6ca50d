"""What a client does over a bad link to a real server, and how long a bare socket takes to carry the same bytes there.

Each client holds a lock meanwhile, which must still be held afterwards. All of it happens within `slow_names`.
"""

import asyncio
import random
import socket
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.testing.processes import free_ports
from copycat.util.address import Address
from copycat_trials.chaos.proxy import Link
from tests.support.certificates import Certificates

MEGABIT = 1_000_000 / 8
SLOW_NAME = "slow.test"
LOOK_UP_TIME = 5.0
"""What glibc waits for the first of two name servers before it asks the second."""


@dataclass(frozen=True, slots=True)
class Situation:
    """A client sends a value of so many bytes, or gets one, after something has happened to its link.

    least: seconds that it must take. is_new: it does not know the server yet, so that its time includes finding it.
    """

    happens: Callable[[Link], Awaitable[None]]
    least: float
    sends: int = 1
    gets: int = 0
    is_new: bool = False


async def narrow(link: Link) -> None:
    link.bytes_per_second = MEGABIT


async def far(link: Link) -> None:
    link.delay = 0.1


async def restart(link: Link) -> None:
    link.refuse()
    asyncio.get_running_loop().call_later(0.2, lambda: asyncio.ensure_future(link.start()))


async def nothing(link: Link) -> None:
    """The name of the server is slow enough."""


SITUATIONS = {
    "puts 300 KB over 1 Mbit/s": Situation(narrow, 2.3, sends=300_000),
    "gets 300 KB over 1 Mbit/s": Situation(narrow, 2.3, gets=300_000),
    "puts 1 byte, 200 ms away": Situation(far, 0.2),
    "puts 1 byte through a balancer that restarts": Situation(restart, 0.1),
    "opens, and puts 1 byte, while each name takes 5 s": Situation(nothing, LOOK_UP_TIME, is_new=True),
}


async def by_client(situation: Situation, directory: Path, *, tls: bool) -> float:
    """How long the client's call takes, in seconds. Raises LockLostError if the client lost its lock."""
    certificates = Certificates(directory) if tls else None
    member = f"a=127.0.0.1:{free_ports(1)[0]}"
    secured = certificates.member("a") if certificates else None
    async with (
        copycat.open(directory / "data", id="a", members=member, tls=secured),
        linked(Address.parse(member.partition("=")[2])) as link,
    ):
        host = SLOW_NAME if situation.is_new else link.address.host
        url = f"copycat://{host}:{link.address.port}?only"
        began = time.monotonic()
        async with copycat.open(url, timeout=60, tls=certificates.user("x") if certificates else None) as cc:
            lock = await cc.create("lock", DistributedLock)
            values = await cc.create("map", DistributedMap[str, bytes])
            async with lock.hold():
                await values.put("k", bytes(situation.gets))
                await situation.happens(link)
                if not situation.is_new:
                    began = time.monotonic()
                await (values.get("k") if situation.gets else values.put("k", bytes(situation.sends)))
                return time.monotonic() - began


async def by_socket(situation: Situation) -> float:
    """How long a connection takes, in seconds, to carry that many bytes one way, and the answer back."""
    question, answer = max(1, situation.sends), max(1, situation.gets)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                await reader.readexactly(question)
                writer.write(bytes(answer))
        except asyncio.IncompleteReadError, ConnectionError:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server, linked(Address("127.0.0.1", server.sockets[0].getsockname()[1])) as link:
        began = time.monotonic()
        host = await look_up(SLOW_NAME) if situation.is_new else link.address.host
        reader, writer = await asyncio.open_connection(host, link.address.port)
        await situation.happens(link)
        if not situation.is_new:
            began = time.monotonic()
        while True:
            try:
                writer.write(bytes(question))
                await reader.readexactly(answer)
                break
            except asyncio.IncompleteReadError, ConnectionError:
                writer.close()
                reader, writer = await connect_again(link.address)
        took = time.monotonic() - began
        writer.close()
    return took


async def connect_again(address: Address) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """A connection, as soon as there can be one."""
    while True:
        try:
            return await asyncio.open_connection(address.host, address.port)
        except ConnectionError:
            await asyncio.sleep(0.01)


async def look_up(name: str) -> str:
    search = partial(socket.getaddrinfo, name, 1, type=socket.SOCK_STREAM)
    return str((await asyncio.to_thread(search))[0][4][0])


@asynccontextmanager
async def linked(target: Address) -> AsyncGenerator[Link]:
    """A good link to there, until something happens to it."""
    link = Link("client", free_ports(1)[0], target, random=random.Random(1))
    await link.start()
    try:
        yield link
    finally:
        await link.close()


@contextmanager
def slow_names() -> Iterator[None]:
    """The one name of this network takes its time; addresses and other names do not."""
    known = socket.getaddrinfo

    def find(host: Any, *rest: Any, **options: Any) -> Any:
        if host != SLOW_NAME:
            return known(host, *rest, **options)
        time.sleep(LOOK_UP_TIME)
        return known("127.0.0.1", *rest, **options)

    with mock.patch.object(socket, "getaddrinfo", find):
        yield
