"""Every public way to hold something has a row in `holders.py`, or a reason why it needs none."""

import inspect
import re
from collections.abc import Callable
from typing import NoReturn

import pytest

import copycat
from copycat import blocking
from copycat.coordination import DistributedLock, HeldLock, HeldScope, PeriodicRun, Team, Term
from copycat.coordination.claims import Grant, LockRequester
from copycat.util.function_checks import signature_of
from tests.callbacks.inventory import ASYNCIO, BLOCKING, objects_named_by, public_calls, public_objects
from tests.holders.holders import HOLDERS, Kind

pytestmark = pytest.mark.slow

HOLDING_NAME = re.compile(r"(\w+_)?(acquire|claim|hold|lead|lease|lock)(_\w+)?")
ENTER_METHODS = {ASYNCIO: "__aenter__", BLOCKING: "__enter__"}

CALLS_WITHOUT_ROW = {
    "These end a hold": """
        DistributedLeaderElection.close DistributedLeaderElection.resign DistributedLock.close DistributedLock.release
        DistributedLock.unlock DistributedLocks.close DistributedLocks.unlock DistributedQueue.close
        DistributedQueue.put_back DistributedReadWriteLock.close DistributedSemaphore.close QueueView.done
        StartDistributedQueue.put_back
    """,
    "These only describe a hold": """
        DistributedLeaderElection.epoch DistributedLeaderElection.guard DistributedLeaderElection.is_leader
        DistributedLock.guard DistributedLock.is_locked DistributedLock.locked DistributedLocks.guard
        DistributedLocks.is_locked DistributedReadWriteLock.is_locked DistributedSemaphore.in_use Team.wait_for
    """,
    "These leave their caller with no item that it could lose": """
        DistributedQueue.cancel DistributedQueue.clear DistributedQueue.dead DistributedQueue.discard
        DistributedQueue.get DistributedQueue.join DistributedQueue.on_dead DistributedQueue.peek DistributedQueue.put
        DistributedQueue.put_all DistributedQueue.revive DistributedQueue.size DistributedQueue.start
        DistributedQueue.taken DistributedQueue.waiting
    """,
    "This returns the scope of DistributedQueue.take": "next_scope",
    "Only Copycat constructs these objects": "BlockingScope PeriodicRun Team",
    "These lock simulated files": "FaultyDisk.lock FaultyDisk.lock_directory",
}


def describes_holding(each):
    return inspect.isclass(each) and issubclass(each, Grant | HeldScope | PeriodicRun | Team | blocking.Team)


def can_enter(cls, api):
    """Return whether `cls` supports `with` itself. Most resources have a method that only explains the mistake."""
    method = getattr(cls, ENTER_METHODS[api], None)
    return method is not None and signature_of(method).return_annotation not in (NoReturn, "NoReturn")


def candidates():
    """Return each public call that may make its caller a holder, as in `("asyncio", "DistributedLock.hold")`.

    A token is a plain int, so every call of a resource that grants something counts. Elsewhere, a call counts if its
    name or its annotations speak of holding.
    """
    granting = {
        name
        for each, (_, name) in public_objects().items()
        if inspect.isclass(each) and issubclass(each, LockRequester)
    }
    found = {
        (api, f"{name}.{ENTER_METHODS[api]}")
        for each, (api, name) in public_objects().items()
        if name in granting and can_enter(each, api)
    }
    for api, name, function in public_calls():
        owner, _, method = name.rpartition(".")
        signature = signature_of(function)
        annotations = [signature.return_annotation, *(each.annotation for each in signature.parameters.values())]
        named = [each for annotation in annotations for each in objects_named_by(annotation, function)]
        if owner in granting or HOLDING_NAME.fullmatch(method) or any(map(describes_holding, named)):
            found.add((api, name))
    return found


def excused():
    return {name for names in CALLS_WITHOUT_ROW.values() for name in names.split()}


def rows():
    return {(api, each.name) for each in HOLDERS for api in each.apis if each.kind is not Kind.DJANGO}


def missing_rows():
    return {(api, name) for api, name in candidates() - rows() if name not in excused()}


def test_each_public_way_to_hold_something_has_a_row_or_a_reason():
    assert missing_rows() == set(), "add a row to holders.py"


def test_each_row_and_reason_names_a_public_call():
    found = candidates()

    assert rows() - found == set()
    assert excused() - {name for _, name in found} == set()
    assert excused() & {name for _, name in rows()} == set()


def returns_token(self) -> int: ...
def returns_scope(self) -> HeldScope[HeldLock]: ...
def returns_quoted_grant(self) -> "HeldPermits": ...  # noqa: F821  # as if only type checkers imported it
def takes_leader(self, function: Callable[[Term], object]): ...


@pytest.mark.parametrize(
    ("api", "cls", "name", "method"),
    [
        (ASYNCIO, DistributedLock, "novelty", returns_token),
        (BLOCKING, blocking.DistributedSemaphore, "novelty", returns_token),
        (BLOCKING, blocking.DistributedSemaphore, "__enter__", returns_token),
        (ASYNCIO, copycat.Copycat, "novelty", returns_scope),
        (ASYNCIO, copycat.Copycat, "novelty", returns_quoted_grant),
        (BLOCKING, blocking.Copycat, "novelty", takes_leader),
        (BLOCKING, blocking.DistributedMap, "lock_key", returns_token),
    ],
)
def test_new_way_to_hold_something_is_missing_until_it_has_a_row(monkeypatch, api, cls, name, method):
    monkeypatch.setattr(cls, name, method, raising=False)

    assert missing_rows() == {(api, f"{cls.__name__}.{name}")}
