"""Samples of the plug-ins for Django, Celery, Channels and limits. Releases since 0.8 run this module."""

import asyncio
import time
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any

import celery
import django
import kombu
import limits
from celery.app.trace import trace_task
from celery.schedules import crontab
from django.conf import settings

import copycat.celery
import copycat.channels
import copycat.django
import copycat.limits
from tests.releases.samples.support import DECADES, HOUR, LARGE, OPEN, Site, shown

LONG_KEY = "é" * 2000
CONNECTIONS: list[Any] = []
"""The connections that stay open until the writer is killed."""


def django_cache(site: Site) -> Any:
    if not settings.configured:
        options = {"OPEN": OPEN} | ({"SOCKET_TIMEOUT": 120} if site.since("0.9") else {})
        default = {"BACKEND": "copycat.django.Cache", "LOCATION": str(site.directory), "OPTIONS": options}
        settings.configure(CACHES={"default": default}, SECRET_KEY="sample")
        django.setup()
    return copycat.django.Cache(str(site.directory), settings.CACHES["default"])


def write_django(site: Site) -> None:
    cache = django_cache(site)
    cache.set("pickled", {"day": date(2020, 2, 29), "price": Decimal("1.50")}, None)
    cache.set("number", 1, HOUR)
    cache.incr("number", 2)
    cache.add("added", "first", HOUR)
    cache.set_many({"text": "é", "bytes": b"\xff", "none": None, "deleted": 1, LONG_KEY: 1.5}, HOUR)
    cache.delete("deleted")
    cache.touch("text", None)
    cache.set("text", "second version", None, version=2)
    session = copycat.django.SessionStore()
    session.update({"user": 7, "cart": ["tea"]})
    session.save()
    cache.set("session key", session.session_key, None)
    if site.since("0.9"):
        cache.set("large", LARGE, HOUR)
        cache.persist("bytes")
        assert cache.lock("invoices", timeout=HOUR).acquire(token="the writer")


def read_django(site: Site) -> dict[str, Any]:
    cache = django_cache(site)
    keys = ["pickled", "number", "added", "text", "bytes", "none", "deleted", "large", LONG_KEY]
    found = {
        "entries": {key[:9]: shown(value) for key, value in cache.get_many(keys).items()},
        "second version": cache.get("text", version=2),
        "incremented": cache.incr("number"),
        "session": copycat.django.SessionStore(cache.get("session key")).load(),
    }
    if site.since("0.9"):
        found["hours to live"] = {key: (ttl := cache.ttl(key)) and round(ttl / HOUR) for key in keys[:-1]}
        found["keys"] = sorted(key[:9] for key in cache.keys("*"))
        lock = cache.lock("invoices")
        found["is locked"] = [lock.locked(), lock.do_release("the writer"), lock.locked()]
    return found


def celery_app(site: Site, *, count_chords: bool = False) -> Any:
    app = celery.Celery("shop", broker=site.url, backend=site.url)
    options = {"open": OPEN, "socket_timeout": 120}
    app.conf.update(
        broker_transport_options=options,
        result_backend_transport_options=options | ({"count_chords": True} if count_chords else {}),
        result_chord_retry_interval=0.01,
        task_queues=[kombu.Queue("celery"), kombu.Queue("chords"), kombu.Queue("urgent", max_priority=3)],
        timezone="Europe/Oslo",
        beat_schedule={
            "interval": {"task": "add", "schedule": timedelta(seconds=DECADES)},
            "crontab": {"task": "add", "schedule": crontab(minute=0, hour=3, day_of_month=29, month_of_year=2)},
        },
    )

    @app.task(name="add", queue="chords", shared=False)
    def add(*numbers: int) -> int:
        return sum(numbers)

    @app.task(name="total", queue="chords", shared=False)
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    return app


def run_next_task(app: Any, channel: Any) -> None:
    """Run the next task of the queue `chords`, if there is one, as a worker does."""
    if message := channel.basic_get("chords", no_ack=True):
        args, kwargs, canvas = message.decode()
        request = message.headers | canvas | {"args": args, "kwargs": kwargs, "delivery_info": message.delivery_info}
        trace_task(app.tasks[request["task"]], request["id"], args, kwargs, request, app=app)


def set_task_aside(site: Site) -> None:
    """Let a consumer use up the only attempt of a task, and let a worker report that. The consumer stays."""
    from celery.contrib.testing.worker import start_worker

    app = celery_app(site)
    result = app.send_task("add", [1], task_id="poison", queue="poison")
    connection = kombu.Connection(site.url, transport_options={"open": OPEN, "socket_timeout": 120, "attempts": 1})
    queues = [app.amqp.queues["poison"], kombu.Queue("temporary", auto_delete=True)]
    connection.Consumer(queues, callbacks=[lambda _body, message: message.requeue()]).consume()
    connection.drain_events(timeout=60)
    CONNECTIONS.append(connection)
    with start_worker(app, pool="solo", queues=["poison"], perform_ping_check=False, shutdown_timeout=60):
        while not result.ready():
            time.sleep(0.1)


def chord_kinds(site: Site) -> list[str]:
    return ["counted", "polled"] if site.since("0.18") else ["polled"]


TOPICS = kombu.Exchange("topics", "topic")


def write_celery(site: Site) -> None:
    app = celery_app(site)
    app.send_task("add", [1, 2], {"note": "é"}, task_id="plain", headers={"tenant": 7})
    app.send_task("add", [3], task_id="expiring", expires=DECADES)
    app.send_task("add", [4], task_id="delayed", countdown=DECADES)
    for priority in (1, 3):
        app.send_task("add", [priority], task_id=f"priority {priority}", queue="urgent", priority=priority)
    app.backend.store_result("succeeded", {"sum": 3}, "SUCCESS")
    app.backend.mark_as_failure("failed", ValueError("no paper"))
    app.backend.store_result("started", {"percent": 50}, "STARTED")
    app.GroupResult("group", [app.AsyncResult("succeeded"), app.AsyncResult("failed")]).save()
    if site.since("0.9"):
        app.send_task("add", [LARGE], task_id="large")
        app.backend.store_result("large", LARGE, "SUCCESS")
    channel = app.connection_for_write().default_channel
    kombu.Queue("errors", TOPICS, "*.error")(channel).declare()
    for kind in chord_kinds(site):
        sender = celery_app(site, count_chords=kind == "counted")
        header = [sender.tasks["add"].s(number, 1) for number in (10, 20, 30)]
        celery.chord(header, sender.tasks["total"].s(), app=sender).apply_async(task_id=f"{kind} chord")
        if kind == chord_kinds(site)[0]:
            run_next_task(sender, channel)
    scheduler = copycat.celery.Scheduler(app)
    scheduler.tick()
    for entry in list(scheduler.schedule.values()):
        scheduler.reserve(entry)
    scheduler.close()
    if site.since("0.9"):
        set_task_aside(site)


def read_celery(site: Site) -> dict[str, Any]:
    app = celery_app(site)
    channel = app.connection_for_read().default_channel
    kombu.Producer(channel, TOPICS).publish("routed", routing_key="disk.error")
    found: dict[str, Any] = {}
    for queue in app.conf.task_queues:
        queue(channel).declare()
    for name in ("celery", "urgent", "errors"):
        found[name] = [
            shown([message.headers.get(each) for each in ("id", "tenant", "eta", "expires")] + [message.decode()])
            for message in iter(lambda name=name: channel.basic_get(name, no_ack=True), None)
        ]
    for name in ("succeeded", "failed", "started", "large", "poison"):
        found[name] = [app.AsyncResult(name).state, shown(app.AsyncResult(name).result)]
    found["group"] = [each.id for each in app.GroupResult.restore("group").results]
    deadline = time.monotonic() + 60
    for kind in chord_kinds(site):
        while not app.AsyncResult(f"{kind} chord").ready() and time.monotonic() < deadline:
            run_next_task(app, channel)
        found[f"{kind} chord"] = shown(app.AsyncResult(f"{kind} chord").result)
    scheduler = copycat.celery.Scheduler(app)
    scheduler.apply_entry = scheduler.reserve = lambda entry, **_: entry  # nothing is sent
    scheduler.tick()
    found["beat"] = {name: each.last_run_at.astimezone(UTC).isoformat() for name, each in scheduler.schedule.items()}
    return found


def channel_layer(site: Site) -> Any:
    options = {"socket_timeout": 120} if site.since("0.9") else {}
    return copycat.channels.Layer(site.directory, open=OPEN, expiry=HOUR, **options)


async def write_channels(site: Site) -> None:
    layer = channel_layer(site)
    await layer.send("thumbnails", {"type": "resize", "data": b"\xff", "at": datetime(2020, 1, 2, tzinfo=UTC)})
    await layer.group_add("room", await layer.new_channel())
    if site.since("0.9"):
        await layer.group_add("room", "thumbnails")
    await layer.group_send("room", {"type": "chat", "text": "from the writer"})


async def read_channels(site: Site) -> list[str]:
    layer = channel_layer(site)
    await layer.group_send("room", {"type": "chat", "text": "from the reader"})
    await layer.send("thumbnails", {"type": "end"})
    found = []
    with suppress(TimeoutError):
        async with asyncio.timeout(60):
            while (message := await layer.receive("thumbnails"))["type"] != "end":
                found.append(repr(message))
    return found


LIMIT = limits.RateLimitItemPerYear(10)


def limiters(site: Site) -> dict[str, Any]:
    storage = limits.storage.storage_from_string(site.url, open=OPEN, socket_timeout=120)
    return {name: cls(storage) for name, cls in limits.strategies.STRATEGIES.items()}


def write_limits(site: Site) -> None:
    for name, limiter in limiters(site).items():
        assert limiter.hit(LIMIT, name)
        assert limiter.hit(LIMIT, name, cost=2)


def read_limits(site: Site) -> dict[str, Any]:
    return {
        name: [limiter.get_window_stats(LIMIT, name).remaining, [limiter.hit(LIMIT, name, cost=n) for n in (8, 7)]]
        for name, limiter in limiters(site).items()
    }
