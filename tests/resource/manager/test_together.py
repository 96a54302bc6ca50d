"""Tests of atomic batches, which apply operations on several resources at one log index, all or none.

Source: protocol §5.11.
"""

from dataclasses import dataclass
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.collections.map_machine import GET, LISTEN, PUT
from copycat.coordination import DistributedLock
from copycat.coordination.wait_queue import ACQUIRE, CHECK_TOKEN
from copycat.errors import Outcome
from copycat.io.serializer import Serializer
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.rights import Right
from copycat.raft.protocol.wire import encode_operations
from copycat.resource import Command, Commit, Executor, Resource, StateMachine
from copycat.resource.operations import CATALOG, CREATE, DELETE, TOGETHER
from tests.resource.manager.rights import ADMIN, Users, kinds

TAKE, GIVE, TEAR = 1, 2, 3
COINS = 32


class PurseMachine(StateMachine, name="tests.purse"):
    """Ten coins. Only to take some has a check."""

    coins: int = 10

    def configure(self, executor: Executor) -> None:
        executor.register_command(TAKE, self._take, check=self._can_take)
        executor.register_command(GIVE, self._give)
        executor.register_command(TEAR, self._tear)
        executor.register_query(COINS, lambda commit: self.coins)

    def _can_take(self, commit: Commit, coins: int) -> int | None:
        if coins < 0:
            raise ValueError("a thief")
        return None if coins <= self.coins else self.coins

    def _take(self, commit: Commit, coins: int) -> int:
        self.coins -= coins
        if coins == 7:
            raise ArithmeticError("the check should have known")
        return self.coins

    def _give(self, commit: Commit, coins: int) -> int:
        self.coins += coins
        return self.coins

    def _tear(self, commit: Commit) -> None:
        raise ValueError("torn")


class Purse(Resource, machine=PurseMachine):
    """What programs would hold."""


class Shop:
    """Two purses, a map and a lock, and somebody who may do everything, on two replicas that must agree."""

    def __init__(self) -> None:
        self.users = Users(Purse, DistributedMap, DistributedLock)
        self.admin = self.users.session("admin")
        self.mine, self.yours = (self.users.create(self.admin, path, Purse) for path in ("mine", "yours"))
        self.map = self.users.create(self.admin, "map", DistributedMap)
        self.lock = self.users.create(self.admin, "lock", DistributedLock)

    def together(self, *operations: list[Any], session: int = 0) -> Any:
        """The result of doing these together."""
        blob = encode_operations(list(operations))
        (result,) = self.users.commands(session or self.admin, [CATALOG, 1, TOGETHER, blob])
        return result

    @property
    def coins(self) -> list[int]:
        """In both purses."""
        return self.users.query(ADMIN, [self.mine, 0, COINS], [self.yours, 0, COINS])


@pytest.fixture
def shop() -> Shop:
    return Shop()


def put(target: int) -> list[Any]:
    return [target, 1, PUT, b"k", b"v", 0, 0]


def test_atomic_batch_applies_all_operations_and_returns_results_in_order(shop: Shop) -> None:
    assert shop.together([shop.mine, 1, TAKE, 4], put(shop.map), [shop.yours, 1, TAKE, 1]) == [6, None, 9]
    assert shop.coins == [6, 9]
    assert shop.users.query(ADMIN, [shop.map, 1, GET, b"k"]) == [b"v"]


def test_failed_check_aborts_batch_and_reports_reasons_by_position(shop: Shop) -> None:
    assert shop.together(put(shop.map), [shop.mine, 1, TAKE, 4], [shop.yours, 1, TAKE, 11]) == {2: 10}
    assert shop.together([shop.mine, 1, TAKE, 12], [shop.yours, 1, TAKE, 11]) == {0: 10, 1: 10}
    refusal = shop.together([shop.yours, 1, TAKE, 1], [shop.mine, 1, TAKE, -1])
    assert (refusal.kind, refusal.message, refusal.outcome) == ("ValueError", "a thief", Outcome.NOT_APPLIED)
    assert shop.coins == [10, 10]
    assert shop.users.query(ADMIN, [shop.map, 1, GET, b"k"]) == [None]


def test_unchecked_operation_runs_first_and_its_failure_aborts_batch(shop: Shop) -> None:
    refusal = shop.together([shop.mine, 1, TAKE, 4], [shop.yours, 1, TEAR])

    assert (refusal.kind, refusal.outcome) == ("ValueError", Outcome.APPLIED)
    assert shop.coins == [10, 10]


def test_other_operations_apply_if_operation_fails_after_passing_its_check(shop: Shop) -> None:
    refusal = shop.together([shop.mine, 1, TAKE, 7], [shop.yours, 1, TAKE, 2])

    assert (refusal.kind, refusal.outcome) == ("ArithmeticError", Outcome.APPLIED)
    assert shop.coins == [3, 8]


def test_invalid_atomic_batch_is_refused_entirely(shop: Shop) -> None:
    take = [shop.mine, 1, TAKE, 1]
    refusals = [
        shop.together(take, [shop.mine, 2, TAKE, 1]),
        shop.together(take, [shop.yours, 1, GIVE, 1], put(shop.map)),
        shop.together(take, [CATALOG, 1, CREATE, "new", "copycat.map", 1, 1]),
        shop.together(take, [CATALOG, 1, DELETE, "map", 0]),
        shop.together(take, [CATALOG, 1, TOGETHER, b"\x90"]),
        shop.together(take, [shop.yours, 1, 999, 1]),
        shop.together(take, [shop.yours, 1, COINS]),
        shop.together(take, [shop.yours, "1", TAKE]),
        shop.together(take, []),
        *shop.users.commands(shop.admin, [CATALOG, 1, TOGETHER, b"\xc1"], [CATALOG, 1, TOGETHER, "text"]),
    ]

    assert kinds(refusals) == [
        *["ConfigurationError"] * 5,
        *["UnknownOperation"] * 2,
        *["SerializationError"] * 2,
        "ProtocolError",
        "SerializationError",
    ]
    assert {refusal.outcome for refusal in refusals} == {Outcome.NOT_APPLIED}
    assert shop.together(take, [99_999, 1, TAKE, 1]) == {1: None}
    assert shop.coins == [10, 10]


def test_permissions_are_checked_before_any_operation_is_applied(shop: Shop) -> None:
    shop.users.allow("ann", "mine", Right.WRITE)
    shop.users.allow("ann", "map", Right.READ)
    shop.users.turn("on")
    ann = shop.users.session("ann")

    assert shop.together([shop.mine, 1, TAKE, 1], session=ann) == [9]
    assert shop.together([shop.mine, 1, TAKE, 1], put(shop.map), session=ann).kind == "PermissionDeniedError"
    assert shop.together([shop.mine, 1, TAKE, 1], [shop.yours, 1, TAKE, 1], session=ann) == {1: None}
    assert shop.together([shop.lock, 0, CHECK_TOKEN, 5], [shop.mine, 1, TAKE, 1], session=ann) == {0: None}
    assert shop.coins == [9, 10]


def test_resource_used_only_in_atomic_batch_gets_session_end_hook(shop: Shop) -> None:
    session = shop.users.session("admin")
    assert shop.together([shop.map, 1, LISTEN, 1, None], session=session) == [None]
    shop.users.log.end(session, expired=True)

    machine = shop.users.log.replicas[0].machine(shop.map)
    assert not machine._audience.by_topic


def test_guard_passes_only_with_current_holders_fencing_token(shop: Shop) -> None:
    take = [shop.mine, 1, TAKE, 1]
    assert shop.together([shop.lock, 0, CHECK_TOKEN, 0], take) == {0: 0}  # nobody holds
    other = shop.users.session("admin")
    (token,) = shop.users.commands(other, [shop.lock, 1, ACQUIRE, 1, -1])

    assert shop.together([shop.lock, 0, CHECK_TOKEN, token], take) == [None, 9]  # whoever has the token
    assert shop.together([shop.lock, 0, CHECK_TOKEN, token - 1], take) == {0: token}
    shop.users.log.end(other)
    assert shop.together([shop.lock, 0, CHECK_TOKEN, token], take) == {0: 0}
    assert shop.coins == [9, 10]


def test_guard_cannot_be_sent_as_standalone_command(shop: Shop) -> None:
    (refusal,) = shop.users.commands(shop.admin, [shop.lock, 1, CHECK_TOKEN, 5])
    assert (refusal.kind, refusal.outcome) == ("UnknownOperation", Outcome.NOT_APPLIED)


def test_atomic_batch_is_refused_below_its_feature_level() -> None:
    shop = Shop()
    for replica in shop.users.log.replicas:
        replica.context.levels = {CORE_LEVEL_NAME: Level.ACCESS}
    take = [shop.mine, 1, TAKE, 1]

    refusal = shop.together(take)
    unknown = shop.users.commands(shop.admin, [CATALOG, 1, 99, b""])[0]
    assert isinstance(refusal, OperationFailure)
    assert (
        (refusal.kind, refusal.outcome) == (unknown.kind, unknown.outcome) == ("UnknownOperation", Outcome.NOT_APPLIED)
    )
    assert refusal.message.replace("3", "99") == unknown.message

    shop.users.log.append(ItemKind.LEVEL, 0, 0, 0, 1, pack_types([(CORE_LEVEL_NAME, Level.TRANSACTIONS)]))
    assert shop.together(take) == [9]


@dataclass
class Withdraw(Command[int], id=1):
    """Take money out."""

    amount: int


class TillMachine(StateMachine, name="tests.till"):
    """Its operation is an object, for its handler and for its check."""

    balance: int = 5

    def configure(self, executor: Executor) -> None:
        executor.register(Withdraw, self._withdraw, check=self._can_withdraw)

    def _can_withdraw(self, commit: Commit, asked: Withdraw) -> Any:
        if asked.amount > self.balance:
            raise ValueError("too little")
        return None if asked.amount else False

    def _withdraw(self, commit: Commit, asked: Withdraw) -> int:
        self.balance -= asked.amount
        return self.balance


class Till(Resource, machine=TillMachine):
    """What programs would hold."""


def test_check_of_operation_class_must_raise_to_refuse() -> None:
    users = Users(Till)
    admin = users.session("admin")
    till = users.create(admin, "till", Till)

    def withdraw(amount: int) -> Any:
        data = Serializer().encode_value([amount])
        (result,) = users.commands(admin, [CATALOG, 1, TOGETHER, encode_operations([[till, 1, 1, data]])])
        return result

    assert withdraw(3) == [Serializer().encode_value(2)]
    refusals = [withdraw(3), withdraw(0)]
    assert [each.kind for each in refusals] == ["ValueError", "ConfigurationError"]
    assert refusals[1].message == "the check of Withdraw returned False: it raises to refuse, and returns None"
    assert {each.outcome for each in refusals} == {Outcome.NOT_APPLIED}
