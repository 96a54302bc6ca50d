"""Arguments and results arrive as they would in a plain call."""

from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest

from copycat.errors import CopycatError
from copycat.raft.protocol.levels import Level
from copycat.resource import StateMachine, command
from tests.machines.members import Members


@dataclass
class Credit:
    amount: int


@dataclass
class Debit:
    amount: int


class Refund(Credit):
    pass


class Update(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None


class Removal(Update):
    pass


def echo(kind, result=None):
    class Echo(StateMachine):
        last: object = None

        @command
        def send(self, value: kind, tags: list[str] = None) -> result or kind:  # noqa: RUF013  # as people write it
            self.last = value, tags
            return value

    return Echo


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Credit | Debit, Debit(1)),
        (Credit | Debit | None, Credit(1)),
        (Credit | Refund, Refund(1)),
        (list[Credit | Debit], [Debit(1), Credit(1)]),
        (Update | Removal, Removal(name="a", email="b")),
    ],
)
def test_union_of_records_with_the_same_fields_keeps_their_classes(kind, value, caplog):
    cls = echo(kind)
    cluster = Members(cls, cls)

    assert cluster.call(cls.send(value, [])) == value
    assert (cluster.machines[1].last, caplog.messages) == ((value, []), [])
    cluster.check()


def test_result_names_no_class_below_the_level():
    cls = echo(Credit | Debit)
    with pytest.raises(CopycatError, match="does not say whether"):
        Members(cls, level=Level.PLAIN_MACHINES - 1).call(cls.send(Debit(1), []))


def test_subclass_arrives_beside_an_argument_that_is_converted(caplog):
    cls = echo(Credit, Credit | Refund)
    cluster = Members(cls, cls)
    for value, expected in ((Refund(1), Refund(1)), ({"amount": 2}, Credit(2))):
        assert cluster.call(cls.send(value, {"a"})) == expected
        assert (cluster.machines[1].last, caplog.messages) == ((expected, ["a"]), [])


@pytest.mark.parametrize("fields", [{}, {"name": "ann"}, {"email": None}])
def test_partial_update_keeps_which_fields_were_set(fields):
    cls = echo(Update)
    cluster = Members(cls, cls)
    cluster.call(cls.send(Update(**fields)))

    assert [each.last[0].model_dump(exclude_unset=True) for each in cluster.machines] == [fields] * 2


@pytest.mark.parametrize("level", [34, 35])
@pytest.mark.parametrize(
    "value", [datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Paris")), Debit(1)], ids=["zone", "union of records"]
)
@pytest.mark.parametrize("by_hook", [False, True])
def test_members_agree_on_a_generated_field_that_the_callers_class_lacks(value, level, by_hook):
    def fill(self):
        self.id = self.id or uuid4()

    fields = [("part", datetime | Credit | Debit)]
    old = make_dataclass("Entry", fields, module=__name__)
    added = "id", UUID | None, field(default=None) if by_hook else field(default_factory=uuid4)
    hooks = {"__post_init__": fill} if by_hook else {}
    new = make_dataclass("Entry", [*fields, added], namespace=hooks, module=__name__)
    cls = echo(new, object)
    cluster = Members(cls, cls, cls, level=level)
    cluster.call(echo(old, object).send(old(value), []))
    cluster.restart(2)

    first, *others = [each.last[0] for each in cluster.machines]
    assert (others, repr(first.part)) == ([first, first], repr(value))


class NestedUpdate(pydantic.BaseModel):
    title: str | None = None
    owner: Update | None = None


class Request(pydantic.BaseModel):
    id: int
    update: NestedUpdate


@dataclass
class Envelope:
    updates: list[Update]


class Updates(pydantic.RootModel[list[Update]]):
    pass


@pytest.mark.parametrize(
    ("inner_kind", "inner"),
    [
        (NestedUpdate, NestedUpdate(owner=Update(name="ann"))),
        (Request, Request(id=1, update=NestedUpdate(title=None, owner=Update()))),
        (list[Update], [Update(name="ann"), Update(email=None)]),
        (dict[str, Update], {"b": Update(name=None), "a": Update(email=None)}),
        (tuple[int, Update], (1, Update(name="ann"))),
        (Envelope, Envelope([Update(name="ann")])),
        (Updates, Updates([Update(name="ann")])),
    ],
)
def test_nested_partial_update_keeps_which_fields_were_set(inner_kind, inner, caplog):
    kind = pydantic.create_model("Outer", __module__=__name__, inner=(inner_kind | None, None))
    value = kind(inner=inner)
    cls, dump = echo(kind), pydantic.TypeAdapter(kind).dump_python
    cluster = Members(cls, cls)
    cluster.call(cls.send(value))

    for each in cluster.machines:
        assert dump(each.last[0], exclude_unset=True) == dump(value, exclude_unset=True)
    assert [message for message in caplog.messages if "result" not in message] == []
    cluster.check()


@pytest.mark.parametrize(
    ("kind", "value"), [(list[Update], [Update(name="ann")]), (Request, Request(id=1, update=NestedUpdate()))]
)
def test_partial_update_inside_another_argument_is_sent_whole_with_a_warning(kind, value, caplog):
    cls, dump = echo(kind), pydantic.TypeAdapter(kind).dump_python
    cluster = Members(cls)
    cluster.call(cls.send(value))

    assert dump(cluster.machines[0].last[0], exclude_unset=True) == dump(value)
    assert any("exclude_unset" in message and "result" not in message for message in caplog.messages)


@pytest.mark.parametrize("level", [Level.MODELS_IN_MACHINES, Level.PLAIN_MACHINES - 1])
def test_parameter_accepts_its_default_none_from_the_level_on(level):
    cls = echo(int)
    cluster = Members(cls, cls, level=level)
    with pytest.raises(CopycatError, match="tags is not as annotated"):
        cluster.call(cls.send(1))
    cluster.raise_level(Level.PLAIN_MACHINES)

    assert cluster.call(cls.send(2)) == 2


class Bare(StateMachine, name="Shop"):
    @command
    def make(self):
        return [Refund(1)]


class Annotated(StateMachine, name="Shop"):
    @command
    def make(self) -> list[Credit]:
        return [Refund(1)]


class Widened(StateMachine, name="Shop"):
    @command
    def make(self) -> list[Credit | Refund]:
        return [Refund(1)]


def test_members_agree_while_the_annotation_of_a_result_changes():
    cluster = Members(Bare, Annotated, Widened)

    assert cluster.call(Bare.make()) == [Refund(1)]
    cluster.check()
