"""A server for clients of etcd in a program of one's own, with and without await."""

import asyncio

import pytest

import copycat
from copycat import blocking
from copycat.errors import ConfigurationError
from copycat.testing.processes import free_ports
from copycat.web import EtcdServer
from tests.etcd.caller import text
from tests.etcd.cluster import health, post

ANY_PORT = "127.0.0.1:0"


@pytest.mark.slow
async def test_etcd_server_serves_clients_only_inside_its_async_with_block() -> None:
    async with copycat.open() as cc:
        async with EtcdServer(cc, f"127.0.0.1:{free_ports(1)[0]}") as server:
            port = server.address.port
            assert await asyncio.to_thread(health, port) == b"\x08\x01"
            assert (await asyncio.to_thread(lambda: post(port, "kv/put", key=text("a"))))[0] == 200
        with pytest.raises(ConnectionRefusedError):
            health(port)
        with pytest.raises(ConfigurationError, match="async with"), EtcdServer(cc, ANY_PORT):
            pass


def test_etcd_server_works_with_the_blocking_api() -> None:
    with blocking.open() as cc, EtcdServer(cc, ANY_PORT) as server:
        assert post(server.address.port, "kv/put", key=text("a"))[0] == 200


@pytest.mark.parametrize(
    ("cc", "address", "why"),
    [(None, ANY_PORT, "from copycat.open"), (copycat.open(), "0.0.0.0:2379", "is open to other hosts")],
)
def test_etcd_server_rejects_invalid_arguments(cc: object, address: str, why: str) -> None:
    with pytest.raises(ConfigurationError, match=why):
        EtcdServer(cc, address)
