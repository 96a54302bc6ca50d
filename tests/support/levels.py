"""The versions of the built-in types in releases before 0.18, for tests of what their log entries do."""

from collections.abc import Mapping
from typing import Final

from copycat.raft.protocol.levels import BUILTIN_TYPE_PREFIX, cap_levels

VERSIONS_ADDED_BY_LEVEL: Final[Mapping[int, Mapping[str, int]]] = {
    10: {"map": 2, "set": 2, "value": 2},
    16: {"cache": 3, "counter": 2, "etcd": 2, "map": 3, "queue": 3, "set": 3, "topic": 2, "value": 3},
    19: {"cache": 4, "map": 4, "queue": 4, "set": 4},
    22: {"cache": 5, "election": 2, "lock": 2, "locks": 2, "queue": 5, "read_write_lock": 2, "semaphore": 2},
    27: {"cache": 6, "queue": 6},
    33: {},
}
"""The versions that releases added, by the highest level of the release, oldest first."""


def released_levels(levels: Mapping[str, int], level: int) -> dict[str, int]:
    """Return `levels` as they were in a cluster that the first release which supported `level` held at that level."""
    capped = cap_levels(levels, level)
    versions: dict[str, int] = {}
    for highest, added in VERSIONS_ADDED_BY_LEVEL.items():
        versions |= {BUILTIN_TYPE_PREFIX + name: version for name, version in added.items()}
        if level <= highest:
            return {
                name: min(each, versions.get(name, 1)) if name.startswith(BUILTIN_TYPE_PREFIX) else each
                for name, each in capped.items()
            }
    return capped
