"""Holds the reference's table of Redis options against the installed libraries, and against the plug-ins.

The tests of each plug-in show the effect of the options that work. Nothing here opens a location.
"""

import inspect
import re
from fnmatch import fnmatchcase
from importlib import import_module
from pathlib import Path

import pytest

from copycat.errors import ConfigurationError
from tests.support.repository import ROOT

pytest.importorskip("celery")
pytest.importorskip("channels_redis")
pytest.importorskip("django_redis")
pytest.importorskip("limits")
import celery
import redis
from django.core.cache.backends.base import BaseCache
from django.core.cache.backends.redis import RedisCacheClient
from django.test import override_settings

import copycat.celery  # noqa: F401  # it registers the scheme
from copycat.channels import Layer
from copycat.django import Cache, SessionStore
from copycat.limits import CopycatStorage
from tests.django.support import configure_django

configure_django()

URL = "copycat://127.0.0.1:1"
CACHE = {"BACKEND": "copycat.django.Cache", "LOCATION": URL}


def read_table():
    """Return the setting, the name and the outcome of each option in the table."""
    text = (ROOT / "docs/reference/redis-options.md").read_text(encoding="utf-8")
    lines = [line for line in text.partition("## Options")[2].splitlines() if line.startswith("|")][2:]
    rows = [[cell.strip() for cell in line.split("|")[1:4]] for line in lines]
    return [
        (where.strip("`"), name, outcome) for where, names, outcome in rows for name in re.findall("`(.+?)`", names)
    ]


TABLE = read_table()

# -- the options that the libraries have -------------------------------------------------------------------------------


def parameters_of(*classes):
    found = (each for cls in classes for each in inspect.signature(cls.__init__).parameters.values())
    return {each.name for each in found if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)} - {"self"}


def find_in_source(module, pattern):
    """Return the matches of a pattern in a module, or in all modules of a package."""
    path = Path(import_module(module).__file__)
    files = path.parent.rglob("*.py") if path.name == "__init__.py" else [path]
    return {name for each in files for name in re.findall(pattern, each.read_text(encoding="utf-8"))}


def find_broker_options():
    from kombu.transport.redis import SentinelChannel

    return set(SentinelChannel.from_transport_options)


def find_celery_settings():
    from celery.app.defaults import NAMESPACES

    setup = {"broker_url", "broker_host", "broker_transport", "broker_transport_options"}
    return {
        f"{group}_{name}" for group in ("broker", "redis") for name in NAMESPACES[group] if name != "__old__"
    } - setup


def find_layer_options():
    from channels_redis.core import RedisChannelLayer
    from channels_redis.pubsub import RedisPubSubChannelLayer, RedisPubSubLoopLayer

    return parameters_of(RedisChannelLayer, RedisPubSubChannelLayer, RedisPubSubLoopLayer) - {"channel_layer"}


def find_storage_options():
    from limits.storage import RedisClusterStorage, RedisSentinelStorage, RedisStorage

    return parameters_of(RedisStorage, RedisClusterStorage, RedisSentinelStorage) - {"uri"}


FINDERS = {
    "broker_transport_options": find_broker_options,
    "result_backend_transport_options": lambda: find_in_source(
        "celery.backends.redis", r"""transport_op\w+\.get\(\s*['"](\w+)"""
    ),
    "app.conf": find_celery_settings,
    "CACHES": lambda: (
        (
            find_in_source(BaseCache.__module__, r'params\.get\("([A-Z_]+)"')
            | find_in_source("django_redis", r'params\.get\(\s*"([A-Z_]+)"')
        )
        - {"OPTIONS"}
    ),
    "OPTIONS": lambda: (
        (parameters_of(RedisCacheClient) - {"servers"})
        | find_in_source(BaseCache.__module__, r'options\.get\("(\w+)"')
        | find_in_source("django_redis", r'options(?:\.get\(|\[)\s*"([A-Z_]+)"')
    ),
    "settings.py": lambda: find_in_source("django_redis", r'settings,\s*"([A-Z_]+)"'),
    "CHANNEL_LAYERS": find_layer_options,
    "storage_options": find_storage_options,
}


@pytest.mark.parametrize("setting", FINDERS)
def test_each_option_of_the_libraries_has_a_row(setting):
    settings = (setting, "Redis client") if setting == "storage_options" else (setting,)
    options = FINDERS[setting]()

    assert options
    assert options - {name for where, name, _ in TABLE if where in settings} == set()


def test_each_option_has_one_outcome():
    assert len({row[:2] for row in TABLE}) == len(TABLE)
    assert {outcome for _, _, outcome in TABLE} == {"works", "refused", "no effect"}


# -- what the plug-ins do with them ------------------------------------------------------------------------------------


def start_celery(**settings):
    with celery.Celery(broker=URL, backend=URL, set_as_current=False) as app:
        app.conf.update(settings)
        return app.connection_for_write().transport, app.backend


def start_site(**settings):
    with override_settings(CACHES={"default": CACHE, "sessions": CACHE | {"LOCATION": f"{URL}/2"}}, **settings):
        return Cache(URL, {}), SessionStore()


def start_cache(**options):
    return Cache(URL, {"OPTIONS": options})


def start_storage(**options):
    return CopycatStorage(URL, **options)


STARTS = {
    "broker_transport_options": [lambda **options: start_celery(broker_transport_options=options)],
    "result_backend_transport_options": [lambda **options: start_celery(result_backend_transport_options=options)],
    "app.conf": [start_celery],
    "CACHES": [lambda **entries: Cache(URL, entries)],
    "OPTIONS": [start_cache],
    "settings.py": [start_site],
    "CHANNEL_LAYERS": [lambda **options: Layer(URL, **options)],
    "storage_options": [start_storage],
    "Redis client": [
        start_cache,
        start_storage,
        lambda **options: start_cache(CONNECTION_POOL_KWARGS=options),
        lambda **options: start_cache(REDIS_CLIENT_KWARGS=options),
    ],
}

SAMPLES = {
    **dict.fromkeys(["global_keyprefix", "master_name", "fanout_prefix", "key_prefix", "KEY_PREFIX"], "shop"),
    **dict.fromkeys(["broker_read_url", "broker_write_url"], URL),
    **dict.fromkeys(["broker_use_ssl", "redis_backend_use_ssl"], {"ssl_cert_reqs": "required"}),  # noqa: RUF024
    **dict.fromkeys(["CONNECTION_POOL_KWARGS", "REDIS_CLIENT_KWARGS"], {"max_connections": 5}),  # noqa: RUF024
    "priority_steps": [0, 5],
    "queue_order_strategy": "priority",
    "broker_vhost": "2",
    "broker_failover_strategy": "shuffle",
    "result_serializer": "pickle",
    "result_accept_content": ["pickle"],
    "result_compression": "zlib",
    "retry_policy": {"max_retries": 3},
    "CLIENT_CLASS": "django_redis.client.HerdClient",
    "SERIALIZER": "django_redis.serializers.json.JSONSerializer",
    "KEY_FUNCTION": "django.core.cache.backends.base.default_key_func",
    "REVERSE_KEY_FUNCTION": "django_redis.util.default_reverse_key",
    "SESSION_CACHE_ALIAS": "sessions",
    "channel_capacity": {"thumbnails": 5},
}
"""A value other than the default, for each option that does not accept the number 5."""


def check_outcome(setting, name, outcome):
    options = {name: SAMPLES.get(name, 5)}
    for start in STARTS[setting]:
        if outcome == "refused":
            with pytest.raises(TypeError if setting == "CHANNEL_LAYERS" else ConfigurationError, match=name):
                start(**options)
        else:
            assert start(**options)


@pytest.mark.parametrize(("setting", "name", "outcome"), [row for row in TABLE if "*" not in row[1]])
def test_option_is_refused_exactly_if_the_table_says_so(setting, name, outcome):
    check_outcome(setting, name, outcome)


def test_all_other_options_of_the_redis_client_have_no_effect():
    rows = [row[1:] for row in TABLE if row[0] == "Redis client"]
    for name in parameters_of(redis.Redis):
        outcome = next((outcome for pattern, outcome in rows if fnmatchcase(name, pattern)), "no effect")
        check_outcome("Redis client", name, outcome)


@pytest.mark.parametrize(
    ("start", "options"),
    [
        (start_cache, {"db": "0", "ssl": False, "CONNECTION_POOL_KWARGS": {"db": 0, "ssl_cert_reqs": None}}),
        (start_cache, {"CLIENT_CLASS": "django_redis.client.DefaultClient"}),
        (start_cache, {"SERIALIZER": "django_redis.serializers.pickle.PickleSerializer"}),
        (start_cache, {"serializer": "django.core.cache.backends.redis.RedisSerializer"}),
        (start_storage, {"key_prefix": "LIMITS"}),
        (start_storage, {"key_prefix": "shop:", "open": {"namespace": "shop"}}),
        (lambda **options: CopycatStorage(f"{URL}/shop", **options), {"key_prefix": "shop"}),
    ],
)
def test_refused_option_is_accepted_with_a_value_that_changes_nothing(start, options):
    assert start(**options)


def test_key_prefix_is_refused_in_another_namespace():
    with pytest.raises(ConfigurationError, match="key_prefix='blog'"):
        start_storage(key_prefix="blog", open={"namespace": "shop"})
