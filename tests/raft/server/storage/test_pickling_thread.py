"""Tests that nothing changes a state while a real thread pickles it, or loads it as a trial."""

import asyncio
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from copycat import CopycatReplica
from copycat.errors import CopycatError, DivergenceError
from copycat.io.storage import Storage
from copycat.io.transport import LocalTransport
from copycat.raft.client.stale import read_stale
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.wire import encode_msgpack
from copycat.raft.server.health import CHECK_RESULT_UNKNOWN
from copycat.raft.server.storage import forks, long_steps
from copycat.resource import StateMachine, command, query
from copycat.util.system.child import start_child
from copycat.web.overview import MemberBackend, Reading
from copycat.web.pages import list_resources, read_resource
from tests.support.waiting import wait_until

pytestmark = pytest.mark.long

MEMBERS = "a=127.0.0.1:1,b=127.0.0.1:2,c=127.0.0.1:3"
TIMEOUT_SECONDS = 30


class Gate:
    """Stops one member's pickling thread in a hook, and records what happens to that member's till meanwhile."""

    current = None

    def __init__(self, hook):
        self.hook = hook
        self.thread_name = self.till = None
        self.is_occupied = False
        self.opened = threading.Event()
        self.intrusions = []

    def visit(self, action, till):
        if threading.current_thread().name != self.thread_name:
            if self.is_occupied and till is self.till:
                self.intrusions.append(action)
        elif action == self.hook and not self.opened.is_set():
            self.is_occupied = True
            if not self.opened.wait(TIMEOUT_SECONDS):
                self.intrusions.append("the event loop has waited for the thread")
            self.is_occupied = False


class Till:
    def __init__(self):
        self.cents = 0

    def __getstate__(self):
        Gate.current.visit("dump", self)
        return vars(self)

    def __setstate__(self, state):
        Gate.current.visit("load", self)
        vars(self).update(state)


class Store(StateMachine, name="test.store", pickle=True):
    till: Till

    def __init__(self):
        self.till = Till()

    @command
    def sell(self) -> None:
        Gate.current.visit("command", self.till)
        self.till.cents += 100

    @query
    def total(self) -> int:
        Gate.current.visit("query", self.till)
        return self.till.cents


class Harness:
    """A cluster with a follower, `server`, whose thread stands at the gate, and which has a sale to apply."""

    def __init__(self, directory, gate):
        self.gate = gate
        self.transport = LocalTransport()
        options = {"transport": self.transport, "thread": False, "resources": [Store], "session_timeout": 600}
        self.replicas = [CopycatReplica(name, MEMBERS, storage=Storage(directory / name), **options) for name in "abc"]

    async def start(self):
        await asyncio.gather(*(each.open() for each in self.replicas))
        follower, _, leader = sorted(self.replicas, key=lambda each: each.server.driver.raft.is_leader)
        self.leader = leader.server.driver
        self.server = follower.server
        self.server._on_fatal = lambda _error: None  # by default, a disk failure ends the process
        self.driver = follower.server.driver
        self.driver.snapshots.taker.allows_early_snapshots = False
        self.store = await leader.create("store", Store)
        await wait_until(lambda: self.driver.executor.context.user_defined_hosts and self.host.recorded_schema)
        await self.store.sell()
        await self.wait_for_cents(100)
        self.gate.till = self.host.machine.till
        self.gate.thread_name = f"copycat-{self.server.member.id}-pickle"
        self.snapshot = asyncio.ensure_future(self.server.take_snapshot())
        await wait_until(lambda: self.gate.is_occupied)
        await self.sell()

    @property
    def host(self):
        (host,) = self.driver.executor.context.user_defined_hosts.values()
        return host

    async def sell(self):
        await self.store.sell()
        index = self.leader.executor.applied_index
        await wait_until(lambda: self.driver.raft.commit_index >= index)

    async def wait_for_cents(self, cents):
        await wait_until(lambda: self.host.machine.till.cents == cents)

    def open_gate_once_the_loop_waits(self):
        worker = self.driver.long_steps._worker
        close = worker.close
        worker.close = lambda: (self.gate.opened.set(), close())


@pytest.fixture(params=["dump", "load"])
async def harness(request, tmp_path, monkeypatch):
    gate = Gate(request.param)
    monkeypatch.setattr(Gate, "current", gate)
    monkeypatch.setattr(long_steps, "SLOW_SHARE_OF_ELECTION_TIMEOUT", 0)
    monkeypatch.setenv("COPYCAT_FORK", "1")  # the state is too small for a fork, unless a test lowers the threshold
    harness = Harness(tmp_path, gate)
    try:
        await harness.start()
        yield harness
        gate.opened.set()
        with suppress(CopycatError):  # the member may have halted
            await harness.snapshot
    finally:
        gate.opened.set()
        await asyncio.gather(*(each.close() for each in harness.replicas))
    assert not gate.intrusions
    assert gate.thread_name not in [each.name for each in threading.enumerate()]


async def test_install_leaves_the_objects_of_the_thread_alone(harness):
    repairs = harness.driver.requests.state_checks.repairs
    repairs.saved_path = "an earlier repair"  # otherwise the repair would wait for this member's own snapshot
    repairs.begin(harness.driver.raft.leader, "the store", is_explained=True, changes_builtin=False)
    await wait_until(lambda: repairs.count)
    await harness.sell()
    assert harness.gate.is_occupied
    harness.gate.opened.set()
    await harness.wait_for_cents(300)
    assert harness.gate.till.cents == 100
    assert await harness.server.take_snapshot() > await harness.snapshot


async def test_halt_waits_for_the_thread_before_it_saves_the_state(harness):
    harness.open_gate_once_the_loop_waits()
    harness.driver.requests.state_checks._halt(harness.driver.executor.applied_index, "it differs", "", {})
    assert isinstance(harness.server.failure, DivergenceError)
    await wait_until(Path(harness.server.failure.dump).is_file)


async def test_close_after_a_disk_failure_waits_for_the_thread(harness):
    harness.open_gate_once_the_loop_waits()
    harness.driver.fail(OSError("the disk has failed"))
    await harness.server.close()
    await wait_until(harness.gate.opened.is_set)
    assert not harness.gate.is_occupied


async def test_stale_read_waits_for_the_thread(harness):
    harness.open_gate_once_the_loop_waits()
    arguments = harness.store._typed_operations.encode(Store.total())
    total = encode_msgpack([harness.host.target, 0, Store.total.operation_id, arguments])
    _, answer = await read_stale(harness.transport, harness.server.member.endpoint, [total], TIMEOUT_SECONDS)
    assert answer.results == encode_msgpack([encode_msgpack(100)])


async def test_console_and_health_checks_neither_wait_nor_read_the_objects(harness):
    console = Reading(MemberBackend(harness.server))
    assert "test.store" in str(await list_resources(console, {}))
    assert (await read_resource(console, {"path": "store"}))["type"] == "test.store"
    harness.server.health._inspected_index = 0
    assert harness.server.health.check_user_state(harness.driver) is None
    harness.driver.requests.why_not_ready = lambda: None
    assert harness.server.health._check_edited_classes(harness.driver) is CHECK_RESULT_UNKNOWN
    assert harness.gate.is_occupied


@pytest.mark.skipif(sys.platform != "linux", reason="members fork only on Linux")
async def test_state_check_forks_only_after_the_thread_has_ended(harness, monkeypatch):
    threads_at_forks = []

    def start(produce):
        threads_at_forks.extend(each.name for each in threading.enumerate())
        return start_child(produce)

    for each in harness.replicas:
        each.server.driver.forks.is_closing = each.server is not harness.server
    monkeypatch.setattr(forks, "STATE_BYTES_MIN", 0)
    monkeypatch.setattr(forks, "find_fork_obstacle", lambda: None)  # other tests leave C threads behind
    monkeypatch.setattr(forks, "start_child", start)
    harness.leader.requests.admission.add(ItemKind.CHECK)
    await harness.sell()
    assert not threads_at_forks
    harness.gate.opened.set()
    await wait_until(lambda: threads_at_forks)
    await harness.wait_for_cents(300)
    assert harness.gate.thread_name not in threads_at_forks
