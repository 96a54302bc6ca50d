"""Runs each row of the table in `class-edits.md`."""

import re
from typing import NamedTuple

import pytest

from copycat.errors import CopycatError
from tests.machines.edits.edit_grid import EDITS, KINDS, UNTYPED_EDITS, Edit, retyping, source
from tests.machines.edits.support import PAGE, program, work
from tests.machines.members import Members

CELLS = re.findall(r"(?m)^\| (.+?) \| (?:(.+?) \| )?(.+) \|$", PAGE.read_text(encoding="utf-8"))
TABLE = {edit: rest for edit, *rest in CELLS if edit != "Edit"}  # the second table has no column "Write"


class Row(NamedTuple):
    edit: Edit
    snapshots: bool = True  # whether the data is in a snapshot when the edit is first tried
    before: str = "typed"
    after: str = "typed"
    draft: dict[str, str] | None = None  # the changes that the first release already has


def remedied(name, remedy):
    return EDITS[name]._replace(remedy=remedy)


GIFT = "class Gift(Order): __eq__ = lambda a, b: vars(a) == vars(b)"
VERSION_2 = {"(StateMachine)": "(StateMachine, version=2, upgrades=1)"}
ROWS = {
    "Add a method": Row(Edit({"#machine": "@command\n    def ping(self) -> None: ..."})),
    "Rename a command": Row(EDITS["command renamed"], False),
    "Remove a command": Row(
        Edit(
            {"@command\n    def buy": "def buy"}, "until=2", {"def buy": "@command(until=2)\n    def buy", **VERSION_2}
        ),
        False,
    ),
    "Add a parameter": Row(
        Edit({"rebate: int": "rebate: int, tip: int"}, "a default", {"tip: int": "tip: int = 0"}), False
    ),
    "Rename a parameter": Row(EDITS["parameter renamed"], False),
    "Move a parameter": Row(remedied("parameters reordered", {"rebate: int, price": "price: int, rebate"})),
    "Validate an argument more or less strictly": Row(
        Edit({"import Any": "import Annotated, Any", "price: int": "price: Annotated[int, msgspec.Meta(gt=99)]"}), False
    ),
    "Loosen a parameter to `Any` or a base class": Row(
        Edit({"Order, price": "Any, price"}, "shut down gracefully"), False
    ),
    "Annotate a parameter with a `TypedDict`": Row(
        Edit({"notes: dict": "notes: TypedDict('Notes', {'gift': bool})"}, "shut down gracefully"),
        False,
        draft={"rebate: int": "rebate: int, notes: dict", "return example(), 9, 2": "return example(), 9, 2, {}"},
    ),
    "Rename a method that timers call": Row(EDITS["timer renamed"]),
    "Add a parameter to a method that timers call": Row(EDITS["timer parameter required"]),
    "Add a field to a record": Row(
        Edit(
            {
                "#record": "id: Any = field(default_factory=uuid4)",
                "import UUID": "import UUID, uuid4",
                "import dataclass": "import dataclass, field",
            },
            "constant default",
            {"field(default_factory=uuid4)": "None"},
        )
    ),
    "Delete a class of a union, or a subclass": Row(
        Edit({GIFT: "#gone", "Gift": "Order"}, "put it back", {"#gone": GIFT}),
        draft={"#classes": GIFT, "return Order(": "return Gift("},
    ),
    "Rename a field": Row(EDITS["field renamed"]),
    "Remove a field": Row(EDITS["field removed"]),
    "Replace a field by another": Row(
        remedied("field replaced", {"cents=500, ": "", **EDITS["field replaced"].remedy})
    ),
    "Rename or move a class that annotations name": Row(Edit(EDITS["record moved"].changes | {"Order": "Purchase"})),
    "Rename an Enum that no annotation names": Row(UNTYPED_EDITS["enum renamed"], before="member", after="member"),
    "Append a member to an Enum": Row(EDITS["member appended"]),
    "Insert or move a member between `auto()` values": Row(EDITS["member inserted"]),
    "Rename a member of an Enum": Row(EDITS["member renamed"]),
    "Add an attribute": Row(EDITS["attribute added in init"]),
    "Rename an attribute": Row(EDITS["attribute renamed"]),
    "Remove an attribute": Row(EDITS["attribute removed"]),
    "Change an initial value": Row(EDITS["attribute default"]),
    "Move an initial value into `__init__`": Row(Edit({}), after="assigned"),
    "Annotate an attribute": Row(Edit({}), before="init"),
    "Widen a type: `int` to `float`, to `int \\| None` or to `Any`": Row(
        Edit({"cents: int": "cents: float", "count: int": "count: int | None", "paid: int": "paid: Any"})
    ),
    "Narrow a type: `int \\| None` to `int`": Row(
        Edit({"count: int | None": "count: int"}, drops="Order.count"), draft={"count: int": "count: int | None"}
    ),
    "Change a type: `float` to `Decimal`": Row(
        retyping("cents", "float", "Decimal"), draft={"cents: int": "cents: float"}
    ),
    "Widen an attribute to a base class": Row(EDITS["widened to base"]),
    "Change a list into a dict": Row(
        remedied(
            "attribute to dict",
            {
                "sizes: dict": "sizes: list[int]\n    by_place: dict",
                "sizes = {}": "sizes = []",
                "#machine": "def upgrade(self, version): self.by_place = dict(enumerate(self.sizes))",
                **VERSION_2,
            },
        )
    ),
    "Add an `EventStream`": Row(
        Edit({"command, query": "EventStream, command, query", "#machine": "sales = EventStream[int]()"})
    ),
    "Rename the state machine": Row(remedied("machine renamed", {"(StateMachine)": '(StateMachine, name="Shop")'})),
}


def test_every_row_is_run():
    assert sorted(TABLE) == sorted(ROWS)


@pytest.mark.slow
@pytest.mark.parametrize("name", ROWS)
def test_edit_has_the_outcome_in_its_row(name, caplog):
    edit, snapshots, before, after, draft = ROWS[name]
    draft = draft or {}
    write, outcome = TABLE[name]
    old, edited = program(draft, spelling=before), program(draft, edit.changes, spelling=after)
    cluster = Members(old.Shop, old.Shop)
    work(cluster, old)
    caplog.clear()

    if outcome.startswith("Refused"):
        with pytest.raises(CopycatError, match=edit.advice):
            cluster.restart(0, edited.Shop, snapshots=snapshots)
        cluster.restart(0, old.Shop)
    else:
        cluster.restart(0, edited.Shop, snapshots=snapshots)
        warnings = "".join(each.message for each in caplog.records if each.name == "copycat.resource.edits")
        assert outcome.startswith("Warns" if warnings else "Works")
        assert edit.drops in warnings

    steps = draft, edit.changes, edit.remedy or {}
    for code in re.findall("`(.+?)`", write.partition(". ")[0]):
        assert code.replace("\\", "") in source(*steps, KINDS["dataclass"])
    for number in range(2):
        cluster.restart(number, program(*steps, spelling=after).Shop, snapshots="graceful shutdown" in write)
    cluster.advance(3000)
    for shop in cluster.machines:
        assert shop.orders.pop() == shop.orders[0]
        assert type(shop).show.function(shop) == edit.shows
