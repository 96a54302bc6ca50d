"""Each long-lived thing, as a program that uses it. A program is written once, and runs in both APIs."""

import asyncio
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum

import copycat
from copycat import blocking, coordination
from copycat.plugins import Location
from tests.callbacks.inventory import APIS, ASYNCIO, BLOCKING
from tests.stops import resources
from tests.stops.resources import ELECTION, GROUP, KEY, LOCK, MAP, QUEUE, TOPIC, Bell, Resource

SHUTDOWN_TIMEOUT = 2


class Kind(Enum):
    LISTENER = "a listener"
    CANDIDATE = "the listener of on_election"
    MIRROR = "a mirror with on_change"
    WATCH = "a loop over a watch"
    MESSAGES = "a loop over messages()"
    LISTING = "a loop over a listing"
    WAIT = "a call that waits"
    VIEW = "the wait_for of a mirror or a team"
    BLOCK = "the block of a lock, a permit, a leadership or an item"
    TEAM = "the block of a team"
    LEADER = "an election's run"
    WORKER = "a call that runs jobs until it is stopped"
    BACKGROUND_JOB = "the worker of start_periodic"
    SUPERVISOR = "a supervisor"


BACKGROUND_KINDS = Kind.LISTENER, Kind.CANDIDATE, Kind.MIRROR, Kind.BACKGROUND_JOB, Kind.SUPERVISOR
"""The things that work on their own, while the program only stays in their block."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """One long-lived thing.

    Attributes:
        name: The public call.
        program: A coroutine function that takes the cell. It stores whatever has a `close` in `cell.thing`.
        is_main: Whether the row gets all columns. Otherwise it shares most of its code with a main row.
        is_plain: Whether it gets a `def` instead of an `async def`, which only differs with asyncio.
        needs_threads: Whether it cannot run in the simulator.
        jobs: How many jobs run at once.
    """

    name: str
    variant: str = ""
    kind: Kind
    resource: Resource
    program: Callable
    apis: tuple[str, ...] = APIS
    is_main: bool = False
    is_plain: bool = False
    needs_threads: bool = False
    has_handle: bool = True
    jobs: int = 1

    def __str__(self):
        return f"{self.name}({self.variant})" if self.variant else self.name


def row(resource, method, kind, program, **options):
    name = options.pop("name", f"{resource.cls.__name__}.{method}")
    return Row(name=name, kind=kind, resource=resource, program=program, **options)


def with_plain_function(original):
    return replace(original, variant="def", apis=(ASYNCIO,), is_plain=True)


def on_thread(original):
    return replace(with_plain_function(original), variant="thread=True", needs_threads=True)


def listener(resource, method, kind=Kind.LISTENER, owner=lambda cell: cell.handle, **options):
    async def program(cell):
        cell.thing = await cell.call(getattr(owner(cell), method), cell.function())
        with cell.thing:
            await cell.stay()

    return row(resource, method, kind, program, **options)


def mirror(resource, **options):
    async def program(cell):
        cell.thing = cell.handle.mirror(on_change=cell.function())
        async with cell.entered(cell.thing):
            await cell.stay()

    return row(resource, "mirror", Kind.MIRROR, program, **options)


def loop(resource, method, kind, *arguments, find=lambda handle: handle, **options):
    async def program(cell):
        cell.thing = getattr(find(cell.handle), method)(*arguments)
        await cell.for_each(cell.thing, cell.work)

    return row(resource, method, kind, program, **options)


async def watch_after_timeout(cell):
    async with cell.entered(cell.handle.watch()) as watch:
        with suppress(TimeoutError, resources.ProgramError):
            if cell.is_asyncio:
                await asyncio.wait_for(anext(watch), 0.01)
            else:
                signal.signal(signal.SIGALRM, raise_program_error)
                signal.setitimer(signal.ITIMER_REAL, 0.05)
                while True:
                    next(watch)
        cell.thing = watch
        await cell.for_each(watch, cell.work)


def raise_program_error(*_):
    raise resources.ProgramError


def never(_):
    return False


def wait(resource, method, *arguments, **options):
    return row(resource, method, Kind.WAIT, lambda cell: cell.call(getattr(cell.handle, method), *arguments), **options)


def view(name, resource, method, *arguments, **options):
    async def program(cell):
        cell.thing = getattr(cell.handle, method)(*arguments)
        async with cell.entered(cell.thing) as entered:
            await cell.call(entered.wait_for, never)

    return row(resource, method, Kind.VIEW, program, name=f"{name}.wait_for", **options)


def block(resource, method, make=None, kind=Kind.BLOCK, **options):
    async def program(cell):
        cell.thing = make(cell.handle) if make else getattr(cell.handle, method)()
        async with cell.entered(cell.thing) as held:
            await cell.work(held)

    return row(resource, method, kind, program, **options)


def hold_all(module, api):
    return block(LOCK, "hold_all", lambda lock: module.hold_all(lock.hold()), name="hold_all", apis=(api,))


def runner(resource, method, kind=Kind.WORKER, arguments=None, **options):
    def program(cell):
        return cell.call(getattr(cell.handle, method), cell.function(), **(arguments or {}), **cell.thread_option)

    return row(resource, method, kind, program, **options)


def periodic(method, kind):
    async def program(cell):
        options = {"every": 10**8, "first_run_now": cell.case.state.has_job, "shutdown_timeout": SHUTDOWN_TIMEOUT}
        await cell.call(getattr(cell.cc, method), cell.path, cell.function(), **options, **cell.thread_option)
        if kind is Kind.BACKGROUND_JOB:
            await cell.stay()

    return row(ELECTION, method, kind, program, name=f"Copycat.{method}", has_handle=False, is_main=True)


async def supervise(cell):
    async def work(cc):
        queue = await cell.call(cc.create, cell.path, cell.resource_class)
        await cell.call(queue.run, cell.function(), shutdown_timeout=SHUTDOWN_TIMEOUT)

    module = copycat if cell.is_asyncio else blocking
    cell.thing = module.Supervisor(cell.place.location, work=cell.adapt(work), **cell.place.options)
    async with cell.entered(cell.thing):
        await cell.stay()


async def work_at_location(cell):
    cell.cc.close()
    location = Location(cell.place.location, cell.place.options, setting="PLACE")
    cell.cc = location.copycat
    cell.thing = cell.handle = location.handle(cell.path, blocking.DistributedQueue)
    cell.handle.run(cell.function())


ON_MESSAGE = listener(TOPIC, "on_message", is_main=True)
ON_ELECTION = listener(ELECTION, "on_election", Kind.CANDIDATE, is_main=True)
MAP_MIRROR = mirror(MAP, is_main=True)
QUEUE_RUN = runner(QUEUE, "run", is_main=True)
ELECTION_RUN = runner(ELECTION, "run", Kind.LEADER, is_main=True)
ELECTION_KEEP = runner(ELECTION, "keep", is_main=True)
RUN_PERIODIC = periodic("run_periodic", Kind.WORKER)
WATCH_AFTER_TIMEOUT = row(MAP, "watch", Kind.WATCH, watch_after_timeout, variant="after a timeout")
QUEUE_JOIN = wait(QUEUE, "join", is_main=True)
AT_LOCATION = row(QUEUE, "run", Kind.WORKER, work_at_location, variant="Location", apis=(BLOCKING,), has_handle=False)
ON_STATE_CHANGE = listener(
    TOPIC,
    "on_state_change",
    owner=lambda cell: cell.cc,
    name="Copycat.on_state_change",
    has_handle=False,
    is_plain=True,
)

ROWS = [
    ON_MESSAGE,
    ON_ELECTION,
    ON_STATE_CHANGE,
    listener(MAP, "on_add"),
    listener(resources.MAP_UPDATES, "on_update"),
    listener(resources.MAP_REMOVALS, "on_remove"),
    listener(resources.SET, "on_add"),
    listener(resources.SET_REMOVALS, "on_remove"),
    listener(resources.VALUE, "on_change"),
    listener(resources.COUNTER, "on_change"),
    listener(resources.DEAD_ITEMS, "on_dead"),
    MAP_MIRROR,
    mirror(resources.CACHE),
    mirror(resources.SET),
    mirror(resources.VALUE),
    *map(with_plain_function, [ON_MESSAGE, ON_ELECTION, MAP_MIRROR]),
    loop(MAP, "watch", Kind.WATCH, is_main=True),
    WATCH_AFTER_TIMEOUT,
    loop(resources.SET, "watch", Kind.WATCH),
    loop(resources.BELL, "watch", Kind.WATCH, find=lambda it: it.rings, name="EventStream.watch", apis=(ASYNCIO,)),
    loop(resources.BELL, "watch", Kind.WATCH, Bell.rings, name="MachineHandle.watch", apis=(BLOCKING,)),
    loop(TOPIC, "messages", Kind.MESSAGES, is_main=True),
    loop(MAP, "items", Kind.LISTING, is_main=True),
    loop(MAP, "keys", Kind.LISTING),
    loop(MAP, "values", Kind.LISTING),
    loop(resources.CACHE, "keys", Kind.LISTING),
    loop(resources.SET, "members", Kind.LISTING),
    loop(resources.DEAD_ITEMS, "dead", Kind.LISTING),
    wait(resources.VALUE, "wait_for", never, is_main=True),
    wait(resources.COUNTER, "wait_for", never),
    QUEUE_JOIN,
    wait(QUEUE, "get"),
    wait(LOCK, "acquire"),
    wait(LOCK, "lock"),
    wait(resources.LOCKS, "lock", KEY),
    view("MapMirror", MAP, "mirror", is_main=True),
    view("SetMirror", resources.SET, "mirror"),
    view("ValueMirror", resources.VALUE, "mirror"),
    view("Team", GROUP, "join", "me", is_main=True),
    block(GROUP, "join", lambda group: group.join("me"), Kind.TEAM, is_main=True),
    block(QUEUE, "take", is_main=True),
    block(QUEUE, "take_many", lambda queue: queue.take_many(1)),
    block(ELECTION, "lead", is_main=True),
    block(LOCK, "hold", is_main=True),
    block(LOCK, "__aenter__", lambda lock: lock, apis=(ASYNCIO,)),
    block(LOCK, "__enter__", lambda lock: lock, apis=(BLOCKING,)),
    block(resources.LOCKS, "hold", resources.LOCKS.hold),
    block(resources.READ_WRITE_LOCK, "read"),
    block(resources.READ_WRITE_LOCK, "write"),
    block(resources.SEMAPHORE, "hold", resources.SEMAPHORE.hold, is_main=True),
    hold_all(coordination, ASYNCIO),
    hold_all(blocking, BLOCKING),
    QUEUE_RUN,
    runner(QUEUE, "run", arguments={"at_once": 2}, variant="at_once=2", jobs=2, is_main=True),
    runner(QUEUE, "run", arguments={"shutdown_timeout": SHUTDOWN_TIMEOUT}, variant="shutdown_timeout", is_main=True),
    AT_LOCATION,
    ELECTION_RUN,
    ELECTION_KEEP,
    RUN_PERIODIC,
    periodic("start_periodic", Kind.BACKGROUND_JOB),
    *map(on_thread, [QUEUE_RUN, ELECTION_RUN, ELECTION_KEEP, RUN_PERIODIC]),
    row(QUEUE, "", Kind.SUPERVISOR, supervise, name="Supervisor", needs_threads=True, has_handle=False, is_main=True),
]
