"""Tests of DNS caching: a slow lookup is shared between callers, and cached addresses are used in the meantime."""

import asyncio
import socket

import pytest

from copycat.io.transport import tcp as names
from copycat.io.transport.tcp import LOOK_UP_SECONDS, NEWEST_SECONDS, Names
from copycat.util.address import Address
from tests.raft.client.loops import now, virtual

HOST = Address("a.example", 5001)


class NameServer:
    """Takes so many seconds for each answer, which is an address or an error."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.seconds = 5.0
        self.answer: str | Exception = "10.0.0.1"
        self.asked = 0
        monkeypatch.setattr(names, "look_up", self.look_up)

    async def look_up(self, _address: Address) -> list[str]:
        self.asked += 1
        await asyncio.sleep(self.seconds)
        if isinstance(self.answer, Exception):
            raise self.answer
        return [self.answer]


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> NameServer:
    return NameServer(monkeypatch)


@virtual
async def test_a_look_up_outlives_whoever_gives_up_and_the_next_one_finds_its_answer(server: NameServer) -> None:
    known = Names()
    for _ in range(2):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(2):
                await known.find(HOST)
    assert await known.find(HOST) == ["10.0.0.1"]
    assert (now(), server.asked) == (5.0, 1)


@virtual
async def test_what_was_found_before_serves_when_no_answer_comes_in_a_moment(server: NameServer) -> None:
    known = Names()
    await known.find(HOST)
    server.answer = "10.0.0.2"
    assert await known.find(HOST) == ["10.0.0.1"]
    assert now() == 5 + NEWEST_SECONDS
    await asyncio.sleep(5)
    server.seconds = 0
    assert await known.find(HOST) == ["10.0.0.2"]
    server.answer = socket.gaierror(socket.EAI_AGAIN, "try again")
    assert await known.find(HOST) == ["10.0.0.2"]


@virtual
async def test_a_name_that_there_is_no_more_is_not_remembered(server: NameServer) -> None:
    known = Names()
    await known.find(HOST)
    server.seconds, server.answer = 0, socket.gaierror(socket.EAI_NONAME, "not known")
    with pytest.raises(socket.gaierror):
        await known.find(HOST)


@virtual
async def test_a_name_server_that_never_answers_is_given_up(server: NameServer) -> None:
    server.seconds = 1e6
    with pytest.raises(TimeoutError):
        await Names().find(HOST)
    assert now() == LOOK_UP_SECONDS


@virtual
async def test_an_address_is_not_looked_up(server: NameServer) -> None:
    assert await Names().find(Address("::1", 5001)) == ["::1"]
    assert server.asked == 0
