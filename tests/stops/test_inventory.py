"""Every public long-lived thing has a row in `rows.py`, or a reason why it needs none."""

import re
from collections.abc import AsyncIterator, Callable, Mapping
from fnmatch import fnmatchcase

import pytest

import copycat
from copycat import blocking
from copycat.collections import DistributedMap
from copycat.coordination import HeldLock, HeldScope
from copycat.util.listeners import Listener
from tests.callbacks import inventory
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import DOCS
from tests.holders.holders import HOLDERS
from tests.stops.rows import ROWS

pytestmark = pytest.mark.slow

ENDING_METHODS = "close", "aclose", "__aexit__", "__exit__"
LONG_LIVED_NAME = re.compile(r"(wait|run|keep|join|serve|listen|follow|watch)(_\w+)?")

CALLS_WITHOUT_ROW = {
    "These open a Copycat, whose close is a column": """
        CopycatClient CopycatClient.* CopycatReplica.* Location.* Supervisor.opened connect local_client open
    """,
    "These are single calls, which end with their answer or their timeout": """
        *.try_lock *.update Copycat.transaction FunctionCache.memoize Pending Pending.join hand_over import_state
        update_entry MapView.add MapView.contains_key MapView.insert
    """,
    "These make no call, or only single calls": """
        *.as_dict *.as_set MapMirror.items Team.items Copycat.status HeldItem.wait HeldLock.wait HeldPermits.wait
        Term.wait
    """,
    "The lock of Django's cache is an entry with a lifetime, which no stop ends": "CacheLock.*",
    "Only Copycat constructs these objects": "ChangeWatch HeldScope Listener MapMirror SetMirror ValueMirror",
    "Other rows run through these": """
        HandoverFuture LocalClient.* LocalTransport LocalTransport.* Loop.* RaftClient RaftClient.* Resource.*
        Subscription Subscription.* TcpTransport.* in_time next_scope plain_value waits
    """,
    "These belong to a server, whose ends tests/process covers": """
        Collector.collect Console Console.* Etcd Etcd.* EtcdServer RaftServer RaftServer.*
    """,
    "These run inside a state machine": """
        Audience.* Executor.* Lifetimes.* OperationMethod OperationMethod.* Parts.* StateMachine.* StatePart.* check
        command found_sessions iter_parts own_sessions query rows section
    """,
    "These belong to tests, not to programs": """
        Caller.* FaultyDisk.* Script.run SimulatedCluster SimulatedCluster.* StateMachineHarness VirtualLoop.* join run
        run_script run_seed shrink simulate
    """,
}


def candidates():
    """Return each public call that may begin something long-lived, as in `("asyncio", "DistributedMap.watch")`.

    Such a call takes a function, makes a holder, has a telling name, or returns something that can be ended or read.
    """
    return {
        *((api, name.partition("(")[0]) for api, name in inventory.function_parameters()),
        *((api, each.name) for each in HOLDERS for api in each.apis),
        *((api, name) for api, name, _ in inventory.public_calls() if LONG_LIVED_NAME.fullmatch(name.split(".")[-1])),
        *inventory.calls_returning(lambda cls: any(hasattr(cls, each) for each in ENDING_METHODS)),
        *inventory.streams(),
        *inventory.views(),
    }


def patterns():
    return [each for names in CALLS_WITHOUT_ROW.values() for each in names.split()]


def rows():
    return {(api, each.name) for each in ROWS for api in each.apis}


def missing_rows():
    return {(api, name) for api, name in candidates() - rows() if not any(fnmatchcase(name, p) for p in patterns())}


def test_each_public_long_lived_thing_has_a_row_or_a_reason():
    assert missing_rows() == set(), "add a row to rows.py"


def test_each_row_and_reason_names_a_public_call():
    found = candidates()
    without_row = {name for _, name in found - rows()}

    assert rows() - found - {(api, name) for api, name, _ in inventory.public_calls()} == set()
    assert [each for each in patterns() if not any(fnmatchcase(name, each) for name in without_row)] == []


def takes_function(self, react: Callable[[int], object]): ...
def returns_listener(self) -> Listener[int]: ...
def returns_scope(self) -> HeldScope[HeldLock]: ...
def returns_stream(self) -> AsyncIterator[int]: ...
def returns_view(self) -> Mapping[str, int]: ...
def returns_nothing(self) -> None: ...


@pytest.mark.parametrize(
    ("api", "cls", "name", "method"),
    [
        (ASYNCIO, DistributedMap, "novelty", takes_function),
        (ASYNCIO, DistributedMap, "novelty", returns_listener),
        (ASYNCIO, copycat.Copycat, "novelty", returns_scope),
        (BLOCKING, blocking.DistributedMap, "novelty", returns_stream),
        (BLOCKING, blocking.DistributedMap, "novelty", returns_view),
        (BLOCKING, blocking.DistributedMap, "wait_until_empty", returns_nothing),
    ],
)
def test_new_long_lived_thing_is_missing_until_it_has_a_row(monkeypatch, api, cls, name, method):
    monkeypatch.setattr(cls, name, method, raising=False)

    assert missing_rows() == {(api, f"{cls.__name__}.{name}")}


def test_page_of_each_resource_with_a_row_links_to_the_page_on_stopping():
    found = (re.match(r"Distributed(?:Atomic|Leader|ReadWrite)?(\w+?)s?\.", each.name) for each in ROWS)
    resources = {each[1].lower().replace("semaphore", "lock") for each in found if each}

    assert len(resources) >= 10
    assert [each for each in resources if "stopping.md" not in (DOCS / f"resources/{each}.md").read_text("utf-8")] == []
