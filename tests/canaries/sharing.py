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
        module="copycat.raft.server.storage.disk",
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

FAST_PATHS = (
    Canary(
        name="A result that is sent with its unlock does not need the marker",
        module="copycat.function_cache.computation",
        before='return self._write_with_lock(PUT_IF_PRESENT, data, ttl, RELEASE_IF_HELD, (self.token,), "replace")',
        after=(
            "from copycat.collections.cache import PUT\n"
            'return self._write_with_lock(PUT, data, ttl, RELEASE_IF_HELD, (self.token,), "replace")'
        ),
        danger="a result that was computed before an invalidation is stored after it",
        judges=("after the invalidation",),
        simulation="cached function",
    ),
    Canary(
        name="A result that is sent with its unlock has no time to live",
        module="copycat.function_cache.computation",
        before='return self._write_with_lock(PUT_IF_PRESENT, data, ttl, RELEASE_IF_HELD, (self.token,), "replace")',
        after='return self._write_with_lock(PUT_IF_PRESENT, data, None, RELEASE_IF_HELD, (self.token,), "replace")',
        danger="a cached function returns an old result for ever",
        judges=("outlived its time to live",),
        simulation="cached function",
    ),
    Canary(
        name="A call that is cancelled before its lock is granted does not withdraw the request",
        module="copycat.function_cache.computation",
        before="if self.token is None and self._atomic_request_id is None:",
        after="if self.token is None:",
        danger="all later calls wait for a computation that does not exist",
        judges=("is held after its call has ended",),
        simulation="cached function",
    ),
    Canary(
        name="A result is stored together with the release of a lock that is lost",
        module="copycat.coordination.locks",
        before=(
            "executor.register_command("
            "RELEASE_IF_HELD, self._release, check=self._check_token, since=3, needs=Right.LOCK)"
        ),
        after=(
            "executor.register_command("
            "RELEASE_IF_HELD, self._release, check=lambda *_: None, since=3, needs=Right.LOCK)"
        ),
        danger="a paused caller replaces the marker of the call that took over with an invalidated result",
        judges=("after the invalidation",),
        simulation="cached function",
    ),
    Canary(
        name="A partial query does not compare the versions of the known keys again",
        module="copycat.shared.local_reads",
        before=(
            "found = [result if words[own] + words[whole] == seen else MISS for result, own, whole, seen in answers]"
        ),
        after="found = [result for result, _, _, _ in answers]",
        danger="get_many combines values from before a write or an expiry with values from after it",
        judges=("a partial query",),
        simulation="get_many",
    ),
    Canary(
        name="A partial query trusts the table of a former serving process",
        module="copycat.shared.local_reads",
        before="return MISS if is_partial and (MISS in found or not self._is_served(view)) else found",
        after="return MISS if is_partial and MISS in found else found",
        danger="get_many combines values from before a takeover with values from after it",
        judges=("a partial query",),
        simulation="get_many",
    ),
)
"""Mistakes in a cached function's miss and in `get_many`. See `tools.host_simulator.caches`."""
