"""The fast paths for pickled records write and read exactly what the general paths do."""

from dataclasses import dataclass
from functools import cached_property

import attrs
import msgspec
import pydantic
import pytest

from copycat.errors import SerializationError
from copycat.io.comparison import attributes_of
from copycat.io.exact import pickles
from copycat.io.exact.pickled_records import RecordLoader
from copycat.io.exact.reader import ExactReader, Strictness
from copycat.io.serializer import Serializer
from copycat.util.long_steps import StepTimer


class Shop:
    pass


@dataclass
class Line:
    article: str = "tea"
    cents: int = 5

    @cached_property
    def label(self):
        return self.article.upper()


@dataclass(slots=True, frozen=True)
class Slotted:
    article: str = "tea"
    cents: int = 5


class WithOtherSlot(Slotted):
    __slots__ = ("note",)


class WithSlotsAndDict(Slotted):
    pass


@dataclass
class Renamed(Line):
    __renamed__ = {"price": "cents"}  # noqa: RUF012


class WithProperty(Line):
    cents = property(lambda self: vars(self)["cents"] // 2, lambda self, cents: vars(self).update(cents=2 * cents))


@dataclass
class WithCachedHash(Line):
    def __post_init__(self):
        self._hash = hash(self.article)

    def __hash__(self):
        return self._hash


@dataclass
class LineError(Exception):
    article: str = "tea"


@attrs.define
class Converted:
    article: str = "tea"
    cents: int = attrs.field(default=5, converter=lambda cents: cents + 1)


class Struct(msgspec.Struct, rename="upper"):
    article: str = "tea"


class Model(pydantic.BaseModel, frozen=True):
    article: str = "tea"
    cents: int = 5


class PrivateModel(Model):
    _note: str = "private"


class OpenModel(Model, extra="allow"):
    pass


@dataclass(eq=False)
class Tier:
    name: str


GOLD = Tier("gold")
USUAL = [Line, Slotted, Converted, Model]
UNUSUAL = [
    WithOtherSlot, WithSlotsAndDict, Renamed, WithProperty, WithCachedHash, LineError, Struct, PrivateModel, OpenModel
]  # fmt: skip


def dump(value, **named):
    pickles._Pickler({"self": Shop(), **named}, [], output := pickles._Output()).dump_attribute(value)
    return output.getvalue()


def load(data, **named):
    exact = Serializer()._exact(())
    reader = ExactReader(exact._encoding, exact._classes, Strictness.STATE, is_exact=True)
    part = pickles._Part(module=__name__, attributes={}, classes={}, data=data)
    return pickles._Unpickler(part, {"self": Shop(), **named}, reader, StepTimer({}, lambda: 0.0)).load_attribute()


def describe(records):
    return [([*attributes_of(each).items()], getattr(each, "model_fields_set", None)) for each in records]


def variants(cls):
    """Return usual records, and records whose attributes are missing, added, replaced or in another order."""
    usual = [cls(), cls(article="milk")]
    if cls is Struct:
        return usual
    missing, reordered, replaced, added, cached = changed = [cls() for _ in range(5)]
    for each in (missing, reordered, replaced):
        object.__delattr__(each, "article")
    object.__setattr__(reordered, b"article".decode(), "rice")  # an equal key, but another object
    if cls not in (Slotted, Converted):
        object.__setattr__(replaced, "note", 1)
        object.__setattr__(added, "note", 2)
    getattr(cached, "label", None)
    return usual + changed


@pytest.mark.parametrize("cls", USUAL + UNUSUAL)
def test_fast_paths_agree_with_the_general_paths(cls, monkeypatch):
    records = variants(cls)
    data = dump(records)
    loaded = load(data)

    monkeypatch.setattr(pickles, "make_state_reader", lambda _kind: None)
    monkeypatch.setattr(RecordLoader, "fill", lambda *_: False)

    assert data == dump(records)
    assert describe(loaded) == describe(load(data))


@pytest.mark.parametrize("cls", USUAL)
def test_usual_records_take_the_fast_paths(cls, monkeypatch):
    reduced = []
    reduce = pickles._Pickler.reduce_record
    monkeypatch.setattr(pickles._Pickler, "reduce_record", lambda *each: reduced.append(each) or reduce(*each))
    monkeypatch.delattr(ExactReader, "complete_record")
    records = [cls(cents=cents) for cents in range(3)]

    assert load(dump(records)) == records
    assert len(reduced) == 1


def test_named_record_keeps_its_identity_after_another_record_of_its_class():
    helper = Line()

    assert load(dump([Line(), helper], helper=helper), helper=helper)[1] is helper


def test_constant_is_refused_after_another_record_of_its_class():
    with pytest.raises(SerializationError, match="the Tier in GOLD"):
        dump([Tier("silver"), GOLD])
