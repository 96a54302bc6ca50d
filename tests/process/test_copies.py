"""Tests that a server with a rolled-back or wiped data directory reports the problem and does not vote."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from copycat.io.transport.frame import FrameDecoder
from copycat.raft.inquiry import fetch_member_status
from copycat.raft.protocol.members import Member
from copycat.raft.protocol.message_wire import decode_message
from copycat.raft.protocol.wire import Tag
from copycat.raft.server.storage.disk import HALTED_EXIT_STATUS
from copycat.testing.processes import LOOPBACK, free_ports
from tests.support.process_cluster import QUICK, Numbers, ProcessCluster, client_of, started

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]


class VoteRecordingCluster(ProcessCluster):
    """What is said to b goes through a tap, which has b's address: the answers to polls and votes are kept."""

    def __init__(self, directory: Path, size: int = 3, **more: Any) -> None:
        super().__init__(directory, size, **more)
        self._behind = self.members["b"]
        (self._tap_port,) = free_ports(1)
        self.members["b"] = Member("b", LOOPBACK, self._tap_port)
        self.granted: list[bool] = []
        self._watching = 0  # connections

    def command(self, name: str) -> list[str]:
        command = super().command(name)
        return [*command, "--listen", f"{self._behind.host}:{self._behind.port}"] if name == "b" else command

    async def tap(self) -> asyncio.Server:
        return await asyncio.start_server(self._connect, LOOPBACK, self._tap_port)

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            back, forth = await asyncio.open_connection(self._behind.host, self._behind.port)
        except OSError:
            writer.close()
            return
        decoder = FrameDecoder(1 << 24)

        def watch(data: bytes) -> None:
            for frame in decoder.feed(data):
                if frame[0] in (Tag.PRE_VOTE_RESPONSE, Tag.VOTE_RESPONSE):
                    self.granted.append(decode_message(frame).granted)  # type: ignore[union-attr]  # by its tag

        self._watching += 1
        try:
            await asyncio.gather(_pump(reader, forth, watch), _pump(back, writer, lambda _data: None))
        finally:
            self._watching -= 1

    async def forget_votes(self) -> None:
        """Forget the answers of the killed servers, including those that the tap has not read yet."""

        async def is_drained() -> dict[str, Any] | None:
            return None if self._watching else {}

        await self.wait_until(is_drained, "the tap's connections to end")
        self.granted.clear()


async def _pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter, watch: Any) -> None:
    try:
        while data := await source.read(1 << 16):
            watch(data)
            sink.write(data)
            await sink.drain()
    except OSError:
        pass
    finally:
        sink.close()


@asynccontextmanager
async def tapped(directory: Path) -> AsyncIterator[VoteRecordingCluster]:
    """A cluster that has a leader, with the tap there before the servers are."""
    cluster = VoteRecordingCluster(directory, options=QUICK)
    async with await cluster.tap(), started(cluster):
        yield cluster


async def write(cluster: ProcessCluster, value: int) -> None:
    async with client_of(cluster) as client:
        numbers = await client.create("numbers", Numbers)
        await numbers.put("n", value)


async def test_rolled_back_member_does_not_vote_until_it_has_caught_up(tmp_path: Path) -> None:
    async with tapped(tmp_path) as cluster:
        await write(cluster, 1)
        await cluster.stop("c")
        shutil.copytree(tmp_path / "c", tmp_path / "copy")
        cluster.start(["c"])
        await cluster.wait_for_leader()
        await write(cluster, 2)
        cluster.kill()
        shutil.rmtree(tmp_path / "c")
        shutil.copytree(tmp_path / "copy", tmp_path / "c")
        await cluster.forget_votes()

        cluster.start(["b", "c"])  # c's vote would be enough for b

        async def asked_often() -> dict[str, Any] | None:
            return {} if len(cluster.granted) >= 3 else None

        await cluster.wait_until(asked_often, "c to be asked for its vote")
        assert not any(cluster.granted)
        assert (await fetch_member_status(cluster.members["c"], 150.0))["role"] == "passive"
        said = cluster.log_file("c").read_text()
        assert f"c: the data in {tmp_path / 'c'} is an older copy, or lacks what was there: b knows of a" in said
        assert "It has no vote until a leader has given it all it lacks" in said

        cluster.start(["a"])
        await cluster.wait_for_leader()

        async def counts_again() -> dict[str, Any] | None:
            status = await fetch_member_status(cluster.members["c"], 150.0)
            return status if status.get("role") in ("follower", "leader") else None

        await cluster.wait_until(counts_again, "c to be refilled")
        cluster.kill(["a"])
        await cluster.wait_for_leader(["b", "c"])
        async with client_of(cluster) as client:
            assert await (await client.create("numbers", Numbers)).get("n") == 2


async def test_member_with_wiped_directory_halts_without_voting(
    tmp_path: Path,
) -> None:
    async with tapped(tmp_path) as cluster:
        await write(cluster, 1)
        cluster.kill()
        shutil.rmtree(tmp_path / "c")
        await cluster.forget_votes()
        cluster.start(["b", "c"])
        assert await cluster.ended("c") == HALTED_EXIT_STATUS
        assert cluster.granted == []
        assert "c's directory is new, but cluster " in cluster.log_file("c").read_text()
        assert "knows another c: remove c, then join under a new id" in cluster.log_file("c").read_text()
        assert (await fetch_member_status(cluster.members["b"], 150.0))["leader"] is None

        cluster.start(["a"])  # two remember
        await cluster.wait_for_leader(["a", "b"])
