"""Celery's broker as kombu sees it: who gets a message, when, how often, and what becomes of those not done."""

from asyncio import Future, get_running_loop
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest

from copycat import coordination
from copycat.blocking import DistributedMap, DistributedQueue
from copycat.errors import ConfigurationError, NoLeaderError, TooLargeError
from copycat.plugins import Location
from copycat.util.waiting import Backoff

kombu = pytest.importorskip("kombu")
celery = pytest.importorskip("celery")
ChannelError = pytest.importorskip("amqp.exceptions").ChannelError
WorkerLostError = pytest.importorskip("billiard.exceptions").WorkerLostError
pytest.importorskip("kombu.common")
pytest.importorskip("copycat.celery")
Pool = pytest.importorskip("copycat.celery.consumer").WorkerPool
Hub = pytest.importorskip("kombu.asynchronous").Hub

SOON = 10.0
"""Seconds in which what must arrive does, on a busy machine, too."""
NEVER = 0.05
"""Seconds in which what must not arrive would have."""

LARGE, PARTS = bytes(range(256)) * 4096, 8
"""A body that is too large for one command, and how many parts it has."""

Connect = Callable[..., Any]


@pytest.fixture
def connect(url: str) -> Iterator[Connect]:
    """Make a connection, with `transport_options`."""
    connections = []

    def make(**options: Any) -> Any:
        connections.append(kombu.Connection(url, transport_options=options))
        return connections[-1]

    yield make
    for each in connections:
        each.release()


class Worker:
    """Consumes queues, and acknowledges nothing by itself."""

    def __init__(self, connection: Any, *queues: Any, limit: int = 0, **options: Any) -> None:
        self.connection = connection
        self.got: list[Any] = []  # messages, as they came
        self.consumer = kombu.Consumer(connection, queues, on_message=self.got.append, prefetch_count=limit, **options)
        self.consumer.consume()

    def wait(self, number: int) -> list[Any]:
        """So many messages in all; their bodies."""
        while len(self.got) < number:
            self.connection.drain_events(timeout=SOON)
        return [message.payload for message in self.got]

    def is_idle(self) -> bool:
        """Whether nothing comes."""
        try:
            self.connection.drain_events(timeout=NEVER)
        except TimeoutError:
            return True
        return False


class Celery:
    """What a worker of Celery has to say about its pool.

    most: to how many processes it may grow. limited: whether a task has a rate limit.
    """

    app: Any = SimpleNamespace(conf={})

    def __init__(self, processes: int, *, most: int | None = None, limited: bool = False) -> None:
        self.pool = SimpleNamespace(num_processes=processes)
        self.controller = type("Controller", (), {"max_concurrency": most})()
        self.controller.state = SimpleNamespace(reserved_requests=[])
        self.task_buckets = {"free": None, "limited": object() if limited else None}
        self.initial_prefetch_count = 4 * processes

    def on_decode_error(self, message: Any, error: Exception) -> None:
        """Never called here."""


def send(connection: Any, queue: Any, body: Any, **options: Any) -> None:
    connection.Producer().publish(body, routing_key=queue.name, declare=[queue], **options)


def parts(place: Location, queue: str) -> int:
    return place.copycat.create(f"celery/parts/queue/{queue}", DistributedMap).size()


@pytest.mark.long
def test_unacked_message_is_redelivered_immediately_when_connection_is_released(connect: Connect) -> None:
    queue = kombu.Queue("left")
    first, second = connect(), connect()
    for body in ("done", "left"):
        send(first, queue, body)
    leaving = Worker(first, queue)
    assert leaving.wait(2) == ["done", "left"]
    leaving.got[0].ack()
    following = Worker(second, queue)
    assert following.is_idle()

    first.release()

    assert following.wait(1) == ["left"]
    assert following.got[0].delivery_info["redelivered"] is False  # for no worker has failed at it


@pytest.mark.slow
def test_requeued_message_is_redelivered_and_rejected_message_is_dropped(connect: Connect) -> None:
    queue, connection = kombu.Queue("rejected"), connect()
    for body in ("again", "gone"):
        send(connection, queue, body)
    worker = Worker(connection, queue)
    worker.wait(2)

    worker.got[0].requeue()
    worker.got[1].reject()

    assert worker.wait(3)[2] == "again"
    assert worker.got[2].delivery_info["redelivered"] is True
    worker.got[2].ack()
    assert worker.is_idle()


def test_message_is_dead_lettered_after_max_attempts(connect: Connect, place: Location) -> None:
    queue, connection = kombu.Queue("deadly"), connect(attempts=2)
    send(connection, queue, "deadly")
    worker = Worker(connection, queue)
    for number in (1, 2):
        worker.wait(number)
        worker.got[-1].requeue()

    assert worker.is_idle()
    (dead,) = place.handle("celery/queue/deadly", DistributedQueue[dict[str, Any]]).dead()
    assert dead.attempts == 2


@pytest.mark.slow
def test_result_of_dead_lettered_task_raises_worker_lost_error(
    connect: Connect, url: str, place: Location, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("copycat.celery.consumer.DEAD_LETTER_POLL_SECONDS", 0.01)
    app = celery.Celery("shop", broker=url, backend=url, set_as_current=False)
    app.conf.task_default_queue = "orders"
    result = app.send_task("order")
    workers = [Celery(1), Celery(1)]
    for each in workers:
        each.app = app
    first, other = (
        Worker(connect(attempts=1), kombu.Queue("orders"), on_decode_error=each.on_decode_error) for each in workers
    )
    while not (first.got or other.got):
        first.is_idle()
        other.is_idle()

    (*first.got, *other.got)[0].requeue()

    with pytest.raises(WorkerLostError, match=r"worker died in each .* perhaps before it started"):
        result.get(timeout=SOON)
    assert [each.args for each in caplog.records if "set aside" in each.message] == [
        (result.id, 1, "celery/queue/orders")
    ]
    app.close()


def test_priority_strategy_drains_first_queue_first_within_prefetch_limit(connect: Connect) -> None:
    urgent, usual, connection = kombu.Queue("urgent"), kombu.Queue("usual"), connect(queue_order_strategy="priority")
    for number in range(3):
        send(connection, usual, f"usual {number}")
        send(connection, urgent, f"urgent {number}")
    worker = Worker(connection, urgent, usual, limit=1)

    for number in range(1, 7):
        assert worker.wait(number)
        assert number > 1 or worker.is_idle()
        worker.got[-1].ack()

    assert worker.wait(6) == [f"{queue} {number}" for queue in ("urgent", "usual") for number in range(3)]


@pytest.mark.parametrize("limit", [1, 4])
@pytest.mark.parametrize(
    ("strategy", "worker_options", "order"),
    [
        (None, {}, "bacbac"),
        (None, {"queues": ["b", "a", "c"]}, "bacbac"),
        ("round_robin", {"queues": ["b", "a", "c"]}, "bacbac"),
        ("priority", {}, "bbaacc"),
        ("sorted", {}, "aabbcc"),
    ],
)
def test_queues_are_consumed_round_robin_unless_order_is_configured(
    connect: Connect, strategy: str | None, worker_options: dict[str, Any], order: str, limit: int
) -> None:
    connection = connect(queue_order_strategy=strategy)
    queues = [kombu.Queue(f"turn {letter}") for letter in "bac"]
    for queue in queues * 2:
        send(connection, queue, queue.name[-1])
    owner = Celery(4)
    celery.signals.celeryd_init.send(sender="one", instance=owner.controller, options=worker_options)
    worker = Worker(connection, *queues, limit=limit, on_decode_error=owner.on_decode_error)

    for number in range(6):
        worker.wait(number + 1)
        worker.got[number].ack()

    assert sorted(worker.wait(6)[:limit]) == sorted(order[:limit])  # concurrent requests end in any order
    assert limit > 1 or "".join(worker.wait(6)) == order


def test_consumer_keeps_receiving_after_prefetch_count_is_set(connect: Connect) -> None:
    queue, connection = kombu.Queue("limited later"), connect()
    for number in range(2):
        send(connection, queue, number)
    worker = Worker(connection, queue)
    worker.wait(1)

    worker.consumer.qos(prefetch_count=2)

    assert worker.wait(2) == [0, 1]


@pytest.mark.slow
@pytest.mark.posix  # on Windows, Celery does not use kombu's event loop
def test_worker_acks_each_task_before_receiving_the_next(connect: Connect) -> None:
    """Celery acks in the next iteration of its loop. Without this order, a kill would repeat all prefetched tasks."""
    queue, connection, hub, happened = kombu.Queue("in turn"), connect(), Hub(), []
    for number in range(3):
        send(connection, queue, number)

    def do(message: Any) -> None:
        def acknowledge() -> None:
            message.ack()
            happened.append(f"acknowledged {message.payload}")

        happened.append(f"done {message.payload}")
        hub.call_soon(acknowledge)

    kombu.Consumer(connection, [queue], on_message=do, prefetch_count=3).consume()
    while connection.transport._incoming._items.qsize() < 3:
        pass
    connection.register_with_event_loop(hub)
    while len(happened) < 6:
        next(hub.loop)

    assert happened == [f"{what} {number}" for number in range(3) for what in ("done", "acknowledged")]
    hub.close()


def test_event_loop_does_not_sleep_before_it_acknowledges_a_task_that_ran_in_a_timer(connect: Connect) -> None:
    """The solo pool runs every task with a countdown in a timer."""
    connection, hub = connect(), Hub()
    connection.register_with_event_loop(hub)
    poll = hub.poller.poll
    events = []
    hub.poller.poll = lambda _: events.append(poll(0)) or events[-1]
    next(hub.loop)  # the registration has woken it

    hub.call_later(-1, hub.call_soon, lambda: None)
    next(hub.loop)
    next(hub.loop)
    connection.release()

    assert [bool(each) for each in events[1:]] == [True, False]
    assert not hub.on_tick
    hub.close()


def test_worker_receives_next_task_only_after_previous_ack_is_committed(
    connect: Connect, place: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, killing the worker would repeat both tasks."""
    queue, other, connection = kombu.Queue("stored"), connect(), connect()
    for number in range(3):
        send(connection, queue, number)
    answers: list[Future[bool]] = []
    finish = coordination.DistributedQueue._release_after_body

    def finish_late(*arguments: Any, **options: Any) -> Future[bool]:
        finish(*arguments, **options)
        answers.append(get_running_loop().create_future())
        return answers[-1]

    monkeypatch.setattr(coordination.DistributedQueue, "_release_after_body", finish_late)
    worker = Worker(connection, queue, limit=4, on_decode_error=Celery(1).on_decode_error)

    assert worker.wait(1) == [0]
    worker.got[0].ack()
    assert worker.is_idle()
    place.loop.tell(lambda: answers[0].set_result(True))
    assert worker.wait(2) == [0, 1]
    worker.consumer.cancel()  # what was fetched in advance is another's at once
    assert Worker(other, queue).wait(1) == [2]


@pytest.mark.parametrize(
    ("worker", "expected"),
    [
        (Celery(1), 1),
        (Celery(4), 8),
        (Celery(1, most=3), 6),
        (Celery(4, limited=True), inf),
        (Celery(0), inf),
        (None, inf),
    ],
)
def test_worker_prefetch_limit_is_derived_from_pool_concurrency(worker: Celery | None, expected: float) -> None:
    receiver = kombu.Consumer(None, [], on_decode_error=worker and worker.on_decode_error)

    assert Pool(receiver._receive_callback).capacity == expected


@pytest.mark.parametrize("running", [0, 1, 20])
def test_size_of_a_gevent_pool_does_not_depend_on_its_running_tasks(running):
    worker = Celery(20)
    worker.pool = SimpleNamespace(is_green=True, _pool=SimpleNamespace(size=20), num_processes=running)  # before 5.7
    receiver = kombu.Consumer(None, [], on_decode_error=worker.on_decode_error)

    assert Pool(receiver._receive_callback).size == 20


def test_gevent_pool_of_an_older_celery_gets_no_task_that_would_block_its_main_loop():
    worker = Celery(20)
    worker.pool.is_green = True
    worker._pending_operations = []
    receiver = kombu.Consumer(None, [], on_decode_error=worker.on_decode_error)

    assert Pool(receiver._receive_callback).capacity == 20


@pytest.mark.parametrize(("runtime", "next_number"), [(None, 0), (0.5, 1)])
def test_cold_shutdown_of_a_gevent_pool_requeues_only_killed_tasks(connect, monkeypatch, runtime, next_number):
    queue, connection, celery = kombu.Queue(f"greenlet {runtime}"), connect(), Celery(1)
    celery.pool.is_green = True
    send(connection, queue, 0)
    worker = Worker(connection, queue, limit=4, on_decode_error=celery.on_decode_error)
    assert worker.wait(1) == [0]
    monkeypatch.setattr("celery.worker.state.should_terminate", True)

    def on_success(runtime):  # as in Celery's Request
        worker.got[0].ack()

    on_success(runtime)
    connection.release()
    send(connect(), queue, 1)

    assert Worker(connect(), queue).wait(1)[0] == next_number


def test_worker_without_an_event_loop_defers_other_calls_but_no_acknowledgement(connect):
    defer = pytest.importorskip("vine").ppartial
    queue, connection, celery = kombu.Queue("deferred"), connect(), Celery(1)
    celery._pending_operations = []
    for number in range(2):
        send(connection, queue, number)
    worker = Worker(connection, queue, limit=4, on_decode_error=celery.on_decode_error)
    assert worker.wait(1) == [0]

    celery._pending_operations.append(other := defer(print))
    celery._pending_operations.append(defer(worker.got[0].ack))

    assert worker.wait(2) == [0, 1]
    assert celery._pending_operations == [other]


@pytest.mark.parametrize(
    ("kind", "eta", "count"),
    [("plain", None, 1), ("plain", 2020, 1), ("plain", 2100, 3), ("batch", None, 3), ("batch", 2020, 3)],
)
def test_only_tasks_in_the_pool_use_its_capacity(connect: Connect, monkeypatch, kind, eta, count) -> None:
    monkeypatch.setattr("copycat.celery.consumer.POOL_CHECK_SECONDS", 1000)
    queue, connection, owner = kombu.Queue(f"{kind} {eta}"), connect(delay_eta=False), Celery(1)
    owner.on_task_message = set()
    tasks = {"plain": celery.Task, "batch": SimpleNamespace(Strategy="collect")}
    owner.app = SimpleNamespace(conf={}, tasks=tasks)
    for number in range(3):
        send(connection, queue, number, headers={"task": kind, "eta": eta and f"{eta}-01-01T00:00:00+00:00"})
    worker = Worker(connection, queue, limit=4, on_decode_error=owner.on_decode_error)
    if (kind, eta) == ("plain", None):
        worker.consumer.on_message = lambda got: [each(got) for each in (worker.got.append, *owner.on_task_message)]

    worker.wait(count)

    assert worker.is_idle()


def test_task_that_leaves_the_pool_unacknowledged_does_not_stop_the_worker(connect: Connect, monkeypatch) -> None:
    monkeypatch.setattr("copycat.celery.consumer.POOL_CHECK_SECONDS", 0.01)
    queue, connection, owner = kombu.Queue("forgotten"), connect(), Celery(1)
    send(connection, queue, 0)
    worker = Worker(connection, queue, limit=4, on_decode_error=owner.on_decode_error)
    worker.wait(1)
    owner.controller.state.reserved_requests.append(SimpleNamespace(message=worker.got[0]))
    send(connection, queue, 1)
    assert worker.is_idle()

    owner.controller.state.reserved_requests.clear()

    assert worker.wait(2) == [0, 1]


@pytest.mark.long
def test_priority_queue_delivers_highest_priority_first(connect: Connect) -> None:
    queue, usual, connection = kombu.Queue("ranked", max_priority=10), kombu.Queue("unranked"), connect()
    for priority in (3, None, 10, 6, 3, 99):
        for each in (queue, usual):
            send(connection, each, priority, priority=priority)

    worker = Worker(connection, queue)
    assert worker.wait(6) == [10, 99, 6, 3, 3, None]
    worker.consumer.cancel()
    assert Worker(connect(), usual).wait(6) == [3, None, 10, 6, 3, 99]
    for message in worker.got[1:]:
        message.requeue()
    worker.got[0].ack()
    channel = connection.default_channel
    while channel._size("ranked") < 5:
        pass
    message = channel.basic_get("ranked")
    assert message.payload == 99
    message.ack()
    assert channel.queue_purge("ranked") == 4
    channel.queue_delete("ranked")


@pytest.mark.slow
def test_consumer_finds_priorities_that_a_sender_adds_later(connect: Connect, monkeypatch) -> None:
    monkeypatch.setattr("copycat.celery.consumer.PRIORITY_LEVEL_POLL_SECONDS", 0.01)
    ranked, sender = kombu.Queue("ranked later", max_priority=3), connect()
    worker = Worker(connect(), kombu.Queue(ranked.name), limit=1)
    send(sender, ranked, "first", priority=1)
    assert worker.wait(1) == ["first"]
    send(sender, ranked, "usual")
    send(sender, ranked, "urgent", priority=1)

    for number in range(1, 4):
        worker.wait(number)
        worker.got[-1].ack()

    assert worker.wait(3) == ["first", "urgent", "usual"]


def test_redeclaring_queue_without_arguments_keeps_its_priorities(connect: Connect) -> None:
    queue, connection = kombu.Queue("redeclared", max_priority=3), connect()
    send(connection, queue, "usual")
    kombu.Queue("redeclared")(connection).declare()

    send(connection, queue, "urgent", priority=3)

    assert connection.default_channel.basic_get("redeclared", no_ack=True).payload == "urgent"


def test_cancelled_consumer_stops_receiving_but_can_still_ack_delivered_messages(connect: Connect) -> None:
    queue, connection = kombu.Queue("ending"), connect()
    send(connection, queue, "first")
    worker = Worker(connection, queue)
    worker.wait(1)

    worker.consumer.cancel()
    send(connection, queue, "second")

    assert worker.is_idle()
    worker.got[0].ack()
    message = connection.default_channel.basic_get("ending")
    assert message.payload == "second"
    message.ack()
    assert connection.default_channel.basic_get("ending") is None


def test_task_with_eta_stays_in_queue_until_due(connect: Connect) -> None:
    queue, connection = kombu.Queue("later"), connect()
    now = datetime.now(UTC)
    for body, seconds in (("in a month", 2_600_000), ("late already", -5), ("soon", 0.2)):
        send(connection, queue, body, headers={"eta": (now + timedelta(seconds=seconds)).isoformat()})
    worker = Worker(connection, queue)

    assert worker.wait(2) == ["late already", "soon"]
    assert datetime.now(UTC) >= now + timedelta(seconds=0.2)
    assert connection.default_channel.queue_purge("later") == 1


@pytest.mark.slow
def test_message_expires_by_its_own_ttl_or_queue_ttl(connect: Connect) -> None:
    connection = connect()
    for queue, options in (
        (kombu.Queue("mortal", message_ttl=0.05), {}),
        (kombu.Queue("immortal"), {"expiration": 0.05}),
        (kombu.Queue("box", durable=False, auto_delete=True), {"expiration": 0.05}),
    ):
        send(connection, queue, "gone", **options)
        send(connection, kombu.Queue("clock"), "")
        clock = Worker(connection, kombu.Queue("clock"))
        clock.wait(1)[0]
        assert clock.is_idle()
        assert clock.is_idle()
        clock.got[0].ack()
        clock.consumer.cancel()
        assert connection.default_channel.basic_get(queue.name) is None


@pytest.mark.long
@pytest.mark.parametrize(("queue_ttl", "expiration"), [(0, None), (None, 0), (None, -1)])
def test_message_with_zero_ttl_is_accepted_and_expires(
    connect: Connect, queue_ttl: int | None, expiration: int | None
) -> None:
    connection = connect()
    send(connection, kombu.Queue("brief", message_ttl=queue_ttl), "gone", expiration=expiration)

    pauses = Backoff(0.01)
    while connection.default_channel.queue_declare("brief", passive=True).message_count:
        pauses.sleep_blocking()
    assert connection.default_channel.basic_get("brief") is None


def test_ttl_of_task_with_eta_starts_when_task_is_due(connect: Connect) -> None:
    queue, connection = kombu.Queue("reminders", message_ttl=SOON), connect()
    eta = (datetime.now(UTC) + timedelta(seconds=2 * SOON)).isoformat()
    send(connection, queue, "remind", headers={"eta": eta})

    assert connection.default_channel.queue_purge("reminders") == 1


def test_passive_queue_declare_has_no_side_effects(connect: Connect) -> None:
    queue, sender = kombu.Queue("asked", max_priority=3), connect()
    for priority in (0, 3):
        send(sender, queue, priority, priority=priority)
    for each in (sender.default_channel, connect().default_channel):
        assert each.queue_declare("asked", passive=True).message_count == 2
        for _ in range(2):
            with pytest.raises(ChannelError, match="no queue 'missing'"):
                each.queue_declare("missing", passive=True)
    send(sender, queue, 1, priority=1)

    assert Worker(sender, queue).wait(3) == [3, 1, 0]


def test_basic_get_with_no_ack_removes_message_permanently(connect: Connect) -> None:
    connection = connect()
    send(connection, kombu.Queue("got"), "once")
    assert connection.default_channel.basic_get("got", no_ack=True).payload == "once"
    connection.release()

    assert connect().default_channel.basic_get("got") is None


def test_broadcast_reaches_current_consumers_and_is_not_stored(connect: Connect, place: Location) -> None:
    news = kombu.common.Broadcast("news")
    worker = Worker(connect(), news)

    connect().Producer().publish("hello", exchange="news", routing_key="any")  # which has not declared it

    assert worker.wait(1) == ["hello"]
    worker.consumer.cancel()
    connect().Producer().publish("to none", exchange="news")
    connect().Producer().publish("a reply to none", routing_key=news.name)
    assert place.copycat.paths("celery/queue/bcast") == []


def test_auto_delete_queue_is_shared_and_deleted_with_its_last_consumer(connect: Connect, place: Location) -> None:
    queue, sender = kombu.Queue("passing", durable=False, auto_delete=True), connect()
    for number in range(4):
        send(sender, queue, number)
    one, other = (Worker(connect(), queue, limit=2) for _ in range(2))

    assert sorted([*one.wait(2), *other.wait(2)]) == [0, 1, 2, 3]
    for worker, left in ((one, ["celery/queue/passing"]), (other, [])):
        worker.consumer.cancel()
        assert place.copycat.paths("celery/queue/passing") == left


@pytest.mark.slow
@pytest.mark.parametrize(("body", "in_parts"), [("once", 0), (LARGE, PARTS)], ids=["small", "large"])
def test_publish_retry_after_lost_response_does_not_duplicate_message(
    connect: Connect, place: Location, monkeypatch: pytest.MonkeyPatch, body: Any, in_parts: int
) -> None:
    queue, connection = kombu.Queue("repeated"), connect()
    put, sent = type(connection.default_channel)._put, []

    def lose_the_answer(*arguments: Any, **options: Any) -> None:
        put(*arguments, **options)
        sent.append(arguments)
        if len(sent) == 1:
            raise NoLeaderError("the answer is lost")

    monkeypatch.setattr(type(connection.default_channel), "_put", lose_the_answer)
    send(connection, queue, body, retry=True, retry_policy={"max_retries": 3})

    assert parts(place, "repeated") == in_parts
    assert (len(sent), connection.default_channel.queue_purge("repeated")) == (2, 1)


def test_send_task_retries_failed_queue_declaration(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    channel = pytest.importorskip("copycat.celery.broker").CopycatChannel
    declare, errors = channel.queue_declare, [NoLeaderError("an election")]

    def fail_once(*arguments: Any, **options: Any) -> Any:
        if errors:
            raise errors.pop()
        return declare(*arguments, **options)

    monkeypatch.setattr(channel, "queue_declare", fail_once)
    with celery.Celery("shop", broker=url, set_as_current=False) as app, app.connection() as connection:
        app.send_task("order", queue="second try", connection=connection)

        assert connection.default_channel.queue_purge("second try") == 1


@pytest.mark.slow
def test_fanout_and_topic_exchanges_route_to_bound_queues(connect: Connect) -> None:
    sender, receiver = connect(), connect()
    everyone = kombu.Exchange("everyone", type="fanout")
    some = kombu.Exchange("some", type="topic")
    queues = [
        kombu.Queue("lasting", everyone),
        kombu.Queue("passing", everyone, durable=False, auto_delete=True),
        kombu.Queue("reds", some, routing_key="*.red"),
    ]
    worker = Worker(receiver, *queues)

    sender.Producer(exchange=everyone).publish("all")
    sender.Producer(exchange=some).publish("red", routing_key="very.red")
    sender.Producer(exchange=some).publish("blue", routing_key="very.blue")

    assert sorted(worker.wait(3)) == ["all", "all", "red"]
    assert worker.is_idle()
    receiver.default_channel.queue_unbind("reds", "some", "*.red")
    sender.Producer(exchange=some).publish("red", routing_key="very.red")
    assert worker.is_idle()


def test_queue_is_usable_again_after_another_connection_deletes_it(connect: Connect) -> None:
    queue, sender, other = kombu.Queue("deleted"), connect(), connect()
    send(sender, queue, "gone")
    worker = Worker(connect(), queue)
    worker.wait(1)

    other.default_channel.queue_delete("deleted")

    with pytest.raises(ConnectionError, match=r"further messages: .*celery/queue/deleted"):  # so Celery connects again
        worker.connection.drain_events(timeout=SOON)
    send(sender, queue, "new")
    assert Worker(connect(), queue).wait(1) == ["new"]


def test_unconfirmed_publish_recreates_deleted_queue(connect: Connect, place: Location) -> None:
    queue, sender = kombu.Queue("recreated"), connect(confirm_publish=False)
    send(sender, queue, "gone")
    place.copycat.delete("celery/queue/recreated")

    send(sender, queue, "new")

    pauses = Backoff(0.01)
    while (message := sender.default_channel.basic_get("recreated", no_ack=True)) is None:
        pauses.sleep_blocking()
    assert message.payload == "new"


def test_failed_binding_is_retried_on_next_declare(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    connection = connect()
    queue = kombu.Queue("rebound", kombu.Exchange("rebound"), "key")(connection)

    def fail(*arguments: Any) -> None:
        raise NoLeaderError("an election")

    with monkeypatch.context() as patch, pytest.raises(NoLeaderError):  # noqa: PT012
        patch.setattr("copycat.celery.routing.Exchanges.bind", fail)
        queue.declare()
    queue.declare()

    connection.Producer().publish("routed", exchange="rebound", routing_key="key")
    assert queue.purge() == 1


@pytest.mark.filterwarnings("ignore:Message could not be delivered")
def test_unroutable_message_reaches_the_deadletter_queue_in_its_encoding(connect: Connect) -> None:
    sender = connect(deadletter_queue="unroutable", body_encoding="base64")
    exchange = kombu.Exchange("without queues")
    sender.Producer().publish("lost", exchange=exchange, routing_key="nowhere", declare=[exchange])

    message = connect().default_channel.basic_get("unroutable", no_ack=True)

    assert (message.payload, message.properties["body_encoding"]) == ("lost", "base64")


def test_requeued_reply_can_be_fetched_again(connect: Connect) -> None:
    """The result backend `rpc://` requeues the message that holds the state of a task."""
    queue = kombu.Queue(kombu.uuid(), durable=False, auto_delete=True)(connect())
    queue.declare()
    connect().Producer().publish("state", routing_key=queue.name)
    pauses = Backoff(0.01)
    while (message := queue.get()) is None:
        pauses.sleep_blocking()

    message.requeue()

    assert queue.get(no_ack=True).payload == "state"
    assert queue.get() is None
    queue.delete()


@pytest.mark.long
def test_long_queue_names_stay_distinct_inside_a_namespace(connect: Connect) -> None:
    connection = connect(open={"namespace": "shop"})
    queues = [kombu.Queue("long" * 200 + end) for end in "ab"]
    send(connection, queues[0], LARGE)

    assert [queue(connection).purge() for queue in reversed(queues)] == [0, 1]
    connection.release()
    connect(open={"namespace": "shop"}).transport.location.copycat.close()


@pytest.mark.slow
def test_celery_copycat_command_prints_task_count_per_queue(url: str) -> None:
    runner = pytest.importorskip("click.testing").CliRunner()
    command = pytest.importorskip("copycat.celery.command").copycat
    group = pytest.importorskip("click").Group(commands=[command])
    with celery.Celery("shop", broker=url, set_as_current=False) as app:
        app.conf.task_queues = [kombu.Queue("counted"), kombu.Queue("never used")]
        app.conf.task_default_queue = "counted"
        app.send_task("order")

        result = runner.invoke(group, ["copycat"], obj=SimpleNamespace(app=app, echo=print), catch_exceptions=False)

    assert result.output.split() == ["1", "counted", "0", "never", "used"]


def test_configuration_error_is_descriptive_and_not_retried_as_connection_error(tmp_path: Any) -> None:
    with pytest.raises(ConfigurationError, match="broker_url: 'copycat://data/' names no port"):
        kombu.Connection("copycat://data/").connect()
    transport = kombu.Connection(f"copycat://{tmp_path}/data").get_transport_cls()
    assert issubclass(NoLeaderError, transport.connection_errors)
    assert not issubclass(ConfigurationError, transport.connection_errors)


# -- large bodies ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_confirmed", [True, False])
def test_large_message_is_redelivered_intact_and_cleaned_up_after_ack(
    connect: Connect, place: Location, is_confirmed: bool
) -> None:
    queue, sender, first = kombu.Queue("large"), connect(confirm_publish=is_confirmed), connect()
    for body in (LARGE, b"small"):
        send(sender, queue, body)
    assert Worker(first, queue).wait(2) == [LARGE, b"small"]
    first.release()

    worker = Worker(connect(), queue)
    assert sorted(worker.wait(2)) == [LARGE, b"small"]
    for message in worker.got:
        message.ack()
    worker.connection.release()

    assert parts(place, "large") == 0


@pytest.mark.long
@pytest.mark.parametrize("end", ["got", "purged", "deleted", "expired"])
def test_parts_of_large_body_are_deleted_with_their_message(
    connect: Connect, place: Location, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr("copycat.plugins.PART_TTL_MARGIN_SECONDS", 0)
    connection = connect()
    queue = kombu.Queue(end)(connection)
    send(connection, queue, LARGE, expiration=0.01 if end == "expired" else None)

    if end == "got":
        assert queue.get(no_ack=True).body == LARGE
    elif end == "purged":
        assert queue.purge() == 1
    elif end == "deleted":
        queue.delete()

    pauses = Backoff(0.01)
    while parts(place, end):
        pauses.sleep_blocking()
    send(connection, kombu.Queue(end), LARGE)  # and the queue takes more


@pytest.mark.long
@pytest.mark.parametrize("end", ["purge", "delete"])
def test_purge_or_delete_from_new_connection_covers_all_priorities_and_large_bodies(
    connect: Connect, place: Location, end: str
) -> None:
    name = f"all levels, {end}"
    later = {"eta": (datetime.now(UTC) + timedelta(days=1)).isoformat()}
    for priority, headers in ((0, {}), (2, later), (3, {})):
        send(connect(), kombu.Queue(name, max_priority=3), LARGE, priority=priority, headers=headers)

    getattr(kombu.Queue(name)(connect()), end)()

    paths = [path for path in place.copycat.paths("celery/") if path.endswith(name)]
    kinds = [DistributedMap if path.startswith("celery/parts/") else DistributedQueue for path in paths]
    sizes = [place.copycat.get(path, kind).size() for path, kind in zip(paths, kinds, strict=True)]
    assert sizes == ([0] * 7 if end == "purge" else [])


def test_purge_keeps_parts_of_partially_sent_message(connect: Connect, place: Location) -> None:
    queue, connection = kombu.Queue("half sent"), connect()
    send(connection, queue, LARGE)
    first_of_two = f"parts-{'0' * 32}-b-2/0"
    place.copycat.get("celery/parts/queue/half sent", DistributedMap).put(first_of_two, b"part")

    assert queue(connection).purge() == 1

    assert parts(place, "half sent") == 1


def test_dead_lettered_large_message_survives_purge_and_can_be_revived(connect: Connect, place: Location) -> None:
    queue, connection = kombu.Queue("heavy"), connect(attempts=1)
    send(connection, queue, LARGE)
    worker = Worker(connection, queue)
    worker.wait(1)
    worker.got[0].requeue()
    kept, pauses = place.handle("celery/queue/heavy", DistributedQueue[Any]), Backoff(0.01)
    while not list(kept.dead()):
        pauses.sleep_blocking()

    assert queue(connection).purge() == 0
    kept.revive()

    assert worker.wait(2)[1] == LARGE


@pytest.mark.slow
def test_task_fails_with_decode_error_when_its_large_arguments_are_missing(
    connect: Connect, url: str, place: Location
) -> None:
    with celery.Celery("shop", broker=url, backend=url, set_as_current=False) as app:
        result = app.send_task("order", ["x" * len(LARGE)], queue="robbed")
        place.copycat.delete("celery/parts/queue/robbed")
        owner = Celery(1)
        owner.app = app

        worker = Worker(connect(), kombu.Queue("robbed"), on_decode_error=owner.on_decode_error)

        with pytest.raises(kombu.exceptions.DecodeError, match="large arguments are no longer stored"):
            result.get(timeout=SOON)
        assert worker.is_idle()


def test_large_broadcast_raises_too_large_error(connect: Connect) -> None:
    news = kombu.common.Broadcast("large news")
    Worker(connect(), news)

    with pytest.raises(TooLargeError, match="a reply or a broadcast"):
        connect().Producer().publish(LARGE, exchange=news.exchange)
