"""The Raft layer: consensus, sessions and state machines. It can be used without the resource layer.

Example:
    servers = [RaftServer(member, members, Bank, storage=Storage(directory)) for …]
    async with RaftClient(members) as client:
        await client.submit(Deposit("ann", 5))
"""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.raft.client.client import RaftClient
    from copycat.raft.client.options import ClientState, Recovery
    from copycat.raft.client.submitter import CopycatFuture
    from copycat.raft.core.config import RaftConfig
    from copycat.raft.server.options import ServerLimits
    from copycat.raft.server.server import RaftServer
    from copycat.raft.server.status import Status
else:
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "ClientState": "copycat.raft.client.options",
            "CopycatFuture": "copycat.raft.client.submitter",
            "RaftClient": "copycat.raft.client.client",
            "RaftConfig": "copycat.raft.core.config",
            "RaftServer": "copycat.raft.server.server",
            "Recovery": "copycat.raft.client.options",
            "ServerLimits": "copycat.raft.server.options",
            "Status": "copycat.raft.server.status",
        },
    )

__all__ = [
    "ClientState",
    "CopycatFuture",
    "RaftClient",
    "RaftConfig",
    "RaftServer",
    "Recovery",
    "ServerLimits",
    "Status",
]


def __dir__() -> list[str]:
    return __all__
