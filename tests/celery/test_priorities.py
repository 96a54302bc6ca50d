"""Tests of tasks that have a priority although their queue has no maximum priority, as Redis allows."""

import pytest

from copycat.errors import ConfigurationError

celery = pytest.importorskip("celery")

from kombu import Queue  # noqa: E402

from copycat.celery import redis_options, role  # noqa: E402


@pytest.fixture
def app(url, monkeypatch):
    monkeypatch.setattr(role, "_permanent_roles", set())
    with celery.Celery("shop", broker=url, set_as_current=False) as app:
        app.conf.task_default_queue = "unranked"
        yield app
        with app.connection_for_write() as connection:
            connection.default_channel.queue_delete("unranked")


def work():
    """Do nothing, because no worker runs."""


def count_waiting(app):
    with app.connection_for_read() as connection:
        return connection.default_channel.queue_declare("unranked", passive=True).message_count


@pytest.mark.parametrize("source", ["call", "default", "route"])
def test_priority_is_refused_if_no_queue_has_a_maximum(app, source):
    app.send_task("work", priority=0)
    settings = {"default": {"task_default_priority": 5}, "route": {"task_routes": {"work": {"priority": 5}}}}
    sender = celery.Celery("shop", broker=app.conf.broker_url, set_as_current=False)
    sender.conf.update(settings.get(source, {}), task_default_queue="unranked")
    task = sender.task(work, name="work", shared=False)

    with sender, pytest.raises(ConfigurationError, match="set task_queue_max_priority"):
        task.apply_async(**({"priority": 5} if source == "call" else {}))

    assert count_waiting(app) == 1


@pytest.mark.parametrize("options", [{"max_priority": 3}, {"queue_arguments": {"x-max-priority": 3}}])
def test_priority_is_accepted_if_another_queue_has_a_maximum(app, options):
    app.conf.task_queues = [Queue("unranked"), Queue("ranked", **options)]

    app.send_task("work", priority=2)

    assert count_waiting(app) == 1


def test_worker_sends_such_a_task_and_warns_once(app, caplog):
    redis_options._warn_about_unranked_priority.cache_clear()
    role._permanent_roles.add("worker")

    for _ in range(2):
        app.send_task("work", priority=5)

    assert (count_waiting(app), caplog.text.count("set task_queue_max_priority")) == (2, 1)
