"""Each way to lose what is held. Code other than the holder calls `cause(cell)`."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedGroup
from copycat.util.clock import monotonic
from tests.callbacks.inventory import APIS, ASYNCIO, BLOCKING
from tests.coordination.fences import replace_session
from tests.holders.holders import MEMBER_NAME, PATH, Kind

LEASE_SECONDS = 60
CLOSE_SECONDS_MAX = 10  # more than a periodic run's shutdown_timeout and the grace periods of a close


@dataclass(frozen=True)
class Loss:
    name: str
    cause: Callable
    applies_to: Callable = lambda holder: True
    apis: tuple[str, ...] = APIS
    needs_server: bool = False
    silences: tuple[str, ...] = ()  # the places that do not run after this loss


async def expire(cell):
    await cell.program.on_loop(cell.program.client.expire)


async def expire_on_server(cell):
    """Unlike the fake, the real client queues writes, and sends those of a thread without its event loop."""
    await cell.program.on_loop(replace_session, cell.program.client)
    await cell.let_loop_run()
    await cell.call(cell.values.put, "own key", "new session")  # the listeners have then subscribed again


async def give_up_and_expire(cell):
    await cell.program.on_loop(cell.program.client.lose)
    await cell.let_loop_run()
    await expire(cell)


async def outlast_lease(cell):
    await cell.skip(LEASE_SECONDS)
    await cell.skip(2)  # the cluster keeps the lock for another second


def closing(choose):
    """Return a cause that closes `choose(cell)`. If the holder outlasts the close, its session expires."""

    async def close(cell):
        client = cell.program.client
        session = client.session
        cell.program.in_background(cell.call(choose(cell).close))  # it may wait for the holder
        if cell.api == BLOCKING and cell.holder.kind is not Kind.CANDIDATE:
            await cell.until(lambda: cell.handle._awaited.is_closed)
        for _ in range(CLOSE_SECONDS_MAX):
            await cell.skip(1)
        if cell.successor_entered and cell.holder.succeed is not None:
            return
        if client.session:
            await expire(cell)
        elif cell.program.replicas.replicas[0].session(session) is not None:
            cell.program.replicas.end(session, expired=True)

    return close


async def close_listener(cell):
    await cell.until(lambda: cell.started)
    await cell.call(cell.started.close)


async def join_with_same_name(cell):
    async def join():
        group = await cell.successor.get(PATH, DistributedGroup)
        async with group.join(MEMBER_NAME):
            pass

    await cell.program.on_loop(join)


async def remove_django_lock(cell):
    """Do what the servers do at the lock's timeout. The holder's session lives on, and gets no event."""

    async def remove():
        await (await cell.successor.get(f"{PATH}/locks", DistributedMap)).clear()

    await cell.program.on_loop(remove)
    patch = cell.program.ends.enter_context(pytest.MonkeyPatch.context())
    patch.setattr("copycat.django.lock.monotonic", lambda: monotonic() + LEASE_SECONDS)


def of(*kinds):
    return lambda holder: holder.kind in kinds


EXPIRY = Loss("expiry", expire)
LEASE = Loss("lease", outlast_lease, lambda holder: holder.has_lease)
DELETION = Loss(
    "deletion",
    lambda cell: cell.program.on_loop(cell.successor.delete, PATH),
    lambda holder: holder.succeed is not None,
)
NAMESAKE = Loss("namesake", join_with_same_name, of(Kind.MEMBER))
TIMEOUT = Loss("timeout", remove_django_lock, of(Kind.DJANGO), needs_server=True)
LOSSES = [
    EXPIRY,
    LEASE,
    DELETION,
    Loss("expiry on a real server", expire_on_server, needs_server=True),
    Loss("outage", give_up_and_expire),
    Loss("resign", lambda cell: cell.call(cell.handle.resign), of(Kind.LEADER, Kind.CANDIDATE)),
    Loss("unlock", lambda cell: cell.call(cell.unlock), of(Kind.CALLER)),
    Loss("closed handle", closing(lambda cell: cell.handle), of(Kind.BLOCK, Kind.CALLER, Kind.LEADER, Kind.CANDIDATE)),
    Loss("closed listener", close_listener, of(Kind.CANDIDATE), silences=("on_lost",)),
    NAMESAKE,
    TIMEOUT,
    # Closing waits for jobs on threads. A blocking Copycat would also stop the event loop that the successor shares.
    Loss(
        "closed Copycat",
        closing(lambda cell: cell.program.cc),
        lambda holder: not holder.is_on_thread,
        (ASYNCIO,),
        silences=("listener", "on_lost"),
    ),
]
