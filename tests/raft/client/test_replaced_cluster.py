"""When a connector concludes that another cluster has replaced its own."""

import asyncio
from random import Random

import pytest

from copycat.errors import AuthenticationError, ConnectError
from copycat.raft.client.connector import Connector
from copycat.raft.client.options import RaftClientOptions
from copycat.raft.protocol.members import Hello, encode_hello
from copycat.testing.simulator.loop import VirtualLoop
from tests.raft.client.loops import LEVELS

OLD, NEW = b"o" * 16, b"n" * 16


class Channel:
    is_closed = False

    def __init__(self, cluster_id):
        self.peer_hello = encode_hello(Hello(role="member", cluster_id=cluster_id, levels=LEVELS))
        self.on_close = []

    def close(self):
        self.is_closed = True


class Pool(dict):
    """The cluster id or the error with which each port answers."""

    async def connect(self, address, _on_frames, timeout):
        if isinstance(answer := self[address.port], bytes):
            return Channel(answer)
        raise answer("refused")


@pytest.mark.parametrize(
    ("first", "second", "is_replaced"),
    [
        (NEW, NEW, True),
        (NEW, ConnectError, True),
        (NEW, OLD, False),
        (NEW, AuthenticationError, False),
        (ConnectError, ConnectError, False),
    ],
)
def test_cluster_is_replaced_only_after_a_session_timeout_without_any_of_its_servers(first, second, is_replaced):
    async def main():
        pool = Pool({1: OLD, 2: OLD})
        options = RaftClientOptions("127.0.0.1:1,127.0.0.1:2", session_timeout=10)
        connector = Connector(options, pool, random=Random(1), on_frames=len, on_connected=int, on_lost=int)
        reports = []
        connector.on_cluster_replaced = reports.append
        running = asyncio.create_task(connector.run())
        await asyncio.sleep(60)
        connector.record_server_response()
        pool.update({1: first, 2: second})
        for seconds in range(30):
            connector.disconnect("has no leader")
            assert seconds > 10 or not reports
            await asyncio.sleep(1)
        assert len(reports) == is_replaced
        assert connector.cluster_id == OLD
        running.cancel()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


@pytest.mark.parametrize("may_switch", [False, True])
def test_other_cluster_at_a_learned_address_is_logged_but_causes_no_switch(may_switch, caplog):
    async def main():
        pool = Pool({1: OLD, 2: OLD})
        options = RaftClientOptions("127.0.0.1:1")
        connector = Connector(options, pool, random=Random(1), on_frames=len, on_connected=int, on_lost=int)
        switches = []
        connector.on_cluster_replaced = switches.append if may_switch else None
        running = asyncio.create_task(connector.run())
        await asyncio.sleep(1)
        connector.record_server_response()
        connector.update_addresses(["127.0.0.1:2"])
        pool.update({1: ConnectError, 2: NEW})
        connector.disconnect("closed the connection")
        await asyncio.sleep(60)
        running.cancel()
        assert switches == []
        assert caplog.text.count("127.0.0.1:2 belongs to another cluster") == (0 if may_switch else 1)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
