"""Every public callback, stream and live view has a row, or a reason why it needs none."""

import re
from collections.abc import AsyncIterator, Callable, Mapping

import pytest

from copycat import blocking
from copycat.collections import DistributedMap
from copycat.resource import OnGap
from tests.callbacks import inventory
from tests.callbacks.functions import ROWS
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import DOCS
from tests.callbacks.sources import LISTINGS, STREAMS, VIEWS

pytestmark = pytest.mark.slow

FUNCTIONS_WITHOUT_ROW = {
    "Only Copycat constructs these objects": """
        ChangeWatch(read) HeldScope(claim) Listener(callback) Listener(on_close) Listener(tell) MapMirror(on_change)
        OperationMethod(function) OperationMethod(precheck) Pending(call) SetMirror(on_change) ValueMirror(on_change)
        MapMirror(on_gap) SetMirror(on_gap) ValueMirror(on_gap)
    """,
    "The ASGI server passes these": """
        Console.__call__(receive) Console.__call__(send) Etcd.__call__(receive) Etcd.__call__(send)
    """,
    "These run inside a state machine, which tests/machines and tests/raft/machine cover": """
        Executor.cancel_all(callback) Executor.overdue(callback) Executor.register(callback) Executor.register(check)
        Executor.register_check(check) Executor.register_command(callback) Executor.register_command(check)
        Executor.register_command(frees) Executor.register_command(many) Executor.register_query(callback)
        Executor.register_query(many) Executor.schedule(callback) Lifetimes.begin(expire) Lifetimes.clear(expire)
        Lifetimes.depart(forget) Lifetimes.depart(value_of) command(check) command(method) query(method)
    """,
    "Copycat needs the function's result to continue, so a mistake fails the call that uses it": """
        CopycatClient(nonces) RaftClient(has_successor) RaftClient(nonces) RaftClient(vouch) RaftClient.command(decode)
        RaftClient.query(decode) RaftServer(machine) RaftServer(machines) RaftServer(worker) Resource.command(decode)
        Resource.query(decode) Resource.subscription(listen) Resource.subscription(unlisten) Subscription(listen)
        Subscription(unlisten) hand_over(again) update_entry(read) update_entry(write) plain_value(keep)
        OperationMethod.caller(function) OperationMethod.encode(encode) RaftClient(explain_outage)
    """,
    "Other rows run through these": """
        HandoverFuture(on_abandoned) LocalClient.listen(handler) RaftClient.listen(handler) update_entry(function)
        waits(method)
    """,
    "Copycat passes its own functions to a transport": """
        LocalTransport(refusal) LocalTransport.connect(handler) LocalTransport.listen(accept)
        LocalTransport.listen(handler) TcpTransport.connect(handler) TcpTransport.listen(accept)
        TcpTransport.listen(handler)
    """,
    "These belong to tests, not to programs": """
        Caller.record(result) Caller.record(start) SimulatedCluster(machines) SimulatedCluster.call_at(call)
        SimulatedCluster.later(call) SimulatedCluster.until(condition) StateMachineHarness(make)
        VirtualLoop.call_at(callback) VirtualLoop.call_later(callback) VirtualLoop.call_soon(callback)
        VirtualLoop.call_soon_threadsafe(callback) shrink(run) shrink(tell) simulate(scenario)
    """,
    "Only the name suggests a function": "check(condition) found_sessions(hook) own_sessions(hook)",
}
STREAMS_WITHOUT_ROW = {
    "These iterate over local data, and make no call": """
        Audience.snapshot Collector.collect Executor.copy Executor.sessions Lifetimes.snapshot Lifetimes.snapshot_away
        StateMachine.snapshot StatePart.snapshot iter_parts rows section
    """
}
VIEWS_WITHOUT_ROW = {
    "A status never changes": "Copycat.status CopycatClient.status",
    "Each row of a mapping uses these": "MapMirror.items Team.items",
}

KINDS = {
    "functions": (inventory.function_parameters, ROWS, FUNCTIONS_WITHOUT_ROW),
    "streams": (inventory.streams, [*STREAMS, *LISTINGS], STREAMS_WITHOUT_ROW),
    "views": (inventory.views, VIEWS, VIEWS_WITHOUT_ROW),
}


def excused(kind):
    return {name for names in KINDS[kind][2].values() for name in names.split()}


def missing_rows(kind):
    find, rows, _ = KINDS[kind]
    # Plug-ins and authors call some classes outside `copycat.blocking` from threads, so either API may have their rows.
    for_both = {each.name for each in rows if each.name.startswith(("Loop.", "Location."))}
    covered = {(each.api, each.name) for each in rows}
    return {(api, name) for api, name in find() - covered if name not in excused(kind) | for_both}


@pytest.mark.parametrize("kind", KINDS)
def test_each_public_call_has_a_row_or_a_reason(kind):
    assert missing_rows(kind) == set(), "add a row to functions.py or sources.py"


@pytest.mark.parametrize("kind", KINDS)
def test_each_row_and_reason_names_a_public_call(kind):
    find, rows, _ = KINDS[kind]
    with_row = {each.name for each in rows}

    assert (with_row | excused(kind)) - {name for _, name in find()} == set()
    assert with_row & excused(kind) == set()


def takes_callable(self, react: Callable[[int], object]): ...
def takes_alias(self, *, gap: OnGap | None = None): ...
def takes_quoted_callable(self, react: "Callable[[int], object]"): ...
def takes_unannotated_callback(self, on_expiry): ...
def returns_stream(self) -> AsyncIterator[int]: ...
def returns_quoted_stream(self) -> "MapWatch[int, int]": ...  # noqa: F821  # as if only type checkers imported it
def returns_view(self) -> Mapping[str, int]: ...


@pytest.mark.parametrize(("api", "cls"), [(ASYNCIO, DistributedMap), (BLOCKING, blocking.DistributedMap)])
@pytest.mark.parametrize(
    ("method", "kind", "parameter"),
    [
        (takes_callable, "functions", "(react)"),
        (takes_alias, "functions", "(gap)"),
        (takes_quoted_callable, "functions", "(react)"),
        (takes_unannotated_callback, "functions", "(on_expiry)"),
        (returns_stream, "streams", ""),
        (returns_quoted_stream, "streams", ""),
        (returns_view, "views", ""),
    ],
)
def test_new_public_call_is_missing_until_it_has_a_row(monkeypatch, api, cls, method, kind, parameter):
    monkeypatch.setattr(cls, "novelty", method, raising=False)

    assert missing_rows(kind) == {(api, f"DistributedMap.novelty{parameter}")}


def test_page_of_each_resource_with_a_callback_stream_or_view_links_to_the_page_on_callbacks():
    names = {each.name for each in [*ROWS, *STREAMS, *VIEWS] if getattr(each, "is_listener", True)}
    resources = {found[1].lower() for name in names if (found := re.match(r"Distributed(?:Atomic|Leader)?(\w+)", name))}

    assert len(resources) >= 9
    assert [
        each for each in resources if "callbacks.md" not in (DOCS / f"resources/{each}.md").read_text("utf-8")
    ] == []
