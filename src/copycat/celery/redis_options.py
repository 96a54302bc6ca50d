"""Refuses the settings of kombu's Redis transport that would change a result if the broker ignored them.

docs/reference/redis-options.md lists all options, including those that are harmless.
"""

import logging
from collections.abc import Mapping
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from copycat.celery.internals import find_sending_app
from copycat.celery.role import is_worker_or_beat
from copycat.errors import ConfigurationError
from copycat.plugins import FrameworkLocation, key_text

if TYPE_CHECKING:
    from celery import Celery
    from kombu import Connection

_log = logging.getLogger(__name__)

_PRIORITY_ADVICE: Final = (
    "To use priorities, set task_queue_max_priority in senders and workers, and give urgent tasks the highest number, "
    "whereas Redis runs the lowest number first"
)
_UNRANKED_PRIORITY: Final = f"a task's priority has no effect without a maximum priority: remove it. {_PRIORITY_ADVICE}"


def check_redis_options(client: "Connection", location: FrameworkLocation) -> None:
    """Raise ConfigurationError if a connection has a setting that only Redis can honour."""
    options = client.transport_options
    check_key_prefix(options, location)
    if any("://" in url for url in client.alt):
        return  # the other settings may be meant for the failover list's other broker
    if not location.is_namespaced_by(client.virtual_host):
        raise _separation_error("broker_vhost", client.virtual_host, location)
    for name in ("fanout_prefix", "master_name"):
        if isinstance(options.get(name), str) and not location.is_namespaced_by(options[name]):
            raise _separation_error(name, options[name], location)
    if options.get("priority_steps") is not None:
        raise ConfigurationError(
            f"priority_steps has no effect in Copycat: remove it. {_PRIORITY_ADVICE}", option="priority_steps"
        )
    for name, value in (("use_ssl", client.ssl), ("user", client.userid), ("password", client.password)):
        if value:
            raise ConfigurationError(
                f"broker_{name} does not protect Copycat's connections: remove it. To encrypt them, and to "
                "authenticate with a certificate, append ?tls=FILE to the URL of the servers",
                option=f"broker_{name}",
            )


def check_key_prefix(options: Mapping[str, Any], location: FrameworkLocation) -> None:
    """Raise ConfigurationError if `global_keyprefix` in the transport's options is not the location's namespace."""
    if location.is_namespaced_by(prefix := options.get("global_keyprefix")):
        return
    if location.setting != "beat_place":
        raise _separation_error("global_keyprefix", prefix, location)
    # The broker may be Redis, where the removal of the prefix would merge the applications' queues.
    raise ConfigurationError(
        f"global_keyprefix is {prefix!r}, but only a namespace keeps schedules apart at beat_place. Stop all beats, "
        f'and then put "open": {{"namespace": "{key_text(prefix).strip(":/")}"}} into broker_transport_options',
        option="global_keyprefix",
    )


def check_unranked_priority() -> None:
    """Check the send of a message that has a priority, although its queue has no maximum priority.

    An application that gives any queue a maximum follows RabbitMQ. Its default or inherited priority also reaches its
    other queues, where it expects no effect.

    Raises:
        ConfigurationError: If the sending application relies on the priorities of Redis, which need no maximum. Workers
            and beat only warn, because an error would lose a retry, a successor or a scheduled run.
    """
    app = find_sending_app()
    if app is None or _has_ranked_queue(app):
        return
    if not is_worker_or_beat():
        raise ConfigurationError(_UNRANKED_PRIORITY, option="priority")
    _warn_about_unranked_priority()


def _has_ranked_queue(app: "Celery") -> bool:
    queues = tuple(app.amqp.queues.values())  # another thread may add a queue
    return any(each.max_priority or (each.queue_arguments or {}).get("x-max-priority") for each in queues)


@cache
def _warn_about_unranked_priority() -> None:
    _log.warning("%s", _UNRANKED_PRIORITY)


def _separation_error(name: str, value: Any, location: FrameworkLocation) -> ConfigurationError:
    # The value cannot simply become the namespace, because tasks that are queued outside it would never run.
    namespace = key_text(value).strip(":/")
    return ConfigurationError(
        f"{name} is {value!r}, but only a namespace keeps applications apart at {location.setting}. Remove {name} to "
        "keep the tasks and the schedule that are stored there. Or let the queues run empty, stop all beats, and then "
        f'put "open": {{"namespace": "{namespace}"}} into broker_transport_options, in place of any other namespace',
        option=name,
    )
