"""A row for each public parameter that takes a function: how to pass the function, and how to make Copycat call it."""

import asyncio
import http.client
import io
import json
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from unittest.mock import patch

import copycat
from copycat import blocking
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.blocking.bridge import Bridge
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedGroup, DistributedLeaderElection, DistributedQueue, DistributedTopic, topic
from copycat.errors import UsageError
from copycat.etcd import Etcd
from copycat.io.transport import LocalTransport
from copycat.plugins import Location, Parts, in_time, next_scope
from copycat.portable import import_state
from copycat.raft import RaftServer
from copycat.resource import HandoverFuture, Resource
from copycat.testing.processes import free_ports
from copycat.util.listeners import Listener
from copycat.web import Console, EtcdServer
from tests.callbacks.inventory import APIS, ASYNCIO, BLOCKING
from tests.callbacks.shapes import ASYNC, PLAIN


@dataclass(frozen=True, kw_only=True)
class Row:
    """One parameter in one API.

    Attributes:
        prepare: `await prepare(program, function)` passes the function. For a listener, it returns the listener and
            `cause(number)`, which causes an event. Otherwise, it returns the coroutine that makes Copycat call it.
        runs: The shapes of functions that must run. Any other shape may also be refused, but never in silence.
        answer: What the function returns.
        is_checked_early: Whether a mistake must be reported before the first call, which may come in an emergency.
        repeats: Whether `cause` works more than once.
        returns_result: Whether the caller gets the function's result, so that it sees a coroutine or a generator.
    """

    api: str
    name: str
    prepare: Callable
    runs: frozenset
    count: int = 1
    answer: object = None
    is_listener: bool = False
    is_checked_early: bool = False
    repeats: bool = True
    returns_result: bool = False
    is_real: bool = False

    def __str__(self):
        return f"{self.api} {self.name}"


ROWS: list[Row] = []


def add_listener(name, prepare, *, apis=APIS, runs=None, **options):
    for api in apis:
        shapes = runs or PLAIN | {"no parameter", "object whose __getattr__ raises"} | (
            ASYNC if api == ASYNCIO else set()
        )
        add_call(name, prepare, apis=[api], runs=shapes, is_listener=True, is_checked_early=True, **options)


def add_call(name, prepare, *, apis=APIS, runs=PLAIN, **options):
    ROWS.extend(Row(api=api, name=name, prepare=prepare, runs=runs, **options) for api in apis)


def add_job(name, prepare, **options):
    """Add a function that asyncio awaits, and that the blocking API calls on a thread."""
    add_call(name, prepare, apis=[ASYNCIO], runs=ASYNC, **options)
    add_call(name, prepare, apis=[BLOCKING], runs=PLAIN, **options)


# -- listeners ---------------------------------------------------------------------------------------------------------


async def replace_key(program, handle, number):
    await program.call(handle.insert, "key", 0)
    await program.call(handle.put, "key", number)


async def remove_key(program, handle, number):
    await program.call(handle.put, "key", number)
    await program.call(handle.remove, "key")


async def remove_member(program, handle, number):
    await program.call(handle.add, number)
    await program.call(handle.remove, number)


async def set_item_aside(program, queue, number):
    await program.call(queue.put, number)
    with suppress(ZeroDivisionError):
        if program.api == BLOCKING:
            with queue.take(attempts=1):
                raise ZeroDivisionError
        async with queue.take(attempts=1):
            raise ZeroDivisionError


def calling(method, count=1):
    return lambda program, handle, number: program.call(getattr(handle, method), *count * [number])


EVENTS = {
    (DistributedMap, "on_add"): calling("put", 2),
    (DistributedMap, "on_update"): replace_key,
    (DistributedMap, "on_remove"): remove_key,
    (DistributedSet, "on_add"): calling("add"),
    (DistributedSet, "on_remove"): remove_member,
    (DistributedAtomicValue, "on_change"): calling("set"),
    (DistributedCounter, "on_change"): calling("set"),
    (DistributedTopic, "on_message"): calling("publish"),
    (DistributedQueue, "on_dead"): set_item_aside,
}
MIRRORED = {
    DistributedMap: calling("put", 2),
    DistributedCache: calling("put", 2),
    DistributedSet: calling("add"),
    DistributedAtomicValue: calling("set"),
}


def losing_session(program):
    return lambda _number: program.on_loop(program.client.expire)


async def listen(resource, method, program, function):
    handle = await program.create(resource)
    listener = await program.call(getattr(handle, method), function)
    return listener, partial(EVENTS[resource, method], program, handle)


async def listen_for_loss(resource, method, option, program, function):
    handle = await program.create(resource)
    listener = await program.call(getattr(handle, method), lambda _: None, **{option: function})
    await program.settle()
    return listener, losing_session(program)


async def mirror(resource, program, function):
    handle = await program.create(resource)
    local, _ = await program.keep_open(await program.call(handle.mirror, on_change=function))
    return local, partial(MIRRORED[resource], program, handle)


async def strict_handle(program, resource):
    """Create a handle whose keys and values are integers."""
    cls = getattr(blocking, resource.__name__) if program.api == BLOCKING else resource
    types = (int, int) if resource in (DistributedMap, DistributedCache) else int
    return await program.call(program.cc.create, resource.__name__, cls[types])


async def mirror_with_gaps(resource, program, function):
    writer = await program.create(resource)
    reader = await strict_handle(program, resource)
    local, _ = await program.keep_open(await program.call(reader.mirror, on_gap=function))
    program.expected_error = "decode"
    return local, lambda number: MIRRORED[resource](program, writer, str(number))


async def campaign(program, function):
    """Run for election behind another handle, which resigns at the first `cause`."""
    rival = await program.create(DistributedLeaderElection)
    candidacy = await program.call(rival.on_election, lambda _: None)
    listener = await program.call((await program.create(DistributedLeaderElection)).on_election, function)
    return (
        listener,
        lambda _number: losing_session(program)(0) if candidacy.is_closed else program.call(candidacy.close),
    )


async def listen_to_state(program, function):
    async def change_state(number):
        await program.on_loop(program.client.suspend if number % 2 else program.client.resume)

    return await program.call(program.cc.on_state_change, function), change_state


for resource, method in EVENTS:
    name = f"{resource.__name__}.{method}"
    add_listener(f"{name}(callback)", partial(listen, resource, method))
    add_listener(f"{name}(on_gap)", partial(listen_for_loss, resource, method, "on_gap"), count=0)
for resource in MIRRORED:
    add_listener(f"{resource.__name__}.mirror(on_change)", partial(mirror, resource))
    add_listener(f"{resource.__name__}.mirror(on_gap)", partial(mirror_with_gaps, resource), count=0)
add_listener("DistributedLeaderElection.on_election(callback)", campaign)
add_listener(
    "DistributedLeaderElection.on_election(on_lost)",
    partial(listen_for_loss, DistributedLeaderElection, "on_election", "on_lost"),
)
add_listener("Copycat.on_state_change(callback)", listen_to_state)


# -- listeners of authors' resources and of the session ----------------------------------------------------------------


class Feed(Resource, machine=topic.TopicMachine):
    """A resource as its author would write it. It borrows the state machine of a topic."""

    def __init__(self, context):
        super().__init__(context)
        self._news = self.subscription("news", self.register, lambda: self.command(topic.UNLISTEN))
        self.on_event(topic.MESSAGE, lambda index, _data: self._news.notify(index))

    def register(self):
        return self.command(topic.LISTEN)

    def post(self, number):
        return self.command(topic.PUBLISH, bytes([number]))

    def on_news(self, callback, on_gap=None, on_end=None) -> HandoverFuture[Listener[int]]:
        return self._news.add(callback, on_gap, on_end)


class BlockingFeed(blocking.Resource, of=Feed):
    post = blocking.waits(Feed.post)
    on_news = blocking.waits(Feed.on_news)


async def subscribe(option, program, function):
    feed = await program.create(Feed if program.api == ASYNCIO else BlockingFeed)
    if option == "callback":
        return await program.call(feed.on_news, function), partial(program.call, feed.post)
    listener = await program.call(feed.on_news, lambda _: None, **{option: function})
    return listener, losing_session(program) if option == "on_gap" else lambda _number: program.call(feed.close)


async def handle_events(program, function):
    feed = await program.create(Feed)
    feed.on_event(topic.MESSAGE, function)
    await feed.register()
    return None, feed.post


async def listen_to_session(method, program, function):
    return getattr(program.client, method)(function), losing_session(program)


async def listen_to_real_session(method, program, function):
    async def cause(number):
        if method == "on_recovery":  # a real session takes seconds to expire
            program.client._recovery_listeners.notify(number)
        else:
            await program.client.close()

    return getattr(program.client, method)(function), cause


add_listener("Subscription.add(callback)", partial(subscribe, "callback"))
add_listener("Subscription.add(on_gap)", partial(subscribe, "on_gap"), count=0)
add_listener("Subscription.add(on_end)", partial(subscribe, "on_end"), repeats=False)
add_listener("Resource.on_event(handler)", handle_events, apis=[ASYNCIO], count=2, runs=PLAIN | ASYNC)
for method in ("on_loss", "on_recovery"):
    add_listener(f"LocalClient.{method}(callback)", partial(listen_to_session, method), apis=[ASYNCIO])
add_listener("LocalClient.on_state_change(callback)", listen_to_state, apis=[ASYNCIO])
for method in ("on_loss", "on_recovery", "on_state_change"):
    prepare = partial(listen_to_real_session, method)
    add_listener(f"RaftClient.{method}(callback)", prepare, apis=[ASYNCIO], repeats=False, is_real=True)


# -- functions of one call, and jobs -----------------------------------------------------------------------------------


async def call_method(resource, method, arguments, program, function):
    handle = await program.create(resource)
    if resource is DistributedQueue:
        await program.call(handle.put, 1)
    return program.call(getattr(handle, method), *arguments, function)


async def wait_on_view(resource, program, function):
    handle = await program.create(resource)
    opening = partial(handle.join, "me", 1) if resource is DistributedGroup else handle.mirror
    view, _ = await program.keep_open(await program.call(opening))
    return program.call(view.wait_for, function)


async def run_transaction(program, function):
    return program.call(program.cc.transaction, function)


async def update_in_transaction(program, function):
    handle = await program.create(DistributedMap)
    return program.call(program.cc.transaction, lambda t: t.use(handle).update("key", function))


async def run_periodically(method, program, function):
    async def start():
        await program.call(getattr(program.cc, method), "job", function, every=0.02, coalesce=False)
        await program.until(lambda: program.client.is_closing)

    return start()


async def supervise(program, function):
    supervisor = (copycat if program.api == ASYNCIO else blocking).Supervisor(work=function)
    await program.keep_open(supervisor)
    return program.until(lambda: program.client.is_closing)


async def memoize(option, program, function):
    def double(number):
        return 2 * number

    async def double_later(number):
        return 2 * number

    decorate = copycat.FunctionCache(program.cc).memoize(ttl=60, name="double", **{option: function})
    return program.call(decorate(double_later if program.api == ASYNCIO else double), 1)


add_call("DistributedMap.update(function)", partial(call_method, DistributedMap, "update", ["key"]), answer=1)
add_call(
    "DistributedAtomicValue.update(function)", partial(call_method, DistributedAtomicValue, "update", []), answer=1
)
add_call("MapView.update(function)", update_in_transaction, answer=1)
for resource in (DistributedAtomicValue, DistributedCounter):
    add_call(f"{resource.__name__}.wait_for(condition)", partial(call_method, resource, "wait_for", []), answer=True)
for name, resource in {
    "MapMirror": DistributedMap,
    "SetMirror": DistributedSet,
    "ValueMirror": DistributedAtomicValue,
    "Team": DistributedGroup,
}.items():
    add_call(f"{name}.wait_for(condition)", partial(wait_on_view, resource), answer=True)
add_job("Copycat.transaction(function)", run_transaction)
add_job("DistributedLeaderElection.run(function)", partial(call_method, DistributedLeaderElection, "run", []))
add_job("DistributedLeaderElection.keep(function)", partial(call_method, DistributedLeaderElection, "keep", []))
add_job("DistributedQueue.run(function)", partial(call_method, DistributedQueue, "run", []))
add_job("Copycat.run_periodic(function)", partial(run_periodically, "run_periodic"))
add_job("Copycat.start_periodic(function)", partial(run_periodically, "start_periodic"))
add_job("Supervisor(work)", supervise, is_real=True)
add_call("FunctionCache.memoize(key)", partial(memoize, "key"), answer=1, is_real=True)
add_call("FunctionCache.memoize(unless)", partial(memoize, "unless"), is_real=True)


# -- hooks -------------------------------------------------------------------------------------------------------------


async def request(application, path):
    """Send a GET from this host to an ASGI application, and return the status of the response."""
    sent = []

    async def receive():
        return {"type": "http.request", "body": b""}

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "method": "GET", "path": path, "client": ("127.0.0.1", 1), "headers": []}
    await application(scope, receive, send)
    return sent[0]["status"]


async def ask_console(program, function):
    return request(Console(program.cc, allow=function), "/style.css")


async def ask_etcd(program, function):
    return request(await program.ends.enter_async_context(Etcd(program.cc, check=function)), "/version")


async def ask_etcd_server(program, function):
    (port,) = free_ports(1)
    await program.ends.enter_async_context(EtcdServer(program.cc, f"127.0.0.1:{port}", check=function))

    def get_status():
        connection = http.client.HTTPConnection("127.0.0.1", port)
        try:
            connection.request("GET", "/version")
            return connection.getresponse().status
        finally:
            connection.close()

    return asyncio.to_thread(get_status)


async def import_entries(program, function):
    lines = [
        {"copycat": "export", "format": 1},
        {"resource": "stock", "type": "copycat.map"},
        *({"resource": "stock", "key": each, "value": 1} for each in range(3)),
        {"end": "export", "resources": 1, "entries": 3},
    ]
    program.ends.enter_context(patch("copycat.portable.importing.PROGRESS_INTERVAL_ENTRIES", 2))
    export = io.BytesIO("".join(f"{json.dumps(each)}\n" for each in lines).encode())
    return import_state(program.cc, export, on_progress=function)


class Tally(copycat.StateMachine):
    count: int = 0


async def halt_server(program, function):
    server = RaftServer("a", "a=127.0.0.1:5001", machine=Tally, transport=LocalTransport(), on_fatal=function)
    await program.ends.enter_async_context(server)

    async def halt():
        try:
            server.driver.fail(UsageError("a fault"))
        finally:
            program.records[:] = [each for each in program.records if "a fault" not in each.getMessage()]

    return halt()


HOOK = {"apis": [ASYNCIO], "runs": PLAIN | ASYNC, "is_checked_early": True, "is_real": True}
add_call("Console(allow)", ask_console, count=2, answer=True, **HOOK)
add_call("Etcd(check)", ask_etcd, count=2, **HOOK)
add_call("EtcdServer(check)", ask_etcd_server, count=2, **HOOK)
add_call("import_state(on_progress)", import_entries, **HOOK | {"is_checked_early": False})
add_call("RaftServer(on_fatal)", halt_server, **HOOK)


# -- copycat.plugins ---------------------------------------------------------------------------------------------------


async def run_on_loop(method, program, function):
    async def call():
        result = getattr(program.cc._bridge, method)(function)
        return result.get() if method == "start" else result

    return call()


async def reach_loop(program, function):
    loop = Bridge(copycat.open, on_loops=True)  # as `Location.loop`, without a directory
    program.ends.callback(loop.close)

    async def call():
        try:
            return await loop.reach(function)
        finally:
            assert await loop.reach(asyncio.sleep, 0, "the loop still runs")

    return call()


async def make_once(program, function):
    place = Location(program.ends.enter_context(tempfile.TemporaryDirectory()), setting="PLACE")
    program.ends.callback(place.copycat.close)
    return program.call(place.once, function)


async def write_parts(program, function):
    return Parts(program.cc, await program.create(DistributedCache)).write(b"data", function)


async def listen_in_time(program, function):
    return in_time(await program.create(DistributedTopic), function)


async def take_next(program, function):
    return next_scope([await program.create(DistributedQueue)], function)


for method in ("wait", "call", "start"):
    add_call(
        f"Loop.{method}(function)",
        partial(run_on_loop, method),
        apis=[BLOCKING],
        count=0,
        runs=PLAIN | ASYNC,
        returns_result=True,
    )
add_call("Loop.tell(function)", partial(run_on_loop, "tell"), apis=[BLOCKING], count=0, runs=PLAIN | ASYNC)
add_call("Loop.reach(function)", reach_loop, apis=[ASYNCIO], count=0, runs=ASYNC, is_real=True)
add_call("Location.once(make)", make_once, apis=[BLOCKING], returns_result=True, is_real=True)
add_call("Parts.write(refer)", write_parts, apis=[ASYNCIO], runs=ASYNC)
add_call("in_time(listen)", listen_in_time, apis=[ASYNCIO], count=0, runs=ASYNC)
add_call("next_scope(take)", take_next, apis=[ASYNCIO], count=2, returns_result=True)
