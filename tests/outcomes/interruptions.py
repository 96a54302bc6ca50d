"""The columns of the table: the ways in which a call can be interrupted."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from math import inf

from copycat.testing import LinkRule

SHORT_TIMEOUT_SECONDS = 1.0
LONG_TIMEOUT_SECONDS = 30.0
SHORT_SESSION_SECONDS = 5.0
BRIEF_OUTAGE_SECONDS = 2.2  # longer than a short timeout, and shorter than a session
LONG_OUTAGE_SECONDS = 8.0  # longer than a short session
LATENCY_SECONDS = 0.001  # of a caller's links


@dataclass(frozen=True, kw_only=True, eq=False)
class Interruption:
    """A way to interrupt a call.

    Attributes:
        inject: Takes the cell, and runs on the caller's host. If `hits_cluster` is true, it takes the cluster.
        timeout: The timeout of the call.
        settle_seconds: The time from the start of the call until the fault and its consequences are over.
        ends_within: Seconds from the interruption until the call must have ended.
        is_racy: Whether the exact turn of the event loop matters, so that the following turns are tried, too.
        hits_cluster: Whether the fault affects all cells on the cluster at once.
        lead_seconds: How long the fault must last before the calls begin. Their steps then make no difference.
        cancels: Whether the call may end with CancelledError.
        closes: Whether the caller's Copycat is closed.
        ends_handle: Whether the caller's handle becomes unusable.
        is_outage: Whether the caller cannot reach a leader for a while.
        loses_session: Whether the caller's session may end.
    """

    name: str
    inject: Callable
    timeout: float = LONG_TIMEOUT_SECONDS
    settle_seconds: float
    ends_within: float = inf
    is_racy: bool = False
    hits_cluster: bool = False
    lead_seconds: float = 0.0
    cancels: bool = False
    closes: bool = False
    ends_handle: bool = False
    is_outage: bool = False
    loses_session: bool = False

    def __repr__(self):
        return self.name


def with_and_without_timeout(interruption):
    timed = replace(interruption, name=f"{interruption.name}, timeout", timeout=SHORT_TIMEOUT_SECONDS)
    return [interruption, timed]


def links(cell):
    return [link for member in cell.cluster.nodes for link in ((cell.name, member), (member, cell.name))]


def set_latency(cell, seconds):
    cell.cluster.network.set_rule(LinkRule(latency=(seconds, seconds)), *links(cell))


def cut_off(cell, seconds):
    cluster = cell.cluster
    for link in links(cell):
        cluster.network.block(*link)
        cluster.call_at(cluster.now + seconds, cluster.network.unblock, *link)


def slow_down(cell):
    """Let one round trip fit into a short timeout, but not two."""
    set_latency(cell, 0.35)
    cell.cluster.call_at(cell.cluster.now + 4, set_latency, cell, LATENCY_SECONDS)


def stall(cell):
    """Keep the process busy until the timeout, so that the timer and the answer are due together."""
    host = cell.cluster.hosts[cell.name]
    host.pause()
    cell.cluster.call_at(cell.began + cell.timeout, host.resume)


def cancel(cell):
    cell.task.cancel()


def cancel_twice(cell):
    cell.task.cancel()
    asyncio.get_running_loop().call_later(LATENCY_SECONDS, cell.task.cancel)


def expire_enclosing_timeout(cell):
    cell.enclosing_timeout.reschedule(asyncio.get_running_loop().time())


def cancel_and_close(cell):
    """Do what Ctrl-C does to a program that is inside `async with copycat.open(...)`."""
    cell.closes_after_call = cell.task.cancel()


def close(cell):
    cell.start_on_caller(cell.cc.close())


def delete(cell):
    cell.start_on_observer(cell.observer.delete(cell.path("main")))


def overload(cell):
    async def refuse_writes():
        await cell.observer.access.set_quota(path=cell.name, size_bytes=1)
        await asyncio.sleep(2)
        await cell.observer.access.set_quota(path=cell.name)

    cell.start_on_observer(refuse_writes())


def in_sequence(first, seconds, second):
    def inject(cell):
        first(cell)
        asyncio.get_running_loop().call_later(seconds, second, cell)

    return inject


def kill_leader(cluster):
    leader = cluster.leader()
    cluster.crash(leader, power=True)
    cluster.call_at(cluster.now + 3, cluster.start, leader)


def fill_disks(cluster):
    for name in cluster.nodes:
        cluster.call_at(cluster.now + 5, cluster.fill_disk(name, 1 << 20))


def lose_majority(cluster):
    followers = [name for name in cluster.nodes if name != cluster.leader()]
    cluster.crash(*followers)
    cluster.call_at(cluster.now + LONG_OUTAGE_SECONDS, cluster.start, *followers)


cut_off_briefly = partial(cut_off, seconds=BRIEF_OUTAGE_SECONDS)
cut_off_for_long = partial(cut_off, seconds=LONG_OUTAGE_SECONDS)

timeout = partial(Interruption, timeout=SHORT_TIMEOUT_SECONDS, settle_seconds=8)
cancellation = partial(Interruption, settle_seconds=0.5, ends_within=0.1, is_racy=True, cancels=True)
closing = partial(Interruption, settle_seconds=1.5, ends_within=1.1, is_racy=True)  # a body gets a second to finish
session_loss = partial(Interruption, settle_seconds=14, is_outage=True, loses_session=True)

NO_INTERRUPTION = Interruption(name="no interruption", inject=lambda _: None, settle_seconds=0.3)
CANCEL = cancellation(name="cancel", inject=cancel)
CANCEL_TWICE = cancellation(name="cancel twice", inject=cancel_twice)
ENCLOSING_TIMEOUT = cancellation(name="asyncio.timeout", inject=expire_enclosing_timeout)
DELETION = Interruption(name="deleted", inject=delete, settle_seconds=0.5, ends_within=0.2, ends_handle=True)

INTERRUPTIONS = [
    timeout(name="cut off, timeout", inject=cut_off_briefly, is_outage=True),
    timeout(name="slow link, timeout", inject=slow_down, is_outage=True),
    timeout(name="timeout at the answer", inject=stall, settle_seconds=3, is_racy=True),
    CANCEL,
    CANCEL_TWICE,
    ENCLOSING_TIMEOUT,
    cancellation(name="cancel, close", inject=cancel_and_close, settle_seconds=1.5, closes=True),
    Interruption(
        name="cut off, cancel",
        inject=in_sequence(cut_off_briefly, 0.1, cancel),
        settle_seconds=8,
        ends_within=0.2,
        cancels=True,
        is_outage=True,
    ),
    session_loss(
        name="cut off, cancel, close",
        inject=in_sequence(cut_off_for_long, 0.1, cancel_and_close),
        cancels=True,
        closes=True,
    ),
    *with_and_without_timeout(session_loss(name="session expires", inject=cut_off_for_long)),
    closing(name="Copycat closed", inject=close, closes=True),
    closing(name="handle closed", inject=lambda cell: cell.start_on_caller(cell.handle.close()), ends_handle=True),
    session_loss(
        name="cut off, Copycat closed",
        inject=in_sequence(cut_off_for_long, 0, close),
        ends_within=SHORT_SESSION_SECONDS + 1,
        closes=True,
    ),
    DELETION,
    *with_and_without_timeout(Interruption(name="quota", inject=overload, settle_seconds=5)),
    Interruption(
        name="quota, cancel, close",
        inject=in_sequence(overload, 0.006, cancel_and_close),  # the quota is in force by then
        settle_seconds=5,
        cancels=True,
        closes=True,
    ),
    *with_and_without_timeout(
        session_loss(name="leader dies", inject=kill_leader, settle_seconds=8, hits_cluster=True)
    ),
    *with_and_without_timeout(
        Interruption(name="disks full", inject=fill_disks, settle_seconds=12, hits_cluster=True, lead_seconds=2)
    ),
    *with_and_without_timeout(
        session_loss(name="majority lost", inject=lose_majority, settle_seconds=22, hits_cluster=True)
    ),
]
