"""Tests that the simulated transport enforces the limits of the real transport."""

import asyncio

import pytest

from copycat.errors import CopycatError
from copycat.io.transport.frame import HANDSHAKE_BYTES_MAX, MAX_FRAME
from copycat.io.transport.local import LocalTransport
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Connection
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.util.address import Address

PLACE = Address("host-of-nobody", 1)


def ignore(_connection: Connection, _frames: list[bytes]) -> None:
    """Frames are of no interest here."""


@pytest.mark.slow
def test_simulated_transport_enforces_the_real_handshake_and_frame_size_limits() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.client("one")
        await cluster.client("other")
        dialling, listening = (cluster.network.transport(cluster.hosts[name]) for name in ("one", "other"))

        async def meet(hello: int, answer: int) -> Connection:
            """A connection with greetings of so many bytes."""
            server = await listening.listen(PLACE, lambda _hello, _connection: bytes(answer), ignore)
            try:
                return await dialling.connect(PLACE, bytes(hello), ignore)
            finally:
                server.close_nowait()

        connection = await meet(HANDSHAKE_BYTES_MAX, HANDSHAKE_BYTES_MAX - 1)
        with pytest.raises(CopycatError, match=str(MAX_FRAME)):
            connection.send(bytes(MAX_FRAME + 1))
        for hello, answer in ((HANDSHAKE_BYTES_MAX + 1, 1), (1, HANDSHAKE_BYTES_MAX)):
            with pytest.raises(CopycatError):
                await meet(hello, answer)

    simulate(scenario)


def test_tcp_and_local_transports_have_the_same_default_limits() -> None:
    async def limits() -> list[object]:
        return [TcpTransport()._limits, LocalTransport()._limits]

    tcp, local = asyncio.run(limits())
    assert tcp == local
