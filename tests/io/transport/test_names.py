"""Tests of DNS caching: a slow lookup is shared between callers, and cached addresses are used in the meantime."""

import asyncio
import socket

import pytest

from copycat.io.transport import tcp as names
from copycat.io.transport.tcp import DNS_REFRESH_TIMEOUT_SECONDS, DNS_TIMEOUT_SECONDS, HostResolver
from copycat.util.address import Address
from tests.support.virtual_time import now, virtual

HOST = Address("a.example", 5001)


class NameServer:
    """Takes so many seconds for each answer, which is an address or an error."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.seconds = 5.0
        self.answer: str | Exception = "10.0.0.1"
        self.asked = 0
        monkeypatch.setattr(names, "resolve_host", self.resolve_host)

    async def resolve_host(self, _address: Address) -> list[str]:
        self.asked += 1
        await asyncio.sleep(self.seconds)
        if isinstance(self.answer, Exception):
            raise self.answer
        return [self.answer]


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> NameServer:
    return NameServer(monkeypatch)


@virtual
async def test_dns_lookup_continues_after_caller_timeout_and_serves_the_next_caller(server: NameServer) -> None:
    known = HostResolver()
    for _ in range(2):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(2):
                await known.resolve(HOST)
    assert await known.resolve(HOST) == ["10.0.0.1"]
    assert (now(), server.asked) == (5.0, 1)


@virtual
async def test_cached_address_is_used_when_dns_is_slow_or_temporarily_failing(server: NameServer) -> None:
    known = HostResolver()
    await known.resolve(HOST)
    server.answer = "10.0.0.2"
    assert await known.resolve(HOST) == ["10.0.0.1"]
    assert now() == 5 + DNS_REFRESH_TIMEOUT_SECONDS
    await asyncio.sleep(5)
    server.seconds = 0
    assert await known.resolve(HOST) == ["10.0.0.2"]
    server.answer = socket.gaierror(socket.EAI_AGAIN, "try again")
    assert await known.resolve(HOST) == ["10.0.0.2"]


@virtual
async def test_cached_address_is_not_used_when_the_name_no_longer_exists(server: NameServer) -> None:
    known = HostResolver()
    await known.resolve(HOST)
    server.seconds, server.answer = 0, socket.gaierror(socket.EAI_NONAME, "not known")
    with pytest.raises(socket.gaierror):
        await known.resolve(HOST)


@virtual
async def test_lookup_times_out_if_dns_never_answers(server: NameServer) -> None:
    server.seconds = 1e6
    with pytest.raises(TimeoutError):
        await HostResolver().resolve(HOST)
    assert now() == DNS_TIMEOUT_SECONDS


@virtual
async def test_ip_address_literal_skips_dns_lookup(server: NameServer) -> None:
    assert await HostResolver().resolve(Address("::1", 5001)) == ["::1"]
    assert server.asked == 0
