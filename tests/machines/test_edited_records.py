"""Edits of unions, namesakes, defaults and flags, and classes that are hard to describe."""

import pytest

from copycat.io.serializer import Serializer
from copycat.raft.machine.failures import EditedClassError
from tests.machines.edit_grid import load
from tests.machines.members import Members

HEAD = """
import enum, os, uuid
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from pydantic import AwareDatetime, BaseModel
from copycat.resource import StateMachine, command
"""
SHOP = """
class Shop(StateMachine):
    items: list[{hint}]
    def __init__(self):
        self.items = []
    @command
    def add(self) -> None:
        self.items.append({item})
"""
RECORD = "@dataclass\nclass {}:\n    cents: int\n"


def shop(classes, hint, item="None"):
    return HEAD + classes + SHOP.format(hint=hint, item=item)


def stored_item(old, new):
    cluster = Members(cls := load(old).Shop)
    cluster.call(cls.add())
    cluster.restart(0, load(new).Shop, snapshots=True)
    return cluster.machines[0].items[0]


@pytest.mark.parametrize("more", ["", "    till: int = 0"])
def test_reordered_namesakes_keep_their_objects(more):
    card, cash = (load(HEAD + RECORD.format("Payment") + each).__name__ for each in ("", more))
    imports = f"import {card} as card, {cash} as cash"
    old = shop(imports, "card.Payment | cash.Payment", "card.Payment(5)")
    # None keeps this union from being equal to the cached union.
    assert type(stored_item(old, shop(imports, "cash.Payment | card.Payment | None"))).__module__ == card


def test_short_tag_goes_to_the_namesake_that_fits():
    sales, other = (load(HEAD + RECORD.format("Order") + f"    {each}: int = 0").__name__ for each in "ab")
    imports = f"import {sales} as sales, {other} as other"
    old = shop(imports, "sales.Order", "each := sales.Order(5)); self.items.append(each")
    new = old.replace("    items:", "    bought: other.Order | None = None\n    items:")
    assert type(stored_item(old, new)).__module__ == sales


def test_member_of_a_union_can_be_renamed_but_not_removed():
    old = shop(RECORD.format("Deposit") + RECORD.format("Withdrawal"), "Deposit | Withdrawal", "Withdrawal(5)")
    assert repr(stored_item(old, old.replace("Withdrawal", "Payout"))) == "Payout(cents=5)"
    new = shop(RECORD.format("Deposit"), "Deposit")
    with pytest.raises(EditedClassError, match="holds Withdrawal objects"):
        stored_item(old, new)
    assert stored_item(old.replace("Withdrawal(5)", "Deposit(5)"), new).cents == 5


@pytest.mark.parametrize("factory", ["uuid.uuid4", "datetime.now", "lambda: uuid.uuid4().hex"])
def test_new_field_needs_the_same_default_everywhere(factory):
    old = shop(RECORD.format("Order"), "Order", "Order(5)")
    new = old.replace("cents: int", "cents: int\n    id: Any = field(default_factory=FACTORY)")
    assert stored_item(old, new.replace("FACTORY", "list")).id == []
    with pytest.raises(EditedClassError, match="constant default"):
        stored_item(old, new.replace("FACTORY", factory))


def test_field_can_get_a_validating_type():
    old = shop("class Order(BaseModel):\n    at: datetime", "Order", "Order(at=datetime(2020, 1, 1, tzinfo=UTC))")
    assert stored_item(old, old.replace("at: datetime", "at: AwareDatetime")).at.year == 2020


def test_flag_can_be_appended_but_not_inserted():
    old = shop("class Right(enum.Flag):\n    READ = 1\n    WRITE = 2\n    ALL = 3", "Right", "Right.ALL")
    assert stored_item(old, old.replace("ALL = 3", "SHARE = 4; ALL = 7")).value == 3
    with pytest.raises(EditedClassError, match="WRITE = 2"):
        stored_item(old, old.replace("WRITE = 2", "SHARE = 2; WRITE = 4"))


def test_initial_text_is_not_logged(caplog):
    old = shop("", "None") + "    key: str = 'secret one'"
    stored_item(old, old.replace("secret one", "secret two"))
    assert "Shop.key starts as" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    ("classes", "member"),
    [
        ("@dataclass\nclass Tool:\n    arguments: type[BaseModel]", ""),
        ("class Key(enum.Enum):\n    A = 'UNSET'\n    value = property(lambda self: {}[self._value_])", ""),
        ("class Size:\n    def __get__(self, shop, owner):\n        return len(vars(shop))", "    size = Size()"),
    ],
)
def test_attribute_that_raises_does_not_prevent_a_schema(classes, member):
    assert Members(load(shop(classes, "Any") + member).Shop).members[0].host.recorded_schema


def test_cell_that_runs_again_keeps_its_records():
    cell = shop(RECORD.format("Order"), "Any", "item").replace("add(self)", "add(self, item)")
    notebook = load("")
    for _ in range(2):
        exec(cell, vars(notebook))
        cluster = Members(notebook.Shop)
        cluster.call(notebook.Shop.add(notebook.Order(5)))
        assert cluster.machines[0].items == [notebook.Order(5)]


@pytest.mark.parametrize(("stored", "read"), [(5, "Price(amount=5)"), ("many", "{'cents': 'many'}")])
def test_renamed_field_is_read_in_a_union_with_a_dict(stored, read):
    price = "class Price(BaseModel):\n    __renamed__ = {'cents': 'amount'}\n    amount: int = 0\n"
    order = load(HEAD + price + "class Order(BaseModel):\n    price: Price | dict[str, str]").Order
    serializer = Serializer()
    assert repr(serializer.decode_value(serializer.encode_value({"price": {"cents": stored}}), order).price) == read
