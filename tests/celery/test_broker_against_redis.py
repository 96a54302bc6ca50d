"""Seeded sequences of kombu calls and Celery commands give the same results on Copycat as on Redis.

`CELERY_SEEDS=1000-1100` chooses other seeds. The differences that docs/reference/celery.md lists are not compared; a
comment says so wherever an operation avoids one.
"""

import os
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.celery.broker_calls import (
    SOON,
    Messaging,
    Scenario,
    Text,
    command,
    compare,
    kombu,
)
from tests.support.redis_server import RedisServer

celery = pytest.importorskip("celery")
pytest.importorskip("redis")
pytest.importorskip("copycat.celery")

FIRST_SEED, LAST_SEED = map(int, os.environ.get("CELERY_SEEDS", "1-1").split("-"))
SEEDS = range(FIRST_SEED, LAST_SEED + 1)


class Commands(Scenario):
    """The commands of `celery` that need no worker, and the tasks on which they act."""

    def __init__(self, url: str, seed: int, destination: str) -> None:
        super().__init__(url, seed)
        self.destination = destination
        self.names = [self.prefix + name for name in ("default", "mail", "long" * 200)]
        self.app = celery.Celery("shop", broker=url, set_as_current=False)
        self.app.conf.task_default_queue = self.names[0]
        self.app.conf.task_queues = [kombu.Queue(self.spell(name), routing_key=name) for name in self.names]
        self.app.conf.task_queue_max_priority = 3

    def operations(self) -> list[str]:
        return super().operations() + ["do_send_task"] * 5

    def close(self) -> None:
        self.app.close()

    def do_send_task(self) -> Any:
        self.sent += 1
        options: dict[str, Any] = self.random.choice(
            [{}, {"countdown": 3600}, {"eta": datetime(9999, 1, 1, tzinfo=UTC)}, {"expires": 3600}]
        )
        arguments = [self.random.choice([1, "file\udcff", Text("safe"), "large" * 250_000])]
        queue = self.spell(self.random.choice(self.names))
        priority = self.priority(self.random.randrange(4))
        task_id = self.spell(f"{self.prefix}{self.sent}")
        name = self.spell("order")
        return self.app.send_task(name, arguments, queue=queue, priority=priority, task_id=task_id, **options).id

    def do_call(self) -> Any:
        output = command(self.app, "call", "order", "--args", "[1]", "--queue", self.random.choice(self.names))
        return re.sub("[0-9a-f]", "0", output)

    def do_purge(self) -> Any:
        name = self.random.choice(self.names)
        options = self.random.choice([[], ["--queues", name], ["--exclude-queues", name], ["--queues", "missing"]])
        return command(self.app, "purge", "--force", *options)

    def do_control_purge(self) -> Any:
        return self.app.control.purge()

    def do_list_bindings(self) -> Any:
        return sorted(command(self.app, "list", "bindings").splitlines())

    def migrate(self, count: int, *, ack_messages: bool) -> Any:
        """Call what `celery migrate` calls, with a limit in place of its one second without messages."""
        migrate_tasks = pytest.importorskip("celery.contrib.migrate").migrate_tasks
        name = self.names[0]
        with kombu.Connection(self.url) as source, kombu.Connection(self.destination) as destination:
            source.default_channel.queue_purge(name)  # a task for later is not delivered before it is due
            for number in range(count):
                self.app.send_task("order", [number], priority=self.priority(number % 4))
            with celery.Celery("bare", broker=self.url, set_as_current=False) as bare:
                options = {"limit": count, "timeout": SOON, "ack_messages": ack_messages}
                state = migrate_tasks(source, destination, app=bare, queues=name, **options)
            moved = destination.default_channel.queue_purge(name)
        return state.count, state.total_apx, moved, command(self.app, "purge", "--force", "--queues", name)

    def do_migrate(self) -> Any:
        return self.migrate(self.random.randint(1, 6), ack_messages=self.random.random() < 0.5)


@pytest.fixture
def urls(redis_server: RedisServer, url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, str]]:
    """The URLs of Redis and Copycat."""
    for name in ("CELERY_BROKER_URL", "BROKER_URL"):
        monkeypatch.delenv(name, raising=False)
    yield redis_server.url(), url
    kombu.pools.reset()


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_random_kombu_calls_give_same_results_as_redis(urls: tuple[str, str], seed: int) -> None:
    compare(Messaging(urls[0], seed), Messaging(urls[1], seed), 80)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_random_celery_commands_give_same_results_as_redis(
    urls: tuple[str, str], redis_server: RedisServer, seed: int
) -> None:
    compare(Commands(urls[0], seed, redis_server.url(1)), Commands(urls[1], seed, redis_server.url(2)), 15)


@pytest.mark.long
def test_migrate_copies_more_tasks_than_prefetch_limit(urls: tuple[str, str], redis_server: RedisServer) -> None:
    scenarios = [Commands(each, 0, redis_server.url(1)) for each in urls]
    results = [each.migrate(70, ack_messages=False) for each in scenarios]
    for each in scenarios:
        each.close()

    assert results[1] == results[0]
    assert results[1][:3] == (70, 70, 70)
