"""Every public call that waits has a row in the table, or a reason why it needs none."""

import inspect
from collections.abc import AsyncIterator, Awaitable

import pytest

import copycat
from copycat import blocking
from copycat.access import Access
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, HeldLock, HeldScope
from copycat.util.function_checks import signature_of
from tests.callbacks.inventory import ASYNCIO, objects_named_by, public_calls
from tests.outcomes.blocking_rows import BLOCKING_ROWS
from tests.outcomes.table import ROWS

pytestmark = pytest.mark.slow

CALLS_WITHOUT_ROW = {
    "These open, close or run until they are stopped, so they have no outcome: see tests/stops and test_opening.py": """
        open Copycat.open Copycat.close Copycat.run_periodic CopycatClient.open CopycatReplica.open CopycatReplica.close
        Resource.close DistributedGroup.close DistributedLeaderElection.close DistributedLeaderElection.keep
        DistributedLock.close DistributedLocks.close DistributedQueue.close DistributedQueue.run
        DistributedReadWriteLock.close DistributedSemaphore.close ChangeWatch.aclose ChangeWatch.close Listing.aclose
        MapWatch.close SetWatch.close Subscription.close Supervisor.start Supervisor.opened Supervisor.close
        Etcd.open Etcd.close EtcdServer.open EtcdServer.close
    """,
    "These act on the caller's own member, which a cell lacks. The simulator's swarms interrupt changes of members": """
        CopycatReplica.health CopycatReplica.leave CopycatReplica.server_status CopycatReplica.take_snapshot
        CopycatReplica.transfer_leadership Supervisor.health RaftClient.transfer_leadership RaftServer.open
        RaftServer.close RaftServer.leave RaftServer.take_snapshot RaftServer.transfer_leadership
        RaftServer.wait_for_leader
    """,
    "These are the layers below the rows": """
        RaftClient.open RaftClient.close RaftClient.administer RaftClient.backup RaftClient.command RaftClient.query
        RaftClient.status RaftClient.status_of RaftClient.statuses RaftClient.submit Resource.submit Subscription.add
        update_entry LocalTransport.close LocalTransport.connect LocalTransport.listen TcpTransport.close
        TcpTransport.connect TcpTransport.listen
    """,
    "These run the code of a row: MapView.get, DistributedMap.watch, DistributedQueue.take or Copycat.backup": """
        CounterView.get SetView.contains ValueView.get EventStream.watch next_scope CopycatReplica.backup
        CounterView.add MapView.put MapView.remove SetView.add SetView.remove
        MapView.add MapView.contains_key MapView.insert MapView.update
    """,
    "These are blocking forms of a row": """
        MachineHandle.__call__ MachineHandle.start MachineHandle.watch DistributedAtomicValue.start
        DistributedCache.start DistributedMap.start DistributedQueue.start DistributedSet.start DistributedTopic.start
        Pending.exception Pending.join Pending.result
    """,
    "These are sequences of rows, and not atomic. tests/portable interrupts an import": """
        DistributedCache.as_dict DistributedMap.as_dict DistributedSet.as_set export_state import_state
        Importable.import_state
    """,
    "These serve plug-ins and web servers, whose frameworks define the errors: see tests/plugins and tests/web": """
        Loop.reach Parts.keep Parts.read Parts.remove Parts.write get_all get_many_partly in_time Console.__call__
        Etcd.__call__
    """,
    "These never wait": """
        Copycat.serializer MapWatch.version SetWatch.version Pending.done Pending.is_done RaftClient.another
        QueueView.put Resource.with_timeout stored_ttl waits
    """,
}

WAITING_METHODS = ("__await__", "__aenter__", "__anext__")


def waits(function):
    """Return whether a call of the asyncio API is a coroutine, or returns something to await, enter or iterate."""
    signature = signature_of(function)
    returned = objects_named_by(signature.return_annotation, function)
    return (
        inspect.iscoroutinefunction(function)
        or inspect.isasyncgenfunction(function)
        or any(inspect.isclass(each) and hasattr(each, name) for each in returned for name in WAITING_METHODS)
        or (function.__name__ != "__init__" and "timeout" in signature.parameters)
    )


def candidates():
    """Return the name of each call that may wait.

    The signature of a blocking call does not show that, so each one counts unless it wraps a call of the asyncio API.
    """
    calls = [each for each in public_calls() if not is_test_tool(each[2]) and each[2].__name__ != "__init__"]
    wrapped = {name for api, name, _ in calls if api == ASYNCIO}
    return {
        name
        for api, name, function in calls
        if (waits(function) if api == ASYNCIO else name.removeprefix("Start") not in wrapped)
    }


def is_test_tool(function):
    return function.__module__.startswith(("copycat.testing", "copycat_trials"))


def excused():
    return {name for names in CALLS_WITHOUT_ROW.values() for name in names.split()}


def covered():
    return {name for row in [*ROWS, *BLOCKING_ROWS] for name in row.calls.split()}


def missing_rows():
    return candidates() - covered() - excused()


def test_each_public_call_that_waits_has_a_row_or_a_reason():
    assert missing_rows() == set(), "add a row to writes.py, reads.py, claims.py or cluster_calls.py"


def test_each_row_and_reason_names_a_public_call():
    assert covered() - {name for _, name, _ in public_calls()} == set()
    assert excused() - candidates() == set()
    assert excused() & covered() == set()


async def is_coroutine(self) -> None: ...
def returns_awaitable(self) -> Awaitable[int]: ...
def returns_quoted_scope(self) -> "HeldScope[HeldLock]": ...
def returns_stream(self) -> AsyncIterator[int]: ...
def takes_timeout(self, timeout: float): ...
def blocks(self) -> int: ...


@pytest.mark.parametrize(
    ("cls", "method"),
    [
        (Access, is_coroutine),
        (DistributedMap, returns_awaitable),
        (DistributedLock, returns_quoted_scope),
        (DistributedMap, returns_stream),
        (copycat.Copycat, takes_timeout),
        (blocking.DistributedQueue, blocks),
    ],
)
def test_new_call_is_missing_until_it_has_a_row(monkeypatch, cls, method):
    monkeypatch.setattr(cls, "novelty", method, raising=False)

    assert missing_rows() == {f"{cls.__name__}.novelty"}
