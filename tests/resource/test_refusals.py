"""Tests of exceptions in user state machines: the caller gets an error, and the author gets a traceback."""

import logging
import traceback
from typing import Any

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import ApplicationError, ConfigurationError, Outcome
from copycat.resource import StateMachine, command, query
from copycat.testing import Replicas, StateMachineHarness, connect
from copycat.transaction import Transaction


class NotYoursError(PermissionError):
    """Two arguments, of which Python takes the first for the number of a system's error."""


REFUSALS: dict[str, Exception] = {
    "PermissionError": PermissionError("this job is not yours"),
    "TimeoutError": TimeoutError(),
    "FileExistsError": FileExistsError("there is such a job"),
    "ConnectionError": ConnectionError("no agent"),
    "NotYoursError": NotYoursError("job 5", "ann"),
    "ValueError": ValueError("no such state"),
    "StopIteration": StopIteration(),
}


class Jobs(StateMachine, name="test.jobs"):
    """Raises whatever it is asked for, wherever it can."""

    limits: dict[str, int]
    ticks: int = 0

    def __init__(self) -> None:
        self.limits = {}

    def agree(self, how: str) -> None:
        if how == "ConnectionError":
            raise REFUSALS[how]

    @command(check=agree)
    def finish(self, how: str) -> None:
        raise REFUSALS[how]

    @query
    def look(self, how: str) -> None:
        raise REFUSALS[how]

    @command
    def tick_once(self) -> None:
        self.executor.schedule(1000, self.tick)

    def tick(self) -> None:
        self.ticks += 1
        raise PermissionError("a timer")

    @query
    def limit_of(self, tenant: str) -> int:
        return self.limits[tenant]  # the line that somebody looks for


@pytest.mark.parametrize("how", REFUSALS)
async def test_method_exception_reaches_caller_as_application_error(how: str) -> None:
    cc = await connect(Replicas(Jobs, count=2))
    jobs = await cc.create("jobs", Jobs)

    for call in (jobs.finish, jobs.look):
        with pytest.raises(ApplicationError) as caught:
            await call(how)
        assert (caught.value.kind, caught.value.outcome) == (how, Outcome.APPLIED)
        assert str(caught.value) == str(REFUSALS[how])


@pytest.mark.long
async def test_permission_error_in_method_does_not_halt_member_or_block_restart(tmp_path: Any) -> None:
    for _ in range(2):
        async with copycat.open(tmp_path, resources=[Jobs]) as cc:
            jobs = await cc.create("jobs", Jobs)
            with pytest.raises(ApplicationError, match="not yours"):
                await jobs.finish("PermissionError")


async def test_os_error_in_check_or_timer_does_not_halt_members() -> None:
    replicas = Replicas(Jobs, count=2)
    cc = await connect(replicas)
    jobs = await cc.create("jobs", Jobs)
    await jobs.tick_once()

    async def finish(transaction: Transaction) -> None:
        transaction.submit(jobs, Jobs.finish("ConnectionError"))

    replicas.advance(2)
    with pytest.raises(ApplicationError, match="no agent") as caught:
        await cc.transaction(finish)

    assert caught.value.outcome is Outcome.NOT_APPLIED
    assert [each.machine(3).ticks for each in replicas.replicas] == [1, 1]


LINE = "return self.limits[tenant]"


async def test_unexpected_exception_is_logged_once_with_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    jobs = await (await connect(Replicas(Jobs))).create("jobs", Jobs)

    for _ in range(3):
        with pytest.raises(ApplicationError):
            await jobs.limit_of("acme")

    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    where = "resource 'jobs' of type 'test.jobs' version 1"
    assert record.getMessage() == f"{where}: Jobs.limit_of raised KeyError('acme'), which its caller was told"
    assert LINE in caplog.text


async def test_deliberate_exception_is_logged_only_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    jobs = await (await connect(Replicas(Jobs))).create("jobs", Jobs)

    with caplog.at_level(logging.INFO), pytest.raises(ApplicationError):
        await jobs.finish("ValueError")
    assert not caplog.records
    with caplog.at_level(logging.DEBUG), pytest.raises(ApplicationError):
        await jobs.finish("PermissionError")
    assert "Jobs.finish raised PermissionError('this job is not yours')" in caplog.text


def test_harness_chains_original_exception_with_traceback() -> None:
    harness = StateMachineHarness(Jobs)

    with pytest.raises(ApplicationError) as caught:
        harness.query(Jobs.limit_of("acme"))

    assert isinstance(caught.value.__cause__, KeyError)
    assert LINE in "".join(traceback.format_exception(caught.value))


class Bank(StateMachine, name="test.bank of halves"):
    """Does a part of what it was asked, and finds then that it cannot."""

    accounts: dict[str, int]

    def __init__(self) -> None:
        self.accounts = {"ann": 100}

    @command
    def transfer(self, debit: str, credit: str, cents: int) -> None:
        self.accounts[credit] += cents
        self.accounts[debit] -= cents

    @command
    def remind(self) -> None:
        self.executor.schedule(1000, self.reminded)
        raise ValueError("nothing to remind of")

    def reminded(self) -> None: ...

    @command
    def announce(self) -> None:
        self.executor.publish(self.commit.session, 0, 1)
        raise ValueError("nothing to announce")


@pytest.mark.parametrize(
    ("call", "left"),
    [
        (
            Bank.transfer("bob", "ann", 50),
            r"raised KeyError\('bob'\), and left behind: state.accounts: .* and .*150",
        ),
        (Bank.remind(), r"raised ValueError\(.*\), and left behind: timers"),
        (Bank.announce(), r"raised ValueError\(.*\), and left behind: events"),
    ],
)
def test_check_replay_detects_state_changed_by_failed_command(call: Any, left: str) -> None:
    bank = StateMachineHarness(Bank)
    with pytest.raises(ApplicationError):
        bank.apply(call)

    with pytest.raises(AssertionError, match=left):
        bank.check_replay()
    bank.check_replay(failed_may_change=True)


def test_check_replay_accepts_failed_command_that_changed_nothing() -> None:
    bank = StateMachineHarness(Bank)
    with pytest.raises(ApplicationError):
        bank.apply(Bank.transfer("ann", "bob", 50))
    bank.apply(Bank.transfer("ann", "ann", 50))

    bank.check_replay()


class OverdrawnError(Exception):
    """Known to programs, too."""


class EmptyError(OverdrawnError):
    """One of those."""


class PreciseError(Exception):
    """Cannot be made of a text alone."""

    def __init__(self, left: int, asked: int) -> None:
        super().__init__(left, asked)


class SoldError(Exception):
    """Makes its text of what it is given."""

    def __init__(self, what: str) -> None:
        super().__init__(f"{what} is sold")


class Till(StateMachine, name="test.till", errors=[OverdrawnError, PreciseError, SoldError]):
    cents: int = 5

    def can_take(self, cents: int) -> None:
        if cents == 99:
            raise KeyError("not named")
        if cents == 98:
            raise SoldError("the till")
        if cents == 97:
            raise EmptyError("nothing left")
        if cents > 100:
            raise PreciseError(self.cents, cents)
        if cents > self.cents:
            raise OverdrawnError(f"only {self.cents} left")

    @command
    def take(self, cents: int) -> None:
        self.can_take(cents)

    @command(check=can_take)
    def take_after_a_look(self, cents: int) -> None:
        self.can_take(cents)


class SmallTill(Till, name="test.small till", errors=[KeyError]):
    """Knows the errors of its ancestor, too."""


@pytest.mark.parametrize("kind", [Till, SmallTill])
async def test_declared_errors_are_raised_as_their_own_class(kind: type[Till]) -> None:
    cc = await connect(Replicas(kind, DistributedLock))
    till: Any = await cc.create("till", kind)
    lock = await cc.create("lock", DistributedLock)

    async with lock.hold() as held:
        for handle in (till, till.with_guard(held)):
            with pytest.raises(OverdrawnError, match="only 5 left") as caught:
                await handle.take(7)
            assert isinstance(caught.value.__cause__, ApplicationError)
            assert caught.value.__cause__.outcome is Outcome.APPLIED


RAISED: dict[int, tuple[type[Exception], str]] = {
    7: (OverdrawnError, "only 5 left"),
    97: (EmptyError, "nothing left"),
    98: (SoldError, "the till is sold"),
    99: (ApplicationError, "'not named'"),
    700: (PreciseError, "(5, 700)"),
}


@pytest.mark.parametrize("cents", RAISED)
async def test_errors_keep_class_and_message_in_direct_calls_and_transactions(cents: int) -> None:
    cc = await connect(Replicas(Till, DistributedMap))
    till, users = await cc.create("till", Till), await cc.create("users", DistributedMap[str, int])

    def together(command: Any) -> Any:
        async def run(t: Transaction) -> None:
            t.use(users).put("ann", 1)
            t.submit(till, command)

        return cc.transaction(run)

    for call in (
        lambda: till.take(cents),
        lambda: together(Till.take(cents)),
        lambda: together(Till.take_after_a_look(cents)),
    ):
        with pytest.raises(Exception) as caught:
            await call()
        assert (type(caught.value), str(caught.value)) == RAISED[cents]
    assert await users.size() == 0


class OtherTill(StateMachine, name="test.other till", errors=[type("OverdrawnError", (Exception,), {})]):
    """Has another class of the same name."""

    @command
    def look(self) -> None:
        """Change nothing."""


async def test_transaction_raises_application_error_if_declared_error_name_is_ambiguous() -> None:
    cc = await connect(Replicas(Till, OtherTill))
    till, other = await cc.create("till", Till), await cc.create("other", OtherTill)

    async def run(t: Transaction) -> None:
        t.submit(till, Till.take_after_a_look(7))
        t.submit(other, OtherTill.look())

    with pytest.raises(ApplicationError, match="only 5 left"):
        await cc.transaction(run)


async def test_declared_errors_keep_their_class_through_a_real_server() -> None:
    async with copycat.open(resources=[Till]) as cc:
        till: Any = await cc.create("till", Till)
        with pytest.raises(OverdrawnError, match="only 5 left"):
            await till.take(7)


def test_harness_raises_declared_errors_as_their_own_class() -> None:
    with pytest.raises(OverdrawnError, match="only 5 left") as caught:
        StateMachineHarness(Till).apply(Till.take(7))
    assert caught.value.__cause__ is not None
    assert caught.value.__cause__.__traceback__ is not None


@pytest.mark.parametrize("error", [ValueError("an object"), "OverdrawnError", KeyboardInterrupt, StopIteration])
def test_errors_option_rejects_invalid_exception_classes(error: Any) -> None:
    with pytest.raises(ConfigurationError, match="takes exception classes"):
        type("Wrong", (StateMachine,), {}, errors=[error])
