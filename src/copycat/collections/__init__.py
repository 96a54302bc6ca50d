"""Replicated maps, sets and caches."""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.collections.cache import CacheFigures, DistributedCache
    from copycat.collections.map import DistributedMap, MapWatch
    from copycat.collections.set import DistributedSet, SetChange, SetMirror, SetWatch
    from copycat.collections.watching import Listing, MapChange, MapMirror
else:  # import each module only when it is first used
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "CacheFigures": "copycat.collections.cache",
            "DistributedCache": "copycat.collections.cache",
            "DistributedMap": "copycat.collections.map",
            "DistributedSet": "copycat.collections.set",
            "Listing": "copycat.collections.watching",
            "MapChange": "copycat.collections.watching",
            "MapMirror": "copycat.collections.watching",
            "MapWatch": "copycat.collections.map",
            "SetChange": "copycat.collections.set",
            "SetMirror": "copycat.collections.set",
            "SetWatch": "copycat.collections.set",
        },
    )

__all__ = [
    "CacheFigures",
    "DistributedCache",
    "DistributedMap",
    "DistributedSet",
    "Listing",
    "MapChange",
    "MapMirror",
    "MapWatch",
    "SetChange",
    "SetMirror",
    "SetWatch",
]


def __dir__() -> list[str]:
    return __all__
