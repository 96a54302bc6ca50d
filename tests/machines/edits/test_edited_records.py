"""Edits of unions, namesakes, defaults and flags, and classes that are hard to describe."""

import os

import pytest

from copycat.io.serializer import Serializer
from copycat.raft.machine.failures import EditedClassError
from copycat.raft.protocol.levels import Level
from tests.machines.edits.loading import load
from tests.machines.members import Members

HEAD = """
import enum, itertools, os, time, uuid
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from typing import Any
from pydantic import AwareDatetime, BaseModel, HttpUrl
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


@pytest.mark.parametrize("fields", ["ab", "aa"])
def test_short_tag_goes_to_the_namesake_that_fits(fields):
    sales, other = (load(HEAD + RECORD.format("Order") + f"    {each}: int = 0").__name__ for each in fields)
    imports = f"import {sales} as sales, {other} as other"
    old = shop(imports, "sales.Order", "each := sales.Order(5)); self.items.append(each")
    new = old.replace("    items:", "    bought: other.Order | None = None\n    items:")
    assert type(stored_item(old, new)).__module__ == sales


def test_namesake_can_move_but_not_be_removed(caplog):
    card, cash, moved = (load(HEAD + RECORD.format("Payment")).__name__ for _ in range(3))
    imports = f"import {card} as card, {cash} as cash"
    old = shop(imports, "card.Payment | cash.Payment", "card.Payment(5)")
    assert type(stored_item(old, old.replace(card, moved))).__module__ == moved
    assert caplog.messages == []
    with pytest.raises(EditedClassError, match="holds Payment objects"):
        stored_item(old, shop(imports, "cash.Payment"))
    assert stored_item(old.replace("card.Payment(", "cash.Payment("), shop(imports, "cash.Payment")).cents == 5


def test_new_namesake_that_could_take_the_stored_objects_is_reported(caplog):
    card, cash = (load(HEAD + RECORD.format("Payment")).__name__ for _ in range(2))
    imports = f"import {card} as card, {cash} as cash"
    stored_item(shop(imports, "card.Payment", "card.Payment(5)"), shop(imports, "cash.Payment | card.Payment"))
    assert "several classes named Payment" in caplog.text


CALLS = """
    @command
    def put(self, item: {0}) -> None:
        self.items.append(item)
    @command
    def put_later(self, item: {0}) -> None:
        self.executor.schedule(1000, self.arrive, item)
    def arrive(self, item: {0}) -> None:
        self.items.append(item)
"""


@pytest.mark.slow
@pytest.mark.parametrize("place", ["snapshot", "log", "timer"])
@pytest.mark.parametrize("hint", ["Opened | Closed", "Event"])
@pytest.mark.parametrize("body", ["door: int = 1", "pass"])
def test_removed_class_is_refused_wherever_its_objects_are(place, hint, body):
    opened, closed = (f"@dataclass\nclass {each}(Event):\n    {body}\n" for each in ("Opened", "Closed"))
    text = shop("@dataclass\nclass Event: pass\n" + opened + closed, hint) + CALLS.format(hint)
    cluster = Members((old := load(text)).Shop)
    cluster.call((old.Shop.put_later if place == "timer" else old.Shop.put)(old.Closed()))
    with pytest.raises(EditedClassError, match="holds Closed objects"):
        cluster.restart(0, load(text.replace(closed, "").replace(" | Closed", "")).Shop, snapshots=place != "log")


@pytest.mark.parametrize("hint", ["Any", "Deposit | Withdrawal"])
def test_removed_class_is_read_as_its_sibling_only_on_request(monkeypatch, hint):
    old = shop(RECORD.format("Deposit") + RECORD.format("Withdrawal"), hint, "Withdrawal(5)")
    new = shop(RECORD.format("Deposit"), hint.removesuffix(" | Withdrawal"))
    with pytest.raises(EditedClassError, match="Withdrawal"):
        stored_item(old, new)
    monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
    assert repr(stored_item(old, new)) == "Deposit(cents=5)"


def test_member_of_a_union_can_be_renamed_but_not_removed():
    old = shop(RECORD.format("Deposit") + RECORD.format("Withdrawal"), "Deposit | Withdrawal", "Withdrawal(5)")
    assert repr(stored_item(old, old.replace("Withdrawal", "Payout"))) == "Payout(cents=5)"
    new = shop(RECORD.format("Deposit"), "Deposit")
    with pytest.raises(EditedClassError, match="holds Withdrawal objects"):
        stored_item(old, new)
    assert stored_item(old.replace("Withdrawal(5)", "Deposit(5)"), new).cents == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    "default",
    [
        "field(default_factory=uuid.uuid4)",
        "field(default_factory=date.today)",
        "field(default_factory=lambda: int(time.time()))",
        "field(default_factory=lambda numbers=itertools.count(): [next(numbers)])",
        "field(default_factory=os.getpid)",
        "datetime.now()",
        "None\n    def __post_init__(self):\n        self.id = self.id or uuid.uuid4()",
    ],
)
@pytest.mark.parametrize("name", ["Order", "Purchase"])
def test_new_field_needs_the_same_default_everywhere(default, name):
    old = shop(RECORD.format("Order"), "Order", "Order(5)")
    new = old.replace("cents: int", "cents: int\n    id: Any = DEFAULT").replace("Order", name)
    assert stored_item(old, new.replace("DEFAULT", "field(default_factory=list)")).id == []
    with pytest.raises(EditedClassError, match="constant default"):
        stored_item(old, new.replace("DEFAULT", default))


FACTORIES = """
import collections, copy, dataclasses, datetime as dt, functools
TAGS = {"colours": ["red"]}
Stage = enum.Enum("Stage", "NEW OLD")
def usual_tags():
    return {name: list(each) for name, each in TAGS.items()}
def draw():
    os.environ["DRAWN"] += "1"
    return 1
@dataclass
class Address:
    lines: list[str] = field(default_factory=list)
    @classmethod
    def unknown(cls):
        return cls(["?"])
HOME = Address(["home"])
@dataclass
class Ticket:
    number: int = field(default_factory=draw)
    @classmethod
    def issue(cls):
        return cls()
class Parcel:
    def __init__(self):
        self.number = draw()
"""


def add_field(factory, stored="Order(5)"):
    old = shop(FACTORIES + RECORD.format("Order"), "Order | None", stored)
    return stored_item(old, old.replace("cents: int", f"cents: int\n    new: Any = field(default_factory={factory})"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "factory",
    [
        "Address",
        "list[str]",
        "usual_tags",
        "TAGS.copy",
        "lambda: copy.deepcopy(TAGS)",
        "lambda: [Stage.NEW, Address(['here']), date(2020, 1, 1)]",
        "lambda: dict.fromkeys(Stage, 0)",
        "lambda: collections.defaultdict(int)",
        "functools.partial(collections.deque, maxlen=3)",
        "bytearray",
        "Address.unknown",
        "lambda: dataclasses.replace(HOME)",
        "lambda: {each.name: each.value for each in Stage}",
        "lambda: dt.datetime(1970, 1, 1, tzinfo=dt.UTC)",
        "lambda: dt.datetime.min.replace(tzinfo=dt.timezone.utc)",
        "lambda: date.fromisoformat('2020-01-01')",
    ],
)
def test_new_field_may_have_a_factory_of_constants(factory):
    assert add_field(factory).new is not None


@pytest.mark.slow
@pytest.mark.parametrize(
    "factory", ["draw", "lambda: [draw()]", "functools.partial(draw)", "Ticket", "Ticket.issue", "Parcel"]
)
def test_check_of_a_new_field_calls_no_factory_with_an_effect(factory, monkeypatch):
    monkeypatch.setenv("DRAWN", "")
    assert add_field(factory, stored="None") is None
    assert not os.environ["DRAWN"]
    with pytest.raises(EditedClassError, match="constant default"):
        add_field(factory)


def test_new_field_may_be_computed_from_its_record():
    old = shop("import attrs\n@attrs.define\nclass Order:\n    cents: int\n", "Order", "Order(5)")
    field = "cents: int\n    tax: int = attrs.Factory(lambda self: self.cents // 5, takes_self=True)"
    assert stored_item(old, old.replace("cents: int", field)).tax == 1


@pytest.mark.parametrize("hint", ["HttpUrl", "Link"])
def test_stored_text_stays_if_its_new_type_would_refuse_it(hint):
    link = "class Link:\n    __get_pydantic_core_schema__ = classmethod(lambda cls, _, handler: handler(int))\n"
    old = shop(link + "class Page(BaseModel):\n    url: str", "Page", "Page(url='none yet')")
    assert stored_item(old, old.replace("url: str", f"url: {hint}")).url == "none yet"


def test_field_can_get_a_validating_type():
    old = shop("class Order(BaseModel):\n    at: datetime", "Order", "Order(at=datetime(2020, 1, 1, tzinfo=UTC))")
    assert stored_item(old, old.replace("at: datetime", "at: AwareDatetime")).at.year == 2020


def test_flag_can_be_appended_but_not_inserted():
    old = shop("class Right(enum.Flag):\n    READ = 1\n    WRITE = 2\n    ALL = 3", "Right", "Right.ALL")
    assert stored_item(old, old.replace("ALL = 3", "SHARE = 4; ALL = 7")).value == 3
    assert stored_item(old, old.replace("ALL", "BOTH")).name == "BOTH"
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
        ("class Meta(type):\n    __hash__ = None\nclass Column(metaclass=Meta): pass", ""),
        (
            "class Meta(type):\n    __subclasscheck__ = None\nclass Row(metaclass=Meta): pass",
            "    def f(s, a: Row): ...",
        ),
        ("class Row(tuple):\n    _fields = property(len)", ""),
        ("class Size:\n    def __get__(self, shop, owner):\n        return len(vars(shop))", "    size = Size()"),
    ],
)
def test_attribute_that_raises_does_not_prevent_a_schema(classes, member):
    assert Members(load(shop(classes, "Any") + member).Shop).members[0].host.recorded_schema


def test_class_that_cannot_be_described_runs_with_a_warning(monkeypatch, caplog):
    monkeypatch.setattr("copycat.io.exact.codec.describe", lambda *_: 1 / 0)
    assert stored_item(text := shop("", "int", "5"), text) == 5
    assert "edits may go unnoticed" in caplog.text


def test_cell_that_runs_again_keeps_its_records():
    cell = shop(RECORD.format("Order"), "Any", "item").replace("add(self)", "add(self, item)")
    notebook = load("")
    for _ in range(2):
        exec(cell, vars(notebook))
        cluster = Members(notebook.Shop)
        cluster.call(notebook.Shop.add(notebook.Order(5)))
        assert cluster.machines[0].items == [notebook.Order(5)]


def test_record_keeps_its_class_if_only_its_own_cell_runs_again(caplog):
    notebook = load(shop(RECORD.format("Order"), "Any", "[item, Order(7)]").replace("add(self)", "add(self, item)"))
    cluster = Members(notebook.Shop)
    for _ in range(2):
        cluster.call(notebook.Shop.add(notebook.Order(5)))
        exec(RECORD.format("Order"), vars(notebook))
    cluster.restart(0, snapshots=True)
    assert repr(cluster.machines[0].items) == repr([[notebook.Order(5), notebook.Order(7)]] * 2)
    assert caplog.messages == []


def priced_shop(other, *, is_renamed=True):
    field = "__renamed__ = {'cents': 'amount'}; amount" if is_renamed else "cents"
    models = f"class Price(BaseModel):\n    {field}: int = 0\nclass Order(BaseModel):\n    price: Price | {other}"
    return load(shop(models, "Order") + CALLS.format("Order"))


@pytest.mark.parametrize(("stored", "read"), [(5, "Price(amount=5)"), ("many", "{'cents': 'many'}")])
def test_renamed_field_is_read_in_a_union_with_a_dict(stored, read):
    serializer = Serializer()
    data = serializer.encode_value({"price": {"cents": stored}})
    assert repr(serializer.decode_value(data, priced_shop("dict[str, str]").Order).price) == read


@pytest.mark.slow
@pytest.mark.parametrize("other", ["dict[str, str]", "dict[str, Any]", "dict[str, list[int]]"])
@pytest.mark.parametrize(("level", "replayed"), [(Level.PLAIN_RESULTS - 1, 0), (Level.PLAIN_RESULTS, 5)])
def test_rename_beside_a_dict_changes_a_logged_call_only_at_its_level(other, level, replayed):
    old, new = priced_shop(other, is_renamed=False), priced_shop(other)
    cluster = Members(old.Shop, old.Shop, level=level)
    cluster.call(old.Shop.put(old.Order(price=old.Price(cents=5))))
    cluster.restart(0, new.Shop)
    cluster.call(new.Shop.put(new.Order(price=new.Price(amount=7))))
    assert [each.price.amount for each in cluster.machines[0].items] == [replayed, 7]
    assert [each.price.cents for each in cluster.machines[1].items] == [5, 7]
