"""Refuses the options of the Redis client that Copycat could not ignore without harm.

Django and limits pass unknown options on to that client, so they remain in the settings of a site that has left Redis.
Most of them only tune connections. The others separate applications or protect their data.
"""

from collections.abc import Mapping
from typing import Any, Final

from copycat.errors import ConfigurationError

_USE_LOCATION: Final = "the location alone names the servers, and a namespace separates applications"
_ADVICE_BY_OPTION: Final = {
    "db": "Copycat has no numbered databases, so give each application its own namespace",
    "connection_pool": _USE_LOCATION,
    "connection_class": _USE_LOCATION,
    "service_name": _USE_LOCATION,
    "ssl": "to encrypt connections, append ?tls=FILE to the URL of the servers",
}
_NESTED_OPTIONS: Final = ("CONNECTION_POOL_KWARGS", "REDIS_CLIENT_KWARGS")
"""The options in which django-redis collects the client's options."""


def check_redis_options(options: Mapping[str, Any], setting: str) -> None:
    """Raise ConfigurationError for an option that selects a Redis server or database, or encrypts connections.

    Args:
        setting: The name of the setting that contains the options, for the message.
    """
    for name, value in options.items():
        advice = _ADVICE_BY_OPTION.get("ssl" if name.startswith("ssl_") else name.lower())
        if advice and value and (name.lower(), value) != ("db", "0"):
            raise ConfigurationError(f'{setting}: remove "{name}", which is an option of Redis: {advice}', option=name)
        if name in _NESTED_OPTIONS and value:
            check_redis_options(value, f'{setting}["{name}"]')
