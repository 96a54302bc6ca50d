"""A class that asks which fields of a pydantic model were set gets the answer that a plain call would get."""

import functools
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from types import ModuleType
from uuid import UUID, uuid4

import pydantic
import pytest

from copycat.io.exact.partial_updates import reads_fields_set
from copycat.raft.protocol.operations import TypedOperations
from copycat.resource import StateMachine, command, query
from tests.machines.members import Members


class Settings(pydantic.BaseModel):
    theme: str = "light"
    is_active: bool = True
    tags: list[str] = []


class UserUpdate(pydantic.BaseModel):
    id: int
    name: str | None = None
    settings: Settings = Settings()


class Profile(pydantic.BaseModel):
    name: str = ""
    settings: Settings = pydantic.Field(default_factory=Settings)
    friends: set[int] = pydantic.Field(default_factory=set)


class Discount(pydantic.BaseModel):
    code: str
    rate: float = 0
    fee: Decimal = pydantic.Field("1.5", validate_default=True)


class Meeting(pydantic.BaseModel):
    start: pydantic.AwareDatetime
    seats: int = 4


class NotNullable(pydantic.BaseModel):
    name: str = None
    is_active: bool = True


class Reading(pydantic.BaseModel):
    value: float
    unit: str = "kg"


@dataclass
class Envelope:
    updates: list[UserUpdate]


def dump(value):
    return pydantic.TypeAdapter(object).dump_python(value, exclude_unset=True)


def recorder(kind):
    class Recorder(StateMachine):
        last: object = None

        @command
        def send(self, value: kind, tags: list[str]) -> None:
            self.last = value

        @query
        def given(self) -> str:
            return repr(dump(self.last))

    return Recorder


CASES = [
    (Settings, Settings(theme="dark")),
    (Settings, Settings(is_active=True)),
    (Settings, Settings()),
    (UserUpdate, UserUpdate(id=1, settings=Settings(tags=[]))),
    (UserUpdate | None, UserUpdate(id=1, name=None)),
    (list[UserUpdate], [UserUpdate(id=1, name="ann"), UserUpdate(id=2)]),
    (dict[str, Settings], {"a": Settings(theme="light")}),
    (Envelope, Envelope([UserUpdate(id=1)])),
    (Profile, Profile(name="ann")),
    (Discount, Discount(code="spring")),
    (Meeting, Meeting(start=datetime(2027, 1, 1, tzinfo=UTC))),
    (NotNullable, NotNullable(name="ann")),
    (NotNullable, NotNullable(is_active=True)),
    (NotNullable, NotNullable()),
    (Reading, Reading(value=float("nan"))),
]


@pytest.mark.parametrize("tags", [["a"], {"a"}], ids=["as annotated", "beside a conversion"])
@pytest.mark.parametrize(("kind", "value"), CASES)
def test_members_know_which_fields_were_set_also_after_a_restart(kind, value, tags, caplog):
    cls = recorder(kind)
    cluster = Members(cls, cls, cls)
    cluster.call(cls.send(value, tags))
    cluster.restart(1)
    cluster.restart(2, snapshots=True)

    for each in cluster.machines:
        assert repr(dump(each.last)) == repr(dump(value))
        assert repr(each.last) == repr(value)
    assert caplog.messages == []
    cluster.check()


def test_update_changes_only_the_fields_that_the_caller_has_set():
    class Accounts(StateMachine):
        settings: Settings = Settings(theme="dark", is_active=False)

        @command
        def update(self, changes: Settings) -> None:
            self.settings = self.settings.model_copy(update=changes.model_dump(exclude_unset=True))

    cluster = Members(Accounts)
    cluster.call(Accounts.update(Settings(tags=["a"])))
    assert cluster.machines[0].settings == Settings(theme="dark", is_active=False, tags=["a"])


def test_subclass_may_ask_about_what_an_inherited_method_has_stored():
    class Store(StateMachine):
        last: Settings | None = None

        @command
        def put(self, settings: Settings) -> None:
            self.last = settings

    class Reporting(Store):
        @query
        def given(self) -> list[str]:
            return sorted(self.last.model_fields_set)

    cluster = Members(Reporting)
    cluster.call(Reporting.put(Settings(theme="dark")))
    assert cluster.machines[0].given() == ["theme"]


def test_method_that_never_asks_keeps_the_cheaper_encoding():
    class Users(StateMachine):
        @command
        def add(self, user: UserUpdate) -> None:
            user.model_dump()

        @command
        def update(self, user: UserUpdate) -> None:
            user.model_dump(exclude_unset=True)

    cluster = Members(Users)
    cluster.call(Users.add(UserUpdate(id=1)))
    assert b"copycat.exact" not in cluster.blocks[-1].body


def test_default_that_the_caller_has_changed_in_place_arrives():
    class Item(pydantic.BaseModel):
        id: int
        tags: list[str] = []

        def __eq__(self, other):
            return self.id == other.id

    item = Item(id=1)
    item.tags.append("a")
    cls = recorder(Item)
    cluster = Members(cls)
    cluster.call(cls.send(item, []))
    assert cluster.machines[0].last.tags == ["a"]


def test_value_from_the_callers_factory_arrives():
    user = ["ann"]

    class Note(pydantic.BaseModel):
        author: str = pydantic.Field(default_factory=lambda: user[0])
        is_public: bool = False

    cls = recorder(Note)
    cluster = Members(cls)
    data = TypedOperations(cluster.serializer, "notes").encode(cls.send(Note(), []))
    user[0] = "the leader"
    cluster.submit([cluster.target, 0, cls.send.operation_id, data])
    assert dump(cluster.machines[0].last) == {"author": "ann"}


def test_leader_converts_the_update_of_a_caller_with_an_earlier_class():
    old = pydantic.create_model("Item", __module__=__name__, price=(int, ...), count=(int, 0))
    id_field = UUID, pydantic.Field(default_factory=uuid4)
    new = pydantic.create_model("Item", __module__=__name__, price=(Decimal, ...), count=(int, 0), id=id_field)
    cls = recorder(new)
    cluster = Members(cls, cls)
    cluster.call(recorder(old).send(old(price=3), []))

    assert repr(dump(cluster.machines[1].last)) == repr({"price": Decimal(3)})
    assert cluster.machines[0].last.id == cluster.machines[1].last.id


crud = ModuleType("crud")
crud.dump = dump
cached_dump = functools.cache(dump)


class Patch(pydantic.BaseModel):
    @property
    def names(self):
        return self.model_fields_set


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (lambda model: dump(model), True),
        (lambda model: crud.dump(model), True),
        (lambda models: [cached_dump(each) for each in models], True),
        (lambda model: model.model_dump(**{"exclude_unset": True}), True),  # noqa: PIE804
        (Patch, True),
        (lambda patch: patch.names, True),
        (Settings, False),
        (lambda: pydantic.TypeAdapter(Settings).dump_python(Settings()), False),
    ],
)
def test_search_follows_names_through_the_program_but_not_through_pydantic(code, expected):
    assert reads_fields_set(code, recorder(int), [Patch]) is expected
