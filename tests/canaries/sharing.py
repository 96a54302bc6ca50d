"""Mistakes about who holds a shared directory, and who is dead: looked for by a simulation of their own."""

from tests.canaries.canary import Canary

SHARING = (
    Canary(
        name="A will is not locked for as long as its writer lives",
        module="copycat.shared.files",
        before="self._lock = lock",
        after="lock.close()\nself._lock = lock",
        danger="a living process is taken for dead when another ends, and loses its locks",
        judges=("a will",),
        simulation="shared directory",
    ),
    Canary(
        name="The wills of those who died with the last holder are not read",
        module="copycat.shared.files",
        before=(
            "self._connection = await self._transport.connect(self._address, HELLO, self._on_frames)\n"
            "self.start_scanning()"
        ),
        after="self._connection = await self._transport.connect(self._address, HELLO, self._on_frames)",
        danger="what a killed holder had locked stays locked until its session times out",
        judges=("a will",),
        simulation="shared directory",
    ),
    Canary(
        name="A holder that closes gives up the directory before its server has stopped",
        module="copycat.shared.holder",
        before="held, self.running_replica = self.running_replica, None",
        after="held, self.running_replica = self.running_replica, None\nself._storage.close()",
        danger="two processes write into one log",
        judges=("one holder",),
        simulation="shared directory",
    ),
    Canary(
        name="A holder goes on when its directory is no longer at its path",
        module="copycat.raft.server.disk",
        before="self._on_directory_lost(error)",
        after="self.start()",
        danger="it grants and acknowledges what nobody else will ever see",
        judges=("one directory",),
        simulation="shared directory",
    ),
    Canary(
        name="A keeper does not notice that its last user has gone",
        module="copycat.shared.keeping",
        before="while next(held.live_processes(), None) is not None:",
        after="while True:",
        danger="the directory stays locked for as long as the machine runs",
        judges=("a keeper stays",),
        simulation="shared directory",
    ),
    Canary(
        name="A keeper begins a directory again that was moved away",
        module="copycat.shared.keeping",
        before="if not self._last_will_registry.disk.exists(self._last_will_registry.directory):\n    return False",
        after="",
        danger="acknowledged writes are gone when the directory comes back",
        judges=("one directory",),
        simulation="shared directory",
    ),
)
