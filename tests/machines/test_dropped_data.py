"""A start is refused if its class would drop a stored value that is not the default of its field."""

import pytest

from copycat.raft.machine.failures import EditedClassError
from tests.machines.edits.loading import load
from tests.machines.members import Members

SHOP = """
import enum, threading
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
import attrs, msgspec, pydantic
from copycat.resource import StateMachine, command

class Size(enum.Enum):
    SMALL = 1
    LARGE = 2

{kind}
    cents: int = 0
    {more}

class Plain:
    def __init__(self, content): self.content = content

class Shop(StateMachine{options}):
    orders: list = []
    typed: list[Order] = []

    @command
    def store(self, order: Order) -> None: self.typed.append(order)
    @command
    def store_untyped(self, order) -> None: self.orders.append(order)
    @command
    def store_pickled(self, order: Order) -> None: self.orders.append(Plain(order))
    @command
    def schedule(self, order: Order) -> None: self.executor.schedule(60_000, self.deliver, order)
    @command
    def assign(self, name: str, value: int) -> None: setattr(self.typed[0], name, value)
    def deliver(self, order): self.typed.append(order)
"""
DATACLASS = "@dataclass\nclass Order:"
KINDS = [DATACLASS, "@attrs.define\nclass Order:", "class Order(msgspec.Struct):", "class Order(pydantic.BaseModel):"]
HOOK = "def __post_init__(self): self.paid = 0"


def release(more="", kind=DATACLASS, options=""):
    return load(SHOP.format(kind=kind, more=more, options=options))


def roll_back(new, old, order, *, call="store", snapshots=True, level=35):
    cluster = Members(new.Shop, level=level)
    cluster.call(getattr(new.Shop, call)(order))
    cluster.restart(0, old.Shop, snapshots=snapshots)
    return cluster


@pytest.mark.parametrize("snapshots", [True, False])
@pytest.mark.parametrize("call", ["store", "store_untyped", "store_pickled", "schedule"])
def test_rollback_is_refused_only_if_the_new_field_is_set(call, snapshots):
    options = ", pickle=True" * (call == "store_pickled")
    new, old = release("refund: int = 0", options=options), release(options=options)

    roll_back(new, old, new.Order(5), call=call, snapshots=snapshots)
    with pytest.raises(EditedClassError, match="Order has lost the field 'refund'"):
        roll_back(new, old, new.Order(5, 40), call=call, snapshots=snapshots)


@pytest.mark.parametrize("kind", KINDS)
def test_defaults_of_each_kind_of_record_are_recognized(kind):
    new, old = release("refund: int = 7", kind), release(kind=kind)

    roll_back(new, old, new.Order(cents=5))
    with pytest.raises(EditedClassError):
        roll_back(new, old, new.Order(cents=5, refund=0))


@pytest.mark.parametrize("snapshots", [True, False])
@pytest.mark.parametrize(
    ("declaration", "other"),
    [
        ("str | None = None", "''"),
        ("Size = Size.SMALL", "Size.LARGE"),
        ("Decimal = Decimal('1.5')", "Decimal(2)"),
        ("tuple[int, ...] = ()", "(0,)"),
        ("set[str] = field(default_factory=set)", "{'a'}"),
        ("dict[str, int] = field(default_factory=dict)", "{'a': 0}"),
    ],
)
def test_each_kind_of_default_is_told_from_data(declaration, other, snapshots):
    new, old = release(f"extra: {declaration}"), release()

    roll_back(new, old, new.Order(5), snapshots=snapshots)
    with pytest.raises(EditedClassError):
        roll_back(new, old, new.Order(5, eval(other, vars(new))), snapshots=snapshots)


def test_every_value_counts_without_a_recorded_default():
    new, old = release("refund: int = 0"), release()
    with pytest.raises(EditedClassError):
        roll_back(new, old, new.Order(5), level=34)

    new = release("calls = []\n    refund: int = field(default_factory=lambda: Order.calls.append(0) or 0)")
    with pytest.raises(EditedClassError):
        roll_back(new, old, new.Order(5, 0))
    assert new.Order.calls == []


def test_members_go_back_one_after_another_while_the_field_has_its_default():
    new, old = release("refund: int = 0"), release()
    cluster = Members(new.Shop, new.Shop, new.Shop)
    cluster.call(new.Shop.store(new.Order(5)))

    for number in range(3):
        cluster.restart(number, old.Shop, snapshots=True)

    assert [each.typed for each in cluster.machines] == [[old.Order(5)]] * 3


def test_both_steps_in_the_refusal_of_a_removed_field_work():
    new = release("refund: int = 0")
    cluster = Members(new.Shop)
    cluster.call(new.Shop.store(new.Order(5, 40)))
    with pytest.raises(EditedClassError, match=r'start that release.*__renamed__ = \{"refund": None\} in Order'):
        cluster.restart(0, release().Shop, snapshots=True)

    cluster.restart(0, new.Shop)
    assert cluster.machines[0].typed == [new.Order(5, 40)]
    cluster.restart(0, release('__renamed__ = {"refund": None}').Shop)
    assert vars(cluster.machines[0].typed[0]) == {"cents": 5}


def with_paid_order():
    first = release(HOOK)
    cluster = Members(first.Shop)
    cluster.call(first.Shop.store(first.Order(5)))
    cluster.call(first.Shop.assign("paid", 40))
    cluster.members[0].snapshot()
    return cluster


@pytest.mark.parametrize(
    ("more", "kind"),
    [
        (HOOK.replace("paid", "settled"), DATACLASS),
        ("", DATACLASS),
        ("", "@dataclass(slots=True)\nclass Order:"),
        ("paid = property(lambda self: 0)", DATACLASS),
        ('settled: int = 0\n    __renamed__ = {"paid": "settled"}', DATACLASS),
    ],
)
def test_both_steps_in_the_refusal_of_a_lost_attribute_of_a_hook_work(more, kind):
    cluster = with_paid_order()
    with pytest.raises(EditedClassError, match=r'restore that name.*__renamed__ = \{"paid": None\} in Order'):
        cluster.restart(0, release(more, kind).Shop)

    cluster.restart(0, release(HOOK).Shop)
    assert cluster.machines[0].typed[0].paid == 40
    cluster.restart(0, release(f'{more}\n    __renamed__ = {{"paid": None}}', kind).Shop)
    assert "paid" not in getattr(cluster.machines[0].typed[0], "__dict__", ())


@pytest.mark.parametrize("more", ["paid: int = 0", "paid = 0", "paid = cached_property(lambda self: 0)"])
def test_attribute_that_leaves_its_hook_keeps_its_values(more):
    cluster = with_paid_order()

    cluster.restart(0, release(more).Shop)

    assert cluster.machines[0].typed[0].paid == 40


def test_hook_may_stop_assigning_a_lock():
    new = release("def __post_init__(self): self.lock = threading.Lock()")

    assert roll_back(new, release(), new.Order(5)).machines[0].typed[0].cents == 5
