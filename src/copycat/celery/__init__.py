"""Celery without a server beside it: broker, results and schedule on Copycat.

    import copycat.celery
    app = Celery("shop", broker="copycat:///srv/shop/data", backend="copycat:///srv/shop/data")

Importing this makes `copycat://` known to Celery. The `celery` command imports it through an entry point.
"""

import copycat  # noqa: F401  # first: see there what happens if a file of this folder is run

# isort: split

from typing import Any

import celery
from celery.app import utils
from celery.app.backends import BACKEND_ALIASES
from celery.signals import celeryd_init, worker_init
from kombu.transport import TRANSPORT_ALIASES
from kombu.utils.url import maybe_sanitize_url

from copycat.celery.broker import SCHEME, CopycatTransport
from copycat.celery.results import Backend
from copycat.celery.schedule import Scheduler
from copycat.plugins import check_framework

__all__ = ["Backend", "CopycatTransport", "Scheduler"]

check_framework(celery, "5.4")

TRANSPORT_ALIASES["copycat"] = "copycat.celery:CopycatTransport"
BACKEND_ALIASES["copycat"] = "copycat.celery:Backend"


def _without_password(url: Any, *arguments: Any, **options: Any) -> Any:
    """A URL for `celery report` and `inspect conf`. Copycat's have no password, and kombu fails at several servers."""
    return url if isinstance(url, str) and url.startswith(SCHEME) else maybe_sanitize_url(url, *arguments, **options)


if not hasattr(utils, "sanitize_url"):  # before Celery 5.7
    utils.maybe_sanitize_url = _without_password


@celeryd_init.connect
@worker_init.connect  # with `broker_transport` alone, this module is imported after the first signal
def _mingle(**options: object) -> None:
    """Have a new worker learn from the others which tasks were revoked. Celery asks only where it knows the broker."""
    from celery.worker.consumer.mingle import Mingle  # which only workers need

    Mingle.compatible_transports = {*Mingle.compatible_transports, CopycatTransport.driver_type}
