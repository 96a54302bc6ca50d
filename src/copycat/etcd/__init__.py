"""An etcd-compatible gateway, which lets programs written for etcd run unchanged on a Copycat cluster.

`copycat server ... --etcd 127.0.0.1:2379` serves it on a member. `Etcd(cc)` embeds it in your own service.
"""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.etcd.gateway import Etcd
else:
    __getattr__ = lazy_module_getattr(__name__, {"Etcd": "copycat.etcd.gateway"})

__all__ = ["Etcd"]


def __dir__() -> list[str]:
    return __all__
