"""After everything has been stopped for a while, each plug-in gives the results of Redis with its append-only file.

Each scenario is a generator that yields once before the stop, and then yields its results. All share one stop.
"""

import asyncio
import time
from importlib import import_module
from random import Random

import pytest

from copycat.plugins import Location
from tests.frameworks.copycat_server import running_server

pytest.importorskip("django_redis")
pytest.importorskip("channels_redis")
pytest.importorskip("celery")
pytest.importorskip("limits", minversion="5.0")
pytest.importorskip("copycat.celery")
pytest.importorskip("copycat.limits")
import celery
import kombu
import limits
from channels_redis.core import RedisChannelLayer
from django_redis.cache import RedisCache

from copycat.celery.messages import seconds_until_eta
from copycat.channels import Layer
from copycat.django import Cache
from tests.frameworks.test_django_against_redis import ENGINES, LARGE, session_settings

pytestmark = [pytest.mark.long, pytest.mark.process]

SHORT = 4
"""Seconds that end during the stop."""
LONG = 3600


def is_redis(url):
    return url.startswith("redis")


def django_cache(url):
    cache = (RedisCache if is_redis(url) else Cache)(url, {})
    random = Random(1)
    keys = [f"key{number}" for number in range(30)]
    for key in keys:
        first, second = random.choices([SHORT, LONG, None], k=2)
        write = random.choice([cache.set, cache.add])
        if random.random() < 0.5:
            write(key, 1, first)
        else:
            write(key, LARGE if key == "key7" else 1, first and LONG)
            cache.touch(key, second)
    for seconds in (SHORT, LONG):
        cache.lock(f"lock{seconds}", timeout=seconds).acquire()
    yield
    yield (
        sorted(cache.get_many(keys)),
        sorted(cache.keys("key*")),
        [left and left <= LONG - SHORT for left in map(cache.ttl, keys)],
        [cache.add(key, 2) for key in keys],
        [cache.lock(f"lock{seconds}").locked() for seconds in (SHORT, LONG)],
    )


def django_sessions(url):
    store = import_module(ENGINES[not is_redis(url)]).SessionStore
    cookies = []
    with session_settings(url, url):
        for seconds in (SHORT, LONG):
            session = store()
            session["user"] = "ann"
            session.set_expiry(seconds)
            session.save()
            cookies.append(session.session_key)
    yield
    with session_settings(url, url):
        users = [store(cookie).get("user") for cookie in cookies]
    yield users


def rate_limits(url):
    def hit():
        storage = limits.storage.storage_from_string(url)
        return [
            limits.strategies.STRATEGIES[name](storage).hit(limits.parse(f"1 per {seconds} seconds"), name)
            for name, windows in [
                ("fixed-window", [SHORT, LONG]),
                ("moving-window", [SHORT, LONG]),
                ("sliding-window-counter", [SHORT // 2, LONG * 100_000]),
            ]
            for seconds in windows
        ]

    yield hit()
    yield hit()


def celery_results(url):
    def backend(seconds):
        app = celery.Celery(broker=url, backend=url, set_as_current=False)
        app.conf.result_expires = seconds
        return app.backend

    cases = [(seconds, size) for seconds in (SHORT, LONG, None) for size in (1, len(LARGE))]
    for seconds, size in cases:
        backend(seconds).mark_as_done(f"{seconds}-{size}", "x" * size)
    yield
    yield [backend(seconds).get_state(f"{seconds}-{size}") for seconds, size in cases]


def celery_broker(url):
    with celery.Celery(broker=url, set_as_current=False) as app, kombu.Connection(url) as connection:
        for seconds in (None, SHORT, LONG):
            app.send_task(f"after {seconds}", countdown=seconds, connection=connection)
    yield
    with kombu.Connection(url) as connection:
        headers = [each.headers for each in iter(lambda: connection.default_channel.basic_get("celery", True), None)]
    # With Redis, it is the worker that holds a task back.
    yield sorted(each["task"] for each in headers if not (is_redis(url) and seconds_until_eta({"headers": each})))


def channel_layer(url):
    async def use(seconds, is_after):
        options = {"expiry": seconds, "group_expiry": seconds}
        layer = RedisChannelLayer([url], **options) if is_redis(url) else Layer(url, **options)
        name = f"channel{seconds}"
        received = []
        if is_after:
            await layer.group_send(name, {"type": "to the group"})
            await layer.send(name, {"type": "last"})
            while "last" not in received:
                received.append((await layer.receive(name))["type"])
        else:
            await layer.group_add(name, name)
            await layer.send(name, {"type": "before"})
        await layer.close_pools()
        return received

    for is_after in (False, True):
        yield [asyncio.run(use(seconds, is_after)) for seconds in (SHORT, LONG)]


SCENARIOS = [django_cache, celery_results, django_sessions, celery_broker, channel_layer, rate_limits]


def test_stop_everything_for_a_while(redis_server, tmp_path):
    with running_server(tmp_path) as server:
        urls = redis_server.url(), server.url, f"copycat://{tmp_path / 'data'}"
        runs = [{scenario.__name__: scenario(url) for scenario in SCENARIOS} for url in urls]

        def advance():
            results = [{name: next(scenario) for name, scenario in run.items()} for run in runs]
            for url in urls[1:]:
                Location(url, setting="URL").copycat.close()
            return results

        advance()
        server.stop()
        redis_server.stop()
        time.sleep(SHORT + 1)
        redis_server.start()
        server.start()
        expected, on_server, in_directory = advance()

    assert on_server == expected
    assert in_directory == expected
    assert expected["django_sessions"] == [None, "ann"]
    assert expected["rate_limits"] == [True, False] * 3
