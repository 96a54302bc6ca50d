"""What type checkers know of operations that are methods: right calls pass, and wrong ones fail, there and when run.

`make types` holds mypy to it: a mistake that it overlooks is an ignore too many. Pyright is asked by hand, with
`reportUnnecessaryTypeIgnoreComment`.
"""

from asyncio import Future
from typing import Any, Generic, ParamSpec, TypeVar, assert_type

import pytest

from copycat.errors import SerializationError
from copycat.resource import Command, Executor, OperationMethod, Query, Resource, StateMachine, command, query
from copycat.testing import Replicas, StateMachineHarness, connect
from tests.support.machines import Counter

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


class Bank(StateMachine, name="test.typed", version=2, upgrades=1):
    accounts: dict[str, int]

    def __init__(self) -> None:
        self.accounts = {}

    @command
    def deposit(self, name: str, amount: int = 1) -> int:
        self.accounts[name] = self.accounts.get(name, 0) + amount
        assert_type(self.commit.index, int)
        assert_type(self.executor, Executor)
        return self.accounts[name]

    @query
    def balance(self, name: str) -> int | None:
        return self.accounts.get(name)

    @command(id="close", since=2)
    def end(self, name: str, *, into: str) -> None:
        self.accounts[into] = self.accounts.get(into, 0) + self.accounts.pop(name)

    @query(since=2)
    def names(self) -> list[str]:
        return [*self.accounts][: self.count()]

    def count(self) -> int:
        return len(self.accounts)


@pytest.fixture
async def bank() -> Bank:
    return await (await connect(Replicas(Bank))).create("bank", Bank)


async def test_valid_calls_have_return_types_of_the_methods(bank: Bank) -> None:
    assert_type(bank.deposit("ann", 5), Future[int])
    assert_type(await bank.deposit(name="bob"), int)
    assert_type(await bank.end("bob", into="ann"), None)
    assert_type(await bank.balance("ann"), int | None)
    assert_type(await bank.names(), list[str])

    assert await bank.names() == ["ann"]


async def test_invalid_calls_are_rejected_before_sending(bank: Bank) -> None:
    with pytest.raises(SerializationError, match="amount is not as annotated: Expected `int`, got `str`"):
        bank.deposit("ann", "5")  # type: ignore[arg-type]  # wrong on purpose
    with pytest.raises(TypeError, match=r"name: str, amount: int = 1\) -> int was given 0 positional arguments"):
        bank.deposit()  # type: ignore[call-arg]  # wrong on purpose
    with pytest.raises(TypeError, match=r"was given 1 positional arguments, and these keyword arguments: none"):
        bank.end("ann")  # type: ignore[call-arg]  # wrong on purpose
    with pytest.raises(TypeError, match=r"was given 1 positional arguments, and these keyword arguments: sum"):
        bank.balance("ann", sum=1)  # type: ignore[call-arg]  # wrong on purpose

    text: str = await bank.deposit("ann")  # type: ignore[assignment]  # wrong on purpose
    assert [text, await bank.names()] == [1, ["ann"]]


async def test_handle_exposes_operations_but_not_state() -> None:
    bank = await (await connect(Replicas(Bank))).create("bank", Bank)

    assert_type(bank, Bank)
    assert_type(await bank.with_timeout(5).deposit("ann"), int)
    assert_type(bank.path, str)
    for handle in (bank, bank.with_timeout(5)):
        with pytest.raises(AttributeError, match="the state is on the servers"):
            _ = handle.accounts  # type: ignore[misc]  # wrong on purpose
        with pytest.raises(AttributeError, match="the state is on the servers"):
            handle.accounts = {}  # type: ignore[misc]  # wrong on purpose
        with pytest.raises(AttributeError, match="'count' is not one"):
            handle.count()  # type: ignore[misc]  # wrong on purpose
    assert_type(await bank.close(), None)


def test_command_and_query_objects_have_return_types_of_the_methods() -> None:
    harness = StateMachineHarness(Bank)

    assert_type(Bank.deposit("ann", 5), Command[int])
    assert_type(Bank.balance("ann"), Query[int | None])
    assert_type(harness.apply(Bank.deposit("ann", 5)), int)
    assert_type(harness.query(Bank.names()), list[str])
    with pytest.raises(SerializationError):
        harness.apply(Bank.deposit("ann", "5"))  # type: ignore[arg-type]  # wrong on purpose


class Caller:
    """An interface of one's own: it takes a method, and behind it what the method takes."""

    def __init__(self, handle: Any) -> None:
        self.handle: Resource = handle

    async def __call__(self, method: OperationMethod[P, R], /, *arguments: P.args, **named: P.kwargs) -> R:
        return await self.handle.submit(method(*arguments, **named))


async def test_method_passed_as_argument_keeps_its_signature(bank: Bank) -> None:
    call = Caller(bank)

    assert assert_type(await call(Bank.deposit, "ann", amount=5), int) == 5
    assert assert_type(await call(Bank.balance, "ann"), int | None) == 5
    with pytest.raises(SerializationError):
        await call(Bank.deposit, "ann", "5")  # type: ignore[arg-type]  # wrong on purpose


class Box(StateMachine, Generic[T]):
    content: Any = None

    @command
    def put(self, content: T) -> T:
        self.content, before = content, self.content
        return before or content


async def test_create_supports_resource_classes_and_generic_machines() -> None:
    cc = await connect(Replicas(Bank, Box, Counter))

    assert_type(await cc.create("counter", Counter), Counter)
    assert issubclass(type(await cc.get("counter", Counter)), Resource)
    box = await cc.create("box", Box[int])
    assert [await box.put(1), await box.put(2)] == [1, 1]
    assert await cc.paths(resource=Box) == ["box"]
