"""Edits of a state machine's class, deployed member by member. `edit_grid.py` tries more edits on real directories."""

import enum
from dataclasses import dataclass, make_dataclass
from typing import Any, TypedDict

import pydantic
import pytest

from copycat.errors import ConfigurationError, SnapshotError
from copycat.io.serializer import Serializer
from copycat.raft.machine.failures import EditedClassError, MissingCommandError
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.levels import Level
from copycat.raft.server.checks.state_hasher import StateHasher
from copycat.resource import StateMachine, StatePart, command
from tests.machines.edits.edit_grid import EDITS, KINDS
from tests.machines.edits.hall import hall
from tests.machines.edits.support import assert_intact, program, work
from tests.machines.members import DivergedError, Members


@pytest.mark.long
@pytest.mark.nightly_after(5)
@pytest.mark.slow
@pytest.mark.parametrize("spelling", ["typed", "member"])
@pytest.mark.parametrize("snapshots", [False, True])
@pytest.mark.parametrize(
    ("name", "kind"),
    [
        *(("field renamed", kind) for kind in KINDS),
        *((name, "dataclass") for name in ("attribute renamed", "timer renamed", "member inserted", "member renamed")),
    ],
)
def test_harmful_edit_stops_the_first_member_and_its_remedy_rolls_out_and_back(name, kind, snapshots, spelling):
    edit = EDITS[name]
    old, harmful, new = (program(*[edit.changes, edit.remedy][:n], kind=kind, spelling=spelling) for n in range(3))
    cluster = Members(old.Shop, old.Shop, old.Shop)
    work(cluster, old)
    with pytest.raises(EditedClassError, match=edit.advice):
        cluster.restart(0, harmful.Shop, snapshots=snapshots or name == "timer renamed")
    cluster.restart(0, old.Shop)

    for release in (new, old):
        for number in range(3):
            cluster.restart(number, release.Shop, snapshots=snapshots)
            cluster.members[2].chunks = cluster.members[0].chunks  # as if the leader had sent its snapshot
            cluster.restart(2)
            work(cluster, old)
            work(cluster, new)

    assert_intact(cluster, 26)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["field added", "field removed", "attribute added in init", "attribute removed"])
@pytest.mark.parametrize("spelling", ["typed", "body", "bare"])
def test_addition_or_removal_causes_no_alarm(name, spelling):
    old, new = program(spelling=spelling), program(EDITS[name].changes, EDITS[name].remedy or {}, spelling=spelling)
    cluster = Members(old.Shop, old.Shop, old.Shop)
    for number in range(3):
        cluster.restart(number, new.Shop, snapshots=True)
        work(cluster, old)
        cluster.members[0].snapshot()
        cluster.members[2].chunks = cluster.members[0].chunks
        cluster.restart(2)

    assert_intact(cluster, 6)


@pytest.mark.slow
@pytest.mark.parametrize("snapshots", [False, True])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("typed", "assigned"),
        ("assigned", "typed"),
        ("body", "init"),
        ("init", "body"),
        ("bare", "typed"),
        ("body", "typed"),
    ],
)
def test_other_spelling_causes_no_alarm(before, after, snapshots):
    old, new = program(spelling=before), program(spelling=after)
    cluster = Members(old.Shop, old.Shop, old.Shop)
    for number in range(3):
        cluster.restart(number, new.Shop, snapshots=snapshots and number != 1)
        work(cluster, old)
        work(cluster, new)
        cluster.members[0].snapshot()
        cluster.members[2].chunks = cluster.members[0].chunks
        cluster.restart(2)
        assert {type(each).__name__ for each in cluster.machines[2].orders} == {"Order"}

    assert_intact(cluster, 12)


@pytest.mark.parametrize("name", ["parameter starred", "parameter to options"])
def test_starred_parameter_halts_a_replay_without_a_schema(name):
    old = program()
    cluster = Members(old.Shop, level=Level.COMPACT_EXPIRIES)
    work(cluster, old)

    with pytest.raises(MissingCommandError, match="another id"):
        cluster.restart(0, program(EDITS[name].changes).Shop)


@pytest.mark.parametrize("hint", ["Size", "list[Size]", "Order | Any", "tuple[Order, Any]", "Empty", "Tree"])
def test_unchanged_timer_parameter_causes_no_refusal(hint):
    classes = """
Size = enum.Enum("Size", {"SMALL": (1, 2)})
Tree = pydantic.RootModel[list[int]]
DECORATOR
class Empty: ...
"""
    change = {"#classes": classes, "off: int": f"off: int, more: {hint} = None"}
    old, new = program(change), program(change, EDITS["field added"].changes)
    cluster = Members(old.Shop)
    cluster.call(old.Shop.later())

    cluster.restart(0, new.Shop, snapshots=True)

    assert_intact(cluster, 1)


def test_any_in_a_union_causes_no_refusal():
    union = {"#machine": "extra: dict[str, Order] | list[dict[str, Status]] | Any = None"}
    Members(program(union).Shop).restart(0, program(union, EDITS["field added"].changes).Shop)


@pytest.mark.slow
def test_annotated_declaration_is_not_state(caplog):
    renames = {"paid": "income", "#machine": '__renamed__: dict[str, str] = {"paid": "income"}'}
    cluster = Members(program().Shop, program(renames).Shop)
    work(cluster, program())

    assert "__renamed__" not in (*vars(cluster.machines[1]), *caplog.text.split())


@pytest.mark.parametrize(
    ("before", "change", "advice"),
    [
        ({"def show": "def snapshot"}, {"paid": "income"}, "lost the attribute"),
        ({"def finish": "@command(id='end')\n    def finish"}, {"finish": "end"}, "a timer calls 'finish'"),
        ({"off: int": "off: int, tip=0"}, {"tip=0": "tip"}, "give new ones a default"),
        ({}, {"off: int": "off: int, *, tip"}, "give new ones a default"),
        ({}, {"off: int": "off: Status"}, "plain values instead of objects"),
        ({"#classes": "class Tax(enum.Enum):\n    LOW = 0.07", "[int]": "[Tax]"}, {"LOW": "HIGH"}, "LOW = 0.07"),
        ({"due: int, off: int": "*rest: int"}, {"*rest": "tip=0, *rest"}, "keep the order"),
        ({"price: int": "price: Decimal"}, {": Decimal": ""}, "annotation"),
        ({"#classes": "from pathlib import Path", "[int]": "[Path]"}, {"[Path]": ""}, "annotation"),
    ],
)
def test_harmful_edit_of_a_first_draft_is_refused(before, change, advice):
    old = program(before)
    cluster = Members(old.Shop)
    cluster.call(old.Shop.later())
    cluster.restart(0, program(before, EDITS["field added"].changes).Shop, snapshots=True)
    if "price: int" in before:  # a looser parameter is refused only for a call that is replayed
        cluster.call(old.Shop.buy(old.example(), old.Decimal(9), 2))

    with pytest.raises(EditedClassError, match=advice):
        cluster.restart(0, program(before, change).Shop)


@pytest.mark.slow
def test_new_attribute_that_an_old_command_changes_is_found_on_the_first_member():
    old = program()
    new = program(EDITS["attribute added in init"].changes, {"self.finish()": "self.tags.append('a'); self.finish()"})

    with pytest.raises(DivergedError):
        work(Members(old.Shop, old.Shop, new.Shop), old)


def test_state_check_in_progress_ignores_a_new_schema():
    new = program(EDITS["attribute added in init"].changes)
    cluster = Members(*[program().Shop] * 2)
    record_types, cluster.record_types = cluster.record_types, lambda: None
    cluster.restart(0, new.Shop)
    cluster.restart(1, new.Shop)
    hashers = [StateHasher(each.executor) for each in cluster.members]
    for hasher in hashers:
        for piece in hasher.pieces():
            hasher.add(piece)
        record_types()

    assert hashers[0].hashes() == hashers[1].hashes()


def test_timer_that_cannot_be_read_stops_the_start_and_not_the_cluster():
    old = program()
    cluster = Members(old.Shop)
    cluster.call(old.Shop.later())

    with pytest.raises(EditedClassError, match=r"a timer cannot call 'deliver'.*give that field a default"):
        cluster.restart(0, program(EDITS["field required"].changes).Shop, snapshots=True)


def test_type_without_resources_can_change_freely():
    cluster = Members(*[program().Shop] * 2)
    cluster.submit([0, 0, 2, "shop", 0])
    cluster.restart(1, program(EDITS["member inserted"].changes).Shop, snapshots=True)

    assert cluster.submit([0, 0, 1, "shop", "Shop", 1, 1])


@pytest.mark.slow
@pytest.mark.parametrize("snapshots", [False, True])
def test_data_without_a_schema_opens_with_a_warning(snapshots, caplog):
    old = program()
    cluster = Members(old.Shop, level=Level.COMPACT_EXPIRIES)
    work(cluster, old)
    cluster.restart(0, program(EDITS["field renamed"].changes).Shop, snapshots=snapshots)

    assert "Order has no field 'cents'" in caplog.text


@pytest.mark.parametrize("name", ["field renamed", "member inserted", "timer renamed"])
def test_first_schema_protects_an_earlier_snapshot(name):
    old = program()
    cluster = Members(old.Shop, level=Level.COMPACT_EXPIRIES)
    work(cluster, old)
    cluster.members[0].snapshot()
    cluster.raise_level(Level.PLAIN_MACHINES)
    cluster.record_types()

    with pytest.raises(EditedClassError, match=EDITS[name].advice):
        cluster.restart(0, program(EDITS[name].changes).Shop)


@pytest.mark.slow
def test_schema_may_be_larger_than_a_capability():
    names = [f"MEMBER_{number}" for number in range(5000)]
    cluster = Members(hall(enum.Enum("Code", names)))

    with pytest.raises(EditedClassError, match="MEMBER_4999 = 5000"):
        cluster.restart(0, hall(enum.Enum("Code", [*names[:-1], "NEW", names[-1]])), snapshots=True)


@pytest.mark.slow
def test_union_must_not_gain_a_class_that_takes_the_stored_objects():
    refund = {"#classes": "DECORATOR\nclass Refund(Order):\n    pass"}
    old = program()
    cluster = Members(old.Shop)
    work(cluster, old)

    with pytest.raises(EditedClassError, match="put Order first"):
        cluster.restart(0, program(refund, {"[Order]": "[Refund | Order]"}).Shop, snapshots=True)
    cluster.restart(0, program(refund, {"[Order]": "[Order | Refund]"}).Shop)
    assert_intact(cluster, 2)


def test_field_of_a_subclass_is_protected():
    gift = {"#classes": "DECORATOR\nclass Gift(Order):\n    note: str = ''"}
    cluster = Members(program(gift).Shop)

    with pytest.raises(EditedClassError, match="Gift has lost the field 'note'"):
        cluster.restart(0, program(gift, {"note": "text"}).Shop)


@pytest.mark.slow
@pytest.mark.parametrize("is_registered", [False, True])
@pytest.mark.parametrize("kind", [*KINDS][:4])
@pytest.mark.parametrize("place", ["alone", "list", "dict", "typed dict", "record", "model"])
def test_renamed_field_keeps_the_bytes_of_any_value(place, kind, is_registered):
    encodings = set()
    for release in (program(kind=kind), program(EDITS["field renamed, declared"].changes, kind=kind)):
        cls, order = release.Order, release.example()
        box = make_dataclass("Box", [("order", cls | None)])
        model = pydantic.create_model("Box", order=(cls, ...), __config__={"arbitrary_types_allowed": True})
        hint, value = {
            "alone": (cls, order),
            "list": (list[cls], [order] * 20),
            "dict": (dict[str, tuple[Any, cls]], {"cents": ({"cents": 1}, order)}),
            "typed dict": (TypedDict("Box", {"order": cls}), {"order": order}),
            "record": (box, box(order)),
            "model": (model, model(order=order)),
        }[place]
        serializer = Serializer().register(cls, id=1) if is_registered else Serializer()
        encodings.add(data := serializer.value_encoder(hint)(value))
        assert serializer.decode_value(data, hint) == value

    assert len(encodings) == 1


@pytest.mark.parametrize("renamed", [{"amount": "cents"}, {"amount": None}, {"a": "amount", "b": "amount"}])
def test_mistaken_declaration_is_refused(renamed):
    @dataclass
    class Order:
        __renamed__ = renamed
        amount: int = 0

    with pytest.raises(ConfigurationError, match="__renamed__ maps"):
        Members(hall(Order))


@pytest.mark.slow
def test_new_part_that_needs_arguments_is_reported_before_the_upgrade(caplog):
    class Ring(StatePart):
        def __init__(self, size):
            self.size = size

        def snapshot(self):
            return []

    class Log(StateMachine, version=2, upgrades=1):
        ring: Ring

        def upgrade(self, version):
            self.ring = Ring(5)

        @command
        def touch(self) -> None:
            pass

    cluster = Members(Log)
    assert "give each parameter of its __init__ a default" in caplog.text
    cluster.append(ItemKind.LEVEL, pack_types([("Log", 2)]))
    with pytest.raises(SnapshotError, match="a default"):
        cluster.restart(0, snapshots=True)
    Ring.__init__.__defaults__ = (5,)
    cluster.restart(0, Log)
