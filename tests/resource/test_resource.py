"""Tests of the Resource base class: direct calls, operation classes, and the errors for misuse."""

from asyncio import Future
from typing import Any, Generic, TypeVar

import pytest

from copycat.errors import (
    ApplicationError,
    ClosedError,
    ConfigurationError,
    DecodeError,
    Outcome,
    ResourceTypeError,
    SerializationError,
    UnknownResourceError,
)
from copycat.handle import Copycat
from copycat.resource import ConsistencyLevel, Query, Resource, StateMachine
from copycat.resource.resource import split_resource_type
from copycat.testing import local_client
from tests.support.machines import (
    Balance,
    Bank,
    BankAccount,
    Broken,
    Counter,
    CounterMachine,
    Deposit,
    Notes,
    Receipt,
    Unnumbered,
)
from tests.support.replicas import Replicas, connect


@pytest.fixture
async def cc() -> Copycat:
    return await connect(Replicas(Counter, BankAccount, count=2))


@pytest.fixture
async def bank(cc: Copycat) -> BankAccount:
    return await cc.create("bank", BankAccount)


def calls(cc: Copycat) -> list[dict[str, Any]]:
    client = local_client(cc)
    found: list[dict[str, Any]] = client.calls
    return found


# -- the quick way -----------------------------------------------------------------------------------------------------


async def test_each_handle_has_its_own_instance_id(cc: Copycat) -> None:
    first, second = await cc.create("a", Counter), await cc.create("a", Counter)

    assert [(await each.add(1))[2] for each in (first, second, first, first.with_timeout(1))] == [1, 2, 1, 1]


async def test_state_machine_exception_is_raised_on_await(cc: Copycat) -> None:
    counter = await cc.create("a", Counter)
    refused = counter.add(-1)

    with pytest.raises(ApplicationError, match="cannot add -1") as caught:
        await refused
    assert (caught.value.kind, caught.value.outcome) == ("ValueError", Outcome.APPLIED)


async def test_repr_names_path_state_and_leader(cc: Copycat) -> None:
    counter = await cc.create("a", Counter)

    assert repr(counter) == "<Counter 'a' CONNECTED leader=a>"
    await cc.close()
    assert repr(counter) == "<Counter 'a' CLOSED leader=None>"
    await counter.close()
    assert repr(counter) == "<Counter 'a' closed>"


async def test_closed_handle_raises_closed_error_but_resource_remains(cc: Copycat) -> None:
    counter = await cc.create("a", Counter)
    await counter.add(1)
    await counter.close()

    with pytest.raises(ClosedError, match="this handle on Counter 'a' is closed; create or get another"):
        counter.add(1)
    for call in (counter.total, counter.delete):
        with pytest.raises(ClosedError):
            call()
    assert await (await cc.get("a", Counter)).total() == 1


async def test_deleted_resource_raises_unknown_resource_error_on_other_handles(cc: Copycat) -> None:
    first, second = await cc.create("a", Counter), await cc.create("a", Counter)
    await first.delete()

    with pytest.raises(UnknownResourceError):
        await second.add(1)


# -- the class way -----------------------------------------------------------------------------------------------------


async def test_results_are_decoded_as_result_type_of_operation(bank: BankAccount) -> None:
    receipt = await bank.deposit(5, "rent")

    assert receipt == Receipt(5, 4)
    assert await bank.submit(Balance()) == 5
    assert await bank.submit(Notes()) == ["rent"]


async def test_none_result_is_returned_as_none(bank: BankAccount) -> None:
    assert await bank.submit(Notes()) is None


async def test_consistency_precedence_is_call_then_handle_then_query_class(cc: Copycat, bank: BankAccount) -> None:
    class Lax(Query[int], id=2):
        consistency = ConsistencyLevel.SERIALIZABLE

        def arguments(self) -> tuple[Any, ...]:
            return ()

    async def level(asked: Future[int]) -> Any:
        await asked
        return calls(cc)[-1]["consistency"]

    lease = ConsistencyLevel.LINEARIZABLE_LEASE
    assert await level(bank.submit(Balance())) == ConsistencyLevel.LINEARIZABLE
    assert await level(bank.submit(Lax())) == ConsistencyLevel.SERIALIZABLE
    assert await level(bank.with_consistency(lease).submit(Lax())) == lease
    assert await level(bank.submit(Lax(), consistency=lease)) == lease


async def test_decode_error_for_wrong_result_type_names_the_operation(bank: BankAccount) -> None:
    with pytest.raises(
        DecodeError, match="BankAccount 'bank': the result of Broken is not of type int: Expected"
    ) as caught:
        await bank.submit(Broken())
    assert caught.value.outcome is Outcome.NOT_APPLIED


@pytest.mark.parametrize(
    ("operation", "options", "error", "message"),
    [
        ("text", {}, ConfigurationError, "only a Command or a Query can be submitted, not 'text'"),
        (Deposit, {}, ConfigurationError, "only a Command or a Query can be submitted"),
        (Unnumbered(), {}, ConfigurationError, "operation Unnumbered has no id: declare it with `id=`"),
        (Deposit(1), {"consistency": ConsistencyLevel.SERIALIZABLE}, ConfigurationError, "Deposit is a command"),
        (Deposit(object()), {}, SerializationError, "object"),  # type: ignore[arg-type]  # the mistake
        (Balance(), {"consistency": 7}, ConfigurationError, "7 is not a ConsistencyLevel"),
    ],
)
async def test_invalid_argument_raises_before_anything_is_sent(
    cc: Copycat, bank: BankAccount, operation: Any, options: dict[str, Any], error: type[Exception], message: str
) -> None:
    before = len(calls(cc))

    with pytest.raises(error, match=message):
        bank.submit(operation, **options)
    assert len(calls(cc)) == before


# -- classes -----------------------------------------------------------------------------------------------------------

T = TypeVar("T")


class Box(Resource, Generic[T], machine=CounterMachine):
    pass


def test_resource_class_extracts_type_arguments_and_maps_type_vars_to_any() -> None:
    assert split_resource_type(Box) == (Box, ())
    assert split_resource_type(Box[int]) == (Box, (int,))
    assert split_resource_type(Box[T]) == (Box, (Any,))  # type: ignore[valid-type]  # as a generic function might say


def test_subclass_inherits_machine_class_of_its_base() -> None:
    class Special(Counter):
        pass

    assert Special.machine_class() is CounterMachine


@pytest.mark.parametrize(
    ("wrong", "error", "message"),
    [
        (dict, ResourceTypeError, "<class 'dict'> is not a Resource class"),
        ("map", ResourceTypeError, "'map' is not a Resource class"),
        (None, ResourceTypeError, "None is not a Resource class"),
        (Bank, ResourceTypeError, r"it is a state machine; write class X\(Resource, machine=Bank\) and use that"),
        (
            Resource,
            ConfigurationError,
            r"Resource has no state machine: declare it as class X\(Resource, machine=XMachine\)",
        ),
    ],
)
def test_resource_class_rejects_non_resource_with_clear_error(wrong: Any, error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        split_resource_type(wrong)


async def test_resource_class_rejects_handle_instance(bank: BankAccount) -> None:
    with pytest.raises(ResourceTypeError, match="it is a handle; pass its class"):
        split_resource_type(bank)  # type: ignore[call-overload]  # the mistake


def test_resource_requires_a_named_state_machine() -> None:
    class Nameless(StateMachine):
        pass

    with pytest.raises(ConfigurationError, match="machine= of resource Wrong must be a StateMachine class with a name"):

        class Wrong(Resource, machine=Nameless):
            pass
