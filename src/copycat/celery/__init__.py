"""Celery without a server beside it: broker, results and schedule on Copycat.

    import copycat.celery
    app = Celery("shop", broker="copycat:///srv/shop/data", backend="copycat:///srv/shop/data")

Importing this makes `copycat://` known to Celery. The `celery` command imports it through an entry point, also
for users of other brokers, so the classes are loaded when they are first used.
"""

import copycat  # noqa: F401  # first: see there what happens if a file of this folder is run

# isort: split

from typing import TYPE_CHECKING, Any

import celery
from celery.app import utils
from celery.app.backends import BACKEND_ALIASES
from celery.signals import celeryd_init, worker_init
from kombu.transport import TRANSPORT_ALIASES
from kombu.utils.url import maybe_sanitize_url

from copycat.celery import role  # noqa: F401  # it must get the signals of a worker that starts
from copycat.util.lazy_import import load_later

if TYPE_CHECKING:
    from copycat.celery.broker import CopycatTransport
    from copycat.celery.results import Backend
    from copycat.celery.schedule import Scheduler
else:
    __getattr__ = load_later(
        __name__,
        {
            "Backend": "copycat.celery.results",
            "CopycatTransport": "copycat.celery.broker",
            "Scheduler": "copycat.celery.schedule",
        },
    )

__all__ = ["Backend", "CopycatTransport", "Scheduler"]

if celery.VERSION < (5, 4):
    from copycat.plugins import check_framework  # which is slow to load

    check_framework(celery, "5.4")

TRANSPORT_ALIASES["copycat"] = "copycat.celery:CopycatTransport"
BACKEND_ALIASES["copycat"] = "copycat.celery:Backend"


def _without_password(url: Any, *arguments: Any, **options: Any) -> Any:
    """A URL for `celery report` and `inspect conf`. Copycat's have no password, and kombu fails at several servers."""
    if isinstance(url, str) and url.startswith("copycat://"):
        return url
    return maybe_sanitize_url(url, *arguments, **options)


if not hasattr(utils, "sanitize_url"):  # before Celery 5.7
    utils.maybe_sanitize_url = _without_password


@celeryd_init.connect
@worker_init.connect  # with `broker_transport` alone, this module is imported after the first signal
def _mingle(**options: object) -> None:
    """Have a new worker learn from the others which tasks were revoked. Celery asks only where it knows the broker."""
    from celery.worker.consumer.mingle import Mingle  # which only workers need

    Mingle.compatible_transports = {*Mingle.compatible_transports, "copycat"}
