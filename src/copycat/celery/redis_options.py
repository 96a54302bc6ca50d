"""Refuses the settings of kombu's Redis transport that would change a result if the broker ignored them.

docs/reference/redis-options.md lists all options, including those that are harmless.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from copycat.errors import ConfigurationError
from copycat.plugins import FrameworkLocation, key_text

if TYPE_CHECKING:
    from kombu import Connection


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
            "priority_steps has no effect in Copycat: remove it. To use priorities, set task_queue_max_priority, and "
            "give urgent tasks the highest number, whereas Redis runs the lowest number first",
            option="priority_steps",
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
    if not location.is_namespaced_by(prefix := options.get("global_keyprefix")):
        raise _separation_error("global_keyprefix", prefix, location)


def _separation_error(name: str, value: Any, location: FrameworkLocation) -> ConfigurationError:
    # The value cannot simply become the namespace, because tasks that are queued outside it would never run.
    namespace = key_text(value).strip(":/")
    return ConfigurationError(
        f"{name} is {value!r}, but only a namespace keeps applications apart at {location.setting}. Remove {name} to "
        "keep the tasks and the schedule that are stored there. Or let the queues run empty, stop all beats, and then "
        f'put "open": {{"namespace": "{namespace}"}} into broker_transport_options, in place of any other namespace',
        option=name,
    )
