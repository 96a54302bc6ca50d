"""A broker, result backend and beat scheduler for Celery that need no separate server.

    import copycat.celery
    app = Celery("shop", broker="copycat:///srv/shop/data", backend="copycat:///srv/shop/data")

Importing this module registers the `copycat://` scheme with Celery. The `celery` command imports it through an entry
point, even for users of other brokers, so the classes are loaded on first use.
"""

from typing import TYPE_CHECKING

import celery
from celery.app import utils
from celery.app.backends import BACKEND_ALIASES
from celery.signals import celeryd_init, worker_init
from kombu.transport import TRANSPORT_ALIASES
from kombu.utils.url import maybe_sanitize_url

from copycat.celery import backend_start, pool_exit, restart, role  # noqa: F401  # they connect to signals
from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.celery.broker import CopycatTransport
    from copycat.celery.results import Backend
    from copycat.celery.schedule import Scheduler
else:
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "Backend": "copycat.celery.results",
            "CopycatTransport": "copycat.celery.broker",
            "Scheduler": "copycat.celery.schedule",
        },
    )

__all__ = ["Backend", "CopycatTransport", "Scheduler"]

if celery.VERSION < (5, 4):
    from copycat.plugins import check_framework  # imported late, because it is slow to load

    check_framework(celery, "5.4")

TRANSPORT_ALIASES["copycat"] = "copycat.celery:CopycatTransport"
BACKEND_ALIASES["copycat"] = "copycat.celery:Backend"


def _sanitize_url(url: str | None, *arguments: str, **options: str) -> str | None:
    """Mask the password in a URL for `celery report` and `inspect conf`, but return Copycat URLs unchanged.

    Copycat URLs contain no password, and kombu cannot parse a URL with several servers.
    """
    if isinstance(url, str) and url.startswith("copycat://"):
        return url
    masked: str | None = maybe_sanitize_url(url, *arguments, **options)
    return masked


if not hasattr(utils, "sanitize_url"):  # before Celery 5.7
    utils.maybe_sanitize_url = _sanitize_url


@celeryd_init.connect
@worker_init.connect  # with `broker_transport` alone, this module is imported after the first signal
def _enable_mingle(**options: object) -> None:
    """Enable Celery's mingle step, in which a new worker learns from other workers which tasks were revoked.

    Celery runs this step only for transports that it lists as compatible.
    """
    from celery.worker.consumer.mingle import Mingle  # imported late, because only workers need it

    Mingle.compatible_transports = {*Mingle.compatible_transports, "copycat"}
