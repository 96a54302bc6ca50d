"""Tests of session hooks, which run only on interested state machines, in the order of their resource ids."""

from typing import Any, ClassVar

import pytest

from copycat.coordination import DistributedLock, DistributedLocks, DistributedQueue, DistributedSemaphore
from copycat.coordination.lock import LockMachine
from copycat.coordination.wait_queue import ACQUIRE, WITHDRAW
from copycat.raft.machine.snapshot import capture, restore
from copycat.resource import Commit, Executor, Resource, Session, StateMachine, own_sessions
from tests.support.replicas import Replicas, connect, local_client

TOUCH = 1


class Guests(StateMachine, name="test.guests"):
    """Tells of every hook that is called. `told` is that of all machines together."""

    told: ClassVar[list[Any]] = []

    def configure(self, executor: Executor) -> None:
        executor.register_command(TOUCH, self.touch)

    def touch(self, commit: Commit) -> None:
        pass

    def expire(self, session: Session) -> None:
        self.told.append(["expire", type(self).type_name, session.id])

    def close(self, session: Session) -> None:
        self.told.append(["close", type(self).type_name, session.id])


class Own(Guests, name="test.own"):
    """Hears of its own sessions."""

    @own_sessions
    def expire(self, session: Session) -> None:
        super().expire(session)

    @own_sessions
    def close(self, session: Session) -> None:
        super().close(session)


class Curious(LockMachine, name="test.curious"):
    """A lock that hears of everybody, as its own `close` is not for its own sessions only."""

    def close(self, session: Session) -> None:
        super().close(session)
        Guests.told.append(["close", "test.curious", session.id])


class GuestsResource(Resource, machine=Guests):
    """A handle on one."""


class OwnResource(Resource, machine=Own):
    """A handle on one."""


class CuriousLock(DistributedLock, machine=Curious):
    """A handle on one."""


KINDS = (GuestsResource, OwnResource, CuriousLock)


@pytest.fixture(autouse=True)
def told() -> list[Any]:
    Guests.told.clear()
    return Guests.told


async def test_session_hooks_of_unused_resources_run_unless_machine_opts_out(told: list[Any]) -> None:
    replicas = Replicas(*KINDS)
    cc = await connect(replicas)
    for kind in reversed(KINDS):
        await cc.create(kind.__name__, kind)
    stranger = replicas.register()

    replicas.end(stranger, expired=True)

    assert told == [
        ["close", "test.curious", stranger],
        ["expire", "test.guests", stranger],
        ["close", "test.guests", stranger],
    ]


async def test_session_hooks_of_used_resources_run_in_creation_order(told: list[Any]) -> None:
    replicas = Replicas(*KINDS)
    cc = await connect(replicas)
    own, guests = await cc.create("own", OwnResource), await cc.create("guests", GuestsResource)
    await cc.create("unused", OwnResource)
    await cc.create("gone", OwnResource)
    for each in (guests, own, await cc.get("gone", OwnResource)):
        await each.command(TOUCH)
    await cc.delete("gone")
    session = local_client(cc).session

    replicas.end(session, expired=True)

    names = ["test.own", "test.guests"]
    assert told == [[hook, name, session] for name in names for hook in ("expire", "close")]


async def test_session_restored_from_snapshot_is_assumed_to_have_used_every_resource(told: list[Any]) -> None:
    replicas = Replicas(*KINDS)
    cc = await connect(replicas)
    await (await cc.create("own", OwnResource)).command(TOUCH)
    restored = replicas.make()
    restore(restored.executor, capture(replicas.replicas[0].executor))
    replicas.replicas = [restored]
    new = replicas.register()

    replicas.end(new)
    assert told == []
    replicas.end(local_client(cc).session)
    assert told == [["close", "test.own", local_client(cc).session]]


@pytest.mark.long
@pytest.mark.parametrize("kind", [DistributedLock, DistributedSemaphore, DistributedQueue, DistributedLocks])
async def test_session_end_after_restore_calls_only_machines_holding_its_state(kind: Any) -> None:
    """The cost must not depend on the number of locks, or on their earlier use."""
    replicas = Replicas(kind)
    cc, other = await connect(replicas), await connect(replicas)
    handles = [await cc.create(f"{number}", kind) for number in range(5)]
    claims = {DistributedSemaphore: (1, 1), DistributedQueue: (0, 1), DistributedLocks: (b"",)}.get(kind, ())
    for handle in handles:
        await handle.command(ACQUIRE, 1, 0, *claims)
        await handle.command(WITHDRAW, 1)
    await (await other.get("3", kind)).command(ACQUIRE, 1, -1, *claims)
    restored = replicas.make()
    restore(restored.executor, capture(replicas.replicas[0].executor))
    replicas.replicas = [restored]
    called = []
    for target, host in restored.manager.hosts.items():
        host.machine.close = lambda session, target=target: called.append(target)  # type: ignore[method-assign, misc]  # a spy

    replicas.end(local_client(cc).session)
    assert called == []
    replicas.end(local_client(other).session)
    assert called == [handles[3]._target]


@pytest.mark.slow
async def test_session_prunes_deleted_resources_from_its_used_set() -> None:
    replicas = Replicas(OwnResource)
    cc = await connect(replicas)
    for _ in range(200):
        await (await cc.create("own", OwnResource)).command(TOUCH)
        await cc.delete("own")

    session = replicas.replicas[0].session(local_client(cc).session)

    assert session is not None
    assert len(session.used_machine_ids) < 80
