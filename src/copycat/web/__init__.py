"""Copycat over HTTP: health checks, metrics, the web console, and a server for etcd clients."""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.web.console import Console
    from copycat.web.metrics import Collector
    from copycat.web.serving import EtcdServer
else:
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "Collector": "copycat.web.metrics",
            "Console": "copycat.web.console",
            "EtcdServer": "copycat.web.serving",
        },
    )

__all__ = ["Collector", "Console", "EtcdServer"]


def __dir__() -> list[str]:
    return __all__
