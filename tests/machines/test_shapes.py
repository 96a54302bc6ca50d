"""The shortcuts for ordinary shapes of values skip work, but deliver and refuse what the general paths do."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from typing import Any, NamedTuple

import attrs
import msgspec
import pydantic
import pytest

from copycat.errors import DecodeError, SerializationError
from copycat.io.comparison import first_difference
from copycat.io.exact.reader import ExactReader
from copycat.io.serializer import decode_value, encode_value
from copycat.io.values import BULK_ITEMS_MIN
from copycat.resource import StateMachine, command
from tests.machines.members import Members

COUNT = BULK_ITEMS_MIN + 1
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
RESULTS: list[Any] = []


@dataclass
class Animal:
    name: str
    weight: float


@dataclass
class Dog(Animal):
    pass


@dataclass
class Doubled:
    name: str
    weight: float

    def __post_init__(self) -> None:
        self.weight *= 2


class Packed(msgspec.Struct, rename={"weight": "kg"}):
    name: str
    weight: float


class Row(NamedTuple):
    name: str
    weight: float


@attrs.define
class Item:
    name: str | None
    weight: float | None


class Model(pydantic.BaseModel):
    name: str
    weight: float = 0.0


class Counted(pydantic.BaseModel):
    count: int

    def model_post_init(self, context: Any) -> None:
        pass


class Zoo(StateMachine):
    @command
    def unannotated(self):  # type: ignore[no-untyped-def]
        return RESULTS.pop()

    @command
    def echo(self, rows: list[Row]) -> list[Row]:
        return rows

    @command
    def count_dogs(self, animals: list[Animal]) -> int:
        return sum(isinstance(each, Dog) for each in animals)


def send_unannotated(result: Any) -> Any:
    RESULTS.append(result)
    return Members(Zoo).call(Zoo.unannotated())


@pytest.mark.parametrize("cls", [Animal, Doubled, Packed, Row, Item, Model])
def test_long_list_of_flat_records_is_not_read_one_by_one(cls: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    records = [cls(name=str(each), weight=each / 2) for each in range(COUNT)]
    read_fields = ExactReader._read_fields
    names = set()

    def record_name(reader: ExactReader, kind: Any, form: Any, shape: Any) -> Any:
        names.add(form["name"])
        return read_fields(reader, kind, form, shape)

    monkeypatch.setattr(ExactReader, "_read_fields", record_name)

    assert first_difference(records, send_unannotated(records)) is None
    assert names == {"0"}


@pytest.mark.parametrize(
    ("usual", "last"),
    [
        (Animal("a", 1.0), Dog("a", 1.0)),
        (Animal("a", 1.0), Row("a", 1.0)),
        (Row("a", 1.0), {"name": "a", "weight": 1.0}),
        (Model(name="a", weight=1.0), Model(name="a")),
    ],
)
def test_last_record_of_a_long_list_may_differ_from_the_others(usual: Any, last: Any) -> None:
    copy = send_unannotated([*[usual] * COUNT, last])

    assert copy[:-1] == [usual] * COUNT
    assert first_difference(last, copy[-1]) is None


def test_last_record_of_a_long_list_is_converted_or_refused() -> None:
    members = Members(Zoo)
    rows = [Row("a", 1.0)] * COUNT

    assert type(members.call(Zoo.echo([*rows, Row("a", 1)]))[-1].weight) is float
    with pytest.raises(SerializationError, match="rows"):
        members.call(Zoo.echo([*rows, Row("a", "heavy")]))  # type: ignore[arg-type]


def test_unannotated_result_keeps_the_name_of_its_offset() -> None:
    result = [{"at": NOON.astimezone(timezone(timedelta(hours=1), "CET"))}]

    assert send_unannotated(result)[0]["at"].tzname() == "CET"


def test_only_an_argument_that_holds_a_subclass_is_compared_exactly(monkeypatch: pytest.MonkeyPatch) -> None:
    members = Members(Zoo)
    animals = [Animal("a", 1.0) for _ in range(COUNT)]

    assert members.call(Zoo.count_dogs([*animals, Dog("a", 1.0)])) == 1
    monkeypatch.setattr("copycat.io.exact.codec.differences", pytest.fail)
    assert members.call(Zoo.count_dogs(animals)) == 0


def test_model_of_scalars_is_compared_by_field_only_if_it_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    assert encode_value(Counted.model_construct(count=1)) == encode_value({"count": 1})
    assert encode_value(Counted.model_construct(count=True)) == encode_value({"count": 1})
    with pytest.raises(SerializationError, match="would come back as a int"):
        encode_value(Counted.model_construct(count="1"))
    monkeypatch.setattr("copycat.io.models.ModelEncoding._find_changes", pytest.fail)
    assert encode_value(Counted(count=1)) == encode_value({"count": 1})


def test_optional_fields_of_attrs_are_converted_or_refused() -> None:
    assert repr(decode_value(encode_value({"name": None, "weight": 1}), Item | None)) == repr(Item(None, 1.0))
    with pytest.raises(DecodeError, match=r"got `bool` - at `\$.weight`"):
        decode_value(encode_value({"name": "a", "weight": True}), Item | None)
