"""Settings for the comparisons of Django's sessions with those on Redis."""

from typing import Any

from django.test import override_settings

LARGE = b"x" * (1 << 20)

ENGINES = "django.contrib.sessions.backends.cache", "copycat.django"


def session_settings(redis_url: str, location: str, socket_timeout: float = 60) -> Any:
    caches = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": redis_url}}
    return override_settings(CACHES=caches, COPYCAT=location, COPYCAT_SOCKET_TIMEOUT=socket_timeout)
