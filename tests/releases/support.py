"""Clusters of processes of two releases, and clients of both releases that write to them."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tools.release.released import HERE, Release

from copycat.cli.writers import AckTracker, ResultRow, Writer, WriteRate
from copycat.raft.inquiry import StatusByMember, fetch_cluster_status, summary
from copycat.raft.protocol.levels import CORE_LEVEL_NAME
from copycat.testing.processes import WAIT_TIMEOUT_S
from copycat.util.address import Address
from tests.support.process_cluster import SESSION_SECONDS, ChangingCluster

OPTIONS = ("--check-interval", "1", "--snapshot-log-size", "1")
"""Server flags for frequent state checks and early snapshots."""


class MixedCluster(ChangingCluster):
    """A cluster with one member per given release. A change to `releases` applies when the member next starts."""

    def __init__(self, directory: Path, releases: Sequence[Release]) -> None:
        super().__init__(directory, len(releases), options=OPTIONS)
        self.releases = dict(zip(self.members, releases, strict=True))

    def environment(self, name: str) -> dict[str, str]:
        return self.releases[name].environment()

    def join(self, name: str, port: int, *, release: Release = HERE) -> None:
        self.releases[name] = release
        super().join(name, port)

    def members_running(self, release: Release) -> list[str]:
        """Return the names of the members that run `release`."""
        return [name for name, running in self.releases.items() if running is release]

    async def switch(self, name: str, release: Release) -> None:
        """Stop a member, start it with `release`, and wait until all members follow one leader."""
        assert await self.stop(name) == 0
        self.releases[name] = release
        self.start([name])
        await self.wait_for_leader()

    async def levels(self) -> set[int]:
        """Return the values that the running members report for Copycat's level."""
        return {each.get("levels", {}).get(CORE_LEVEL_NAME, 1) for each in (await self.query_statuses()).values()}

    async def wait_for_level(self, level: int) -> None:
        """Wait until all running members are at this level."""

        async def is_reached() -> dict[str, Any] | None:
            return {} if await self.levels() == {level} else None

        await self.wait_until(is_reached, f"level {level}")

    async def make_leader(self, name: str) -> None:
        """Transfer leadership to a member, using the code of its own release. Retry until it is the leader."""
        await self.wait_for_leader()
        module = self.releases[name].module
        members, transport = module("raft.protocol.members"), module("io.transport.tcp").TcpTransport()
        addresses = [Address(member.host, member.port) for member in self.members.values()]
        request = members.ChangeRequest(members.Change.TRANSFER, name)

        async def leads() -> dict[str, Any] | None:
            cluster = summary(await self.query_statuses())
            if cluster["leader"] == name:
                return cluster
            await module("raft.inquiry").change_members(transport, addresses, request, WAIT_TIMEOUT_S)
            return None

        try:
            await self.wait_until(leads, f"{name} to lead")
        finally:
            await transport.close()

    async def wait_for_equal_states(self, *, allows_repairs: bool = False) -> None:
        """Wait until every member has passed a state check that covers the end of the log."""
        end = max(status["last_index"] for status in (await self.query_statuses()).values())

        async def checked() -> dict[str, Any] | None:
            answers = await self.query_statuses()
            return answers if all(each.get("checked_index", 0) >= end for each in answers.values()) else None

        await self.wait_until(checked, "the members to find their states equal")
        repaired = [name for name in self.members if "replaced its state" in self.log_file(name).read_text()]
        assert allows_repairs or repaired == []


class Load:
    """Clients that write continuously. Each put returns the previous value: see `copycat.cli.writers`."""

    def __init__(self, cluster: MixedCluster, writers: Sequence[Writer]) -> None:
        self.pace = WriteRate(batch=10, rest=0.005)
        self._cluster = cluster
        self._writers = writers
        self._trackers = [AckTracker() for _ in writers]

    async def run(self) -> None:
        """Write until `pace.is_over` is set."""
        await asyncio.gather(
            *(writer.run(self.pace, tracker) for writer, tracker in zip(self._writers, self._trackers, strict=True))
        )

    async def wait_for_writes(self, count: int = 50) -> None:
        """Wait until `count` more puts of each client have been acknowledged."""
        wanted = [tracker.acknowledged + count for tracker in self._trackers]

        async def has_progressed() -> dict[str, Any] | None:
            is_reached = all(
                tracker.acknowledged >= target for tracker, target in zip(self._trackers, wanted, strict=True)
            )
            return {} if is_reached else None

        await self._cluster.wait_until(has_progressed, "writes of every client to be acknowledged")


@asynccontextmanager
async def writing(cluster: MixedCluster, releases: Iterable[Release], **options: Any) -> AsyncIterator[Load]:
    """Write with one client per release until the block ends.

    Each client then verifies that every acknowledged write of all clients took effect exactly once.
    """
    writers = {release: await _open_writer(cluster, release, options) for release in releases}
    load = Load(cluster, list(writers.values()))
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(load.run())
            yield load
            load.pace.is_over = True
        for release, reader in writers.items():
            for writer in writers.values():
                assert writer.unacknowledged == 0
                for row in await release.module("cli.writers").read_back(reader.client, writer):
                    assert row.acknowledged > 0
                    assert ResultRow(row.acknowledged, row.found, row.lost, row.duplicated) == ResultRow(
                        row.acknowledged, row.acknowledged
                    )
    finally:
        await asyncio.gather(*(writer.client.close() for writer in writers.values()))


async def _open_writer(cluster: MixedCluster, release: Release, options: Mapping[str, Any]) -> Writer:
    opened = {"session_timeout": SESSION_SECONDS, "timeout": None, **options}
    client = release.module("client").CopycatClient(cluster.addresses, **opened)
    await client.open()
    name = " ".join([str(release), *options])
    values = await client.create(name, release.module("collections").DistributedMap[str, str])
    writer: Writer = release.module("cli.writers").Writer(name, client, values)
    return writer


class MovingCluster(MixedCluster):
    """A cluster in which each member can have its own flags."""

    def __init__(self, directory: Path, old: Release) -> None:
        super().__init__(directory, [old] * 3)
        self.tls: str | None = None  # the certificate for status requests
        self.own: dict[str, list[str]] = {name: [] for name in self.members}

    def command(self, name: str) -> list[str]:
        return [*super().command(name), *self.own[name]]

    async def query_statuses(self) -> StatusByMember:
        return await fetch_cluster_status(list(self.members.values()), self._status_timeout_s, self.tls)

    async def restart(self, name: str, *options: str) -> None:
        """Restart a member on the current release, with these flags."""
        self.own[name] = list(options)
        await self.switch(name, HERE)
