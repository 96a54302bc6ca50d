"""Tests that new commands and new parameters of a class are refused until every member supports them."""

import pytest

from copycat.errors import CopycatError, NotYetSupportedError
from copycat.raft.machine.failures import MissingCommandError
from copycat.raft.protocol.entries import ItemKind, is_argument_count_capability, pack_types
from copycat.resource import StateMachine, command
from copycat.resource.catalog import MissingTypeError
from tests.resource.mixed_replicas import MixedReplicas, Second


class First(StateMachine, name="test.till"):
    cents: int = 0

    @command
    def deposit(self, cents: int) -> int:
        self.cents += cents
        return self.cents


class Till(StateMachine):
    """The same under another name, and without the old one."""

    cents: int = 0

    @command
    def deposit(self, cents: int) -> int:
        return cents


async def test_call_with_new_parameter_is_refused_until_all_members_are_upgraded() -> None:
    cluster = MixedReplicas(First, First)
    old, new = await cluster.handle(First), await cluster.handle(Second)
    assert await old.deposit(1) == 1

    cluster.upgrade(1)
    with pytest.raises(NotYetSupportedError, match=r"no command deposit with 2 arguments .* and nothing happened"):
        await new.deposit(10)
    assert await old.deposit(1) == 2
    assert cluster.states() == {2}

    cluster.upgrade(0)
    assert await new.deposit(10, tip=1) == 12
    assert await old.deposit(1) == 13
    assert cluster.states() == {13}


async def test_new_command_is_refused_until_all_members_report_support() -> None:
    cluster = MixedReplicas(First)
    handle = await cluster.handle(Second)
    cluster.replicas.replicas[0] = cluster._started(Second)

    with pytest.raises(NotYetSupportedError, match="no command 15812"):
        await handle.empty()
    cluster.record()
    await handle.empty()


async def test_downgraded_member_halts_at_call_with_new_parameter() -> None:
    cluster = MixedReplicas(Second, Second)
    new = await cluster.handle(Second)
    await new.deposit(10, tip=1)

    with pytest.raises(MissingCommandError, match="'deposit' with 2 arguments, which every member accepted"):
        cluster._started(First)


async def test_calls_are_not_checked_until_log_records_parameter_counts() -> None:
    cluster = MixedReplicas(Second, Second)
    first = cluster.replicas.replicas[0].manager
    recorded = [each for each in [*first.types, *first.commands] if not is_argument_count_capability(each)]
    cluster.replicas.append(ItemKind.TYPES, 0, 0, 0, 1, pack_types(recorded))

    assert await (await cluster.handle(Second)).deposit(10, tip=1) == 10


async def test_renamed_class_raises_missing_type_error_suggesting_old_name() -> None:
    cluster = MixedReplicas(First)
    await cluster.handle(First)

    with pytest.raises(MissingTypeError, match=r"give it name='test\.till'") as caught:
        cluster._started(Till)
    assert isinstance(caught.value, CopycatError)
