"""Tests that the simulated transport enforces the limits of the real transport."""

import asyncio

import pytest

from copycat.errors import CopycatError
from copycat.io.transport.frame import MAX_FRAME, MAX_GREETING
from copycat.io.transport.local import LocalTransport
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Connection
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.util.address import Address

PLACE = Address("host-of-nobody", 1)


def ignore(_connection: Connection, _frames: list[bytes]) -> None:
    """Frames are of no interest here."""


def test_greetings_and_frames_have_the_limits_of_the_real_transport() -> None:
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

        connection = await meet(MAX_GREETING, MAX_GREETING - 1)
        with pytest.raises(CopycatError, match=str(MAX_FRAME)):
            connection.send(bytes(MAX_FRAME + 1))
        for hello, answer in ((MAX_GREETING + 1, 1), (1, MAX_GREETING)):
            with pytest.raises(CopycatError):
                await meet(hello, answer)

    simulate(scenario)


def test_the_limits_are_the_same_by_default() -> None:
    async def limits() -> list[object]:
        return [TcpTransport()._limits, LocalTransport()._limits]

    tcp, local = asyncio.run(limits())
    assert tcp == local
