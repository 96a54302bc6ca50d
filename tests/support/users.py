"""A cluster with the built-in resources, whose network gives each caller the identity of a certificate."""

from typing import Any

from copycat.builtin_resources import make_server
from copycat.client import CopycatClient
from copycat.io.transport.transport import Principal, Role
from copycat.raft.server.server import RaftServer
from tests.support.loop_cluster import LoopCluster

ADMIN = "admin"


class ClusterOfUsers(LoopCluster):
    """Its members have certificates of members; whoever is asked for by name has one of a user, unless `is_plain`."""

    def __init__(self, size: int = 3, **options: Any) -> None:
        super().__init__(size, make=make_server, **options)
        for name in self.members:
            self.network.principals[name] = Principal(Role.MEMBER, name, f"0{ord(name):X}")
        self.users: list[CopycatClient] = []

    async def user(
        self, name: str, *, to: str = "", serial: str = "01", is_plain: bool = False, **options: Any
    ) -> CopycatClient:
        """A client of this user, open: of one member, or of any."""
        client = self.new_user(name, to=to, serial=serial, is_plain=is_plain, **options)
        return await client.open()

    def new_user(
        self, name: str, *, to: str = "", serial: str = "01", is_plain: bool = False, **options: Any
    ) -> CopycatClient:
        """The same, not open yet."""
        if is_plain:
            self.network.principals.pop(name, None)
        else:
            self.network.principals[name] = Principal(Role.USER, name, serial)
        members = [self.members[to]] if to else list(self.members.values())
        # With one address, it is to stay with that member.
        options = {"session_timeout": 3.0, "timeout": 10.0, "discover": not to, **options}
        client = CopycatClient(members, transport=self.network.transport(name), **options)
        self.users.append(client)
        return client

    async def close(self) -> None:
        for client in self.users:
            await client.close()
        await super().close()

    def server(self, name: str) -> RaftServer:
        return self.servers[name]
