"""Random sequences with the step "stop everything for a while" give the results of Redis with its append-only file.

One sequence mixes the calls of all plug-ins, so that they share the stops. Each other step reads one subject, such as a
key, and then changes it at random. `DOWNTIME_SEEDS=20` runs more sequences.
"""

import asyncio
import os
import time
from contextlib import closing
from importlib import import_module
from random import Random

import pytest

from copycat.plugins import Location
from tests.support.copycat_server import running_server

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
from tests.django.sessions import ENGINES, LARGE, session_settings

pytestmark = [pytest.mark.long, pytest.mark.process]

SEEDS = range(int(os.environ.get("DOWNTIME_SEEDS", "1")))
STEPS = 40
STOPS = 2
SHORT = 2
"""Seconds that end during the next stop."""
LONG = 3600


def is_redis(url):
    return url.startswith("redis")


def open_cache(url):
    return (RedisCache if is_redis(url) else Cache)(url, {})


def django_cache(url, name, seconds, random):
    cache = open_cache(url)
    found = len(cache.get(name, "")), cache.keys(name), cache.ttl(name) is None
    value = random.choice([b"a", b"bb", LARGE])
    if random.random() < 0.5:
        cache.set(name, value, seconds)
        return found
    is_added = cache.add(name, value, random.choice([LONG, None]))
    cache.touch(name, seconds)
    return found, is_added


def django_lock(url, name, seconds, random):
    lock = open_cache(url).lock(name, timeout=seconds or LONG)
    if (is_locked := lock.locked()) and random.random() < 0.7:
        lock.do_release("token")
    return is_locked, lock.acquire(blocking=False, token="token")


def django_session(url, name, seconds, random):
    with session_settings(url, url):
        store = import_module(ENGINES[not is_redis(url)]).SessionStore
        user = store(name).get("user")
        session = store(name)
        session.clear()  # loading an unknown session would replace its key
        session["user"] = random.choice(["ann", "bob"])
        session.set_expiry(seconds)
        session.save(must_create=user is None)
    return user


def rate_limits(url, name, seconds, random):
    storage = limits.storage.storage_from_string(url)
    found = []
    for strategy, windows in [
        ("fixed-window", [SHORT, LONG]),
        ("moving-window", [SHORT, LONG]),
        ("sliding-window-counter", [SHORT // 2, LONG * 100_000]),
    ]:
        limiter = limits.strategies.STRATEGIES[strategy](storage)
        short, long = (limits.parse(f"3 per {window} seconds") for window in windows)
        found += [limiter.get_window_stats(each, name, strategy).remaining for each in (short, long)]
        found.append(limiter.hit(short if seconds == SHORT else long, name, strategy, cost=random.choice([1, 2])))
    return found


def celery_result(url, name, seconds, random):
    app = celery.Celery(broker=url, backend=url, set_as_current=False)
    app.conf.result_expires = seconds
    found = app.backend.get_state(name), len(app.backend.get_result(name) or "")
    app.backend.forget(name)
    app.backend.mark_as_done(name, "x" * random.choice([1, 2, len(LARGE)]))
    return found


def celery_broker(url, name, seconds, random):
    with celery.Celery(broker=url, set_as_current=False) as app, kombu.Connection(url) as connection:
        headers = [each.headers for each in iter(lambda: connection.default_channel.basic_get(name, True), None)]
        app.send_task(f"task {random.random()}", countdown=seconds, queue=name, connection=connection)
    # With Redis, it is the worker that holds a task back.
    return [each["task"] for each in headers if not (is_redis(url) and seconds_until_eta({"headers": each}))]


def channel_layer(url, name, seconds, random):
    def open_layer(expiry):
        options = {"expiry": expiry, "group_expiry": expiry}
        return RedisChannelLayer([url], **options) if is_redis(url) else Layer(url, **options)

    async def use():
        reader, writer = open_layer(LONG), open_layer(seconds or LONG)
        await reader.group_send(name, {"type": "to the group"})
        await reader.send(name, {"type": "last"})
        received = []
        while "last" not in received:
            received.append((await reader.receive(name))["type"])
        await writer.group_add(name, name)
        await writer.send(name, {"type": f"message {random.random()}"})
        for layer in (reader, writer):
            await layer.close_pools()
        return received

    return asyncio.run(use())


CALLS = [django_cache, django_lock, django_session, rate_limits, celery_result, celery_broker, channel_layer]


def draw_runs(seed):
    """Yield the lists of steps between the stops. A step is a call, its subject, a lifetime and a seed.

    A subject with a short lifetime rests until the next stop, so that no result depends on the speed of the machine.
    """
    random = Random(seed)

    def step(call, subject, lifetimes):
        return call, f"{call.__name__}-{seed}-{subject}", random.choice(lifetimes), random.random()

    subjects = [(call, number) for call in CALLS for number in range(2)]
    stops = random.sample(range(STEPS), STOPS)
    run = []
    resting = set()
    for number in range(STEPS):
        if number in stops:
            # Each plug-in gets a deadline just before the stop, and reads it before it can pass in the next run.
            yield run + [step(call, "last", [SHORT]) for call in CALLS]
            run = [step(call, "last", [LONG]) for call in CALLS]
            resting.clear()
        elif (subject := random.choice(subjects)) not in resting:
            run.append(step(*subject, [SHORT, LONG, None]))
            if run[-1][2] == SHORT:
                resting.add(subject)
    yield run + [step(*subject, [LONG]) for subject in subjects if subject not in resting]


def results_of(run, url):
    return [(name, call(url, name, seconds, Random(seed))) for call, name, seconds, seed in run]


def results_on_copycat(run, url):
    with closing(Location(url, setting="URL").copycat):
        return results_of(run, url)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", SEEDS)
def test_random_calls_and_stops_give_same_results_as_redis(redis_server, tmp_path, seed):
    with running_server(tmp_path) as server:
        for number, run in enumerate(draw_runs(seed)):
            if number:
                redis_server.stop()
                time.sleep(SHORT + 0.2)
                redis_server.start()
            expected = results_of(run, redis_server.url())
            assert results_on_copycat(run, f"copycat://{tmp_path / 'data'}") == expected
            if number:
                server.start()
            assert results_on_copycat(run, server.url) == expected
            server.stop()
