"""A cluster that further members can join."""

import asyncio
from typing import Any

from copycat.raft.inquiry import change_members
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL
from copycat.raft.protocol.members import Change, ChangeOutcome, ChangeRequest
from copycat.util.address import Address
from tests.support.loop_cluster import LoopCluster
from tests.support.waiting import wait_until


class GrowingCluster(LoopCluster):
    """Starts with its first `size` members; d to g are there to join."""

    def __init__(self, size: int = 3, **options: Any) -> None:
        super().__init__(7, faulty=True, **options)
        self.first = list(self.members)[:size]

    async def __aenter__(self) -> "GrowingCluster":
        try:
            async with asyncio.TaskGroup() as tasks:
                for name in self.first:
                    tasks.create_task(self.open(name))
        except BaseException:
            await self.close()
            raise
        return self

    async def open(self, name: str, **options: Any) -> None:
        """Open one of the first members, or one again."""
        await self.new_server(name, members=[self.members[each] for each in self.first], **options).open()

    async def join(self, name: str, **options: Any) -> None:
        """Let another member join through those that are up, and wait until it knows a leader."""
        known = [self.members[each] for each in (*self.servers, name)]
        await self.new_server(name, members=known, join=True, **options).open()

    async def ask(self, change: Change, name: str, *, timeout: float = 5.0, incarnation: bytes = b"") -> ChangeOutcome:
        addresses = [Address(self.members[each].host, self.members[each].port) for each in self.servers]
        asked = ChangeRequest(change, name, incarnation, {CORE_LEVEL_NAME: NEWEST_LEVEL})
        return await change_members(self.network.transport("operator"), addresses, asked, timeout)

    def roles(self) -> dict[str, str]:
        return {name: self.status(name).role for name in sorted(self.servers)}

    async def voting(self, *names: str) -> None:
        """Wait until exactly these have a vote, as all of them see it."""

        def is_so() -> bool:
            seen = [server.driver.raft.voters for server in self.servers.values() if server.driver is not None]
            return len(seen) == len(self.servers) and all(voters == names for voters in seen)

        await wait_until(is_so)
