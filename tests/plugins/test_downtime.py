"""Tests of which timers of the plug-ins count downtime.

Deadlines count it; test_downtime_against_redis.py has those that Redis has, too. So do the retention periods of records
that only tidy up. Grace periods and data without an expiry do not. All other timers of the plug-ins are timeouts and
polling intervals in the memory of one process.
"""

import asyncio
import subprocess
import sys

import pytest
from tools.release.released import released

from copycat import blocking
from copycat.collections import DistributedCache, DistributedMap
from copycat.plugins import Location, Parts
from tests.support.downtime import pretend_downtime

pytest.importorskip("celery")
pytest.importorskip("channels")
import celery
import kombu

from copycat.celery import Scheduler, broker, schedule
from copycat.channels import Layer, router
from copycat.django import Cache
from tests.django.support import configure_django

configure_django()

DAY = 86400
YEAR = 365 * DAY
LARGE = b"x" * (1 << 20)


@pytest.fixture
def place(tmp_path):
    place = Location(tmp_path / "data", setting="DATA")
    yield place
    place.copycat.close()


def stop(place, seconds):
    place.handle("witness", blocking.DistributedMap).put("key", 1, ttl=seconds - 1)
    place.copycat.close()
    pretend_downtime(place.directory, seconds)
    assert place.handle("witness", blocking.DistributedMap).get("key") is None


WITHOUT_EXPIRY = """
from celery import Celery
from copycat.django import Cache
cache = Cache(url, {})
cache.set("large", b"x" * (1 << 20), None)
cache.set_many({"persisted": 1, "touched": b"x" * (1 << 20)}, 1000)
cache.persist("persisted")
cache.touch("touched", None)
app = Celery(broker=url, backend=url, set_as_current=False)
app.backend.set("result", b"x" * (1 << 20), 0)
"""


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("release", [None, "9cfc85f5"])
def test_data_without_an_expiry_survives_sixty_years_of_downtime(place, url, release):
    if release is None:
        exec(WITHOUT_EXPIRY, {"url": url})
    else:
        program = f"url = {url!r}\n{WITHOUT_EXPIRY}"
        subprocess.run([sys.executable, "-c", program], env=released(release).environment(), check=True)

    for _ in range(3):
        stop(place, 20 * YEAR)

    cache = Cache(url, {})
    expected = {"large": LARGE, "persisted": 1, "touched": LARGE}
    assert cache.get_many(expected) == expected
    assert [cache.ttl(key) for key in expected] == [None] * 3
    assert celery.Celery(broker=url, backend=url, set_as_current=False).backend.get("result") == LARGE


@pytest.mark.slow
@pytest.mark.parametrize("resource", [DistributedMap, DistributedCache])
@pytest.mark.parametrize("step", ["keep", "refer"])
def test_unfinished_write_in_parts_does_not_count_downtime(place, monkeypatch, resource, step):
    names = []

    async def pause(name, *_):
        names.append(name)

    parts = Parts(place.loop, place.handle("parts", resource))
    if step == "keep":
        monkeypatch.setattr(parts, "keep", pause)
    place.loop.wait(parts.write, b"value", pause, ttl=100)

    stop(place, DAY)

    assert place.loop.wait(Parts(place.loop, place.handle("parts", resource)).read, names[0]) == b"value"


@pytest.mark.slow
def test_broker_counts_downtime_for_expiry_but_not_for_deduplication_or_bodies(place, url):
    with kombu.Connection(url) as connection:
        channel = connection.default_channel
        sent = channel.prepare_message(b"once")
        channel.basic_publish(sent, "", "tasks")
        channel.basic_get("tasks").ack()
        connection.Producer().publish("expires", routing_key="tasks", expiration=DAY)
        connection.Producer().publish("expires", routing_key="short", declare=[kombu.Queue("short", message_ttl=DAY)])
        connection.Producer().publish(LARGE, routing_key="large")
        channel.basic_get("large").requeue()

    stop(place, YEAR)

    with kombu.Connection(url) as connection:
        channel = connection.default_channel
        channel._put("tasks", sent)  # as kombu retries
        assert channel.basic_get("tasks") is channel.basic_get("short") is None
        assert channel.basic_get("large").body == LARGE


@pytest.mark.long
def test_retention_periods_count_downtime(place, url):
    with celery.Celery(broker=url, set_as_current=False) as app:
        app.conf.result_expires = None
        for names in (["kept", "removed"], ["kept"]):
            app.conf.beat_schedule = {name: {"task": name, "schedule": DAY} for name in names}
            beat = Scheduler(app)
            beat.tick()
            beat.close()
    with kombu.Connection(url) as connection:
        place.loop.wait(connection.default_channel._claim_dead_letter_report, "queue", 1)
    channel = asyncio.run(Layer(url).new_channel())
    place.copycat.close()
    asyncio.run(Layer(url).group_add("group", channel))
    paths = router.GROUP_CHANGES_PATH, broker.REPORTED_DEAD_LETTERS_PATH, schedule.LAST_SENT_PATH

    for days, sizes in [(0.5, [1, 1, 2]), (1, [0, 1, 2]), (30, [0, 0, 2]), (60, [0, 0, 1])]:
        stop(place, days * DAY)
        assert [place.handle(path, blocking.DistributedMap).size() for path in paths] == sizes


def test_option_of_a_plug_in_turns_downtime_off(tmp_path):
    cache = Cache(tmp_path / "data", {})
    cache.set("code", 1, 1000)
    cache._location.copycat.close()
    pretend_downtime(tmp_path / "data", DAY)

    cache = Cache(tmp_path / "data", {"OPTIONS": {"OPEN": {"count_downtime": False}}})
    assert cache.get("code") == 1
    cache._location.copycat.close()
