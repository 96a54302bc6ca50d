"""Tests that bulk encoding of large containers gives the same bytes as encoding each element separately."""

import dataclasses
from dataclasses import dataclass, field
from datetime import date
from enum import Enum
from typing import Any

import msgspec
import pytest

from copycat.errors import SerializationError
from copycat.io import values
from copycat.io.serializer import Serializer


class Kind(Enum):
    A = "a"


@dataclass
class Job:
    id: int
    tenant: str
    cost: float = 0.5
    tags: list[str] = field(default_factory=list)
    parent: Any = None


@dataclass(slots=True)
class Slotted:
    id: int
    _hidden: bytes = b"x"


class Point(msgspec.Struct, rename="upper"):
    x: int
    y: Any = None


class Sparse(msgspec.Struct, omit_defaults=True):
    x: int = 1


class Tagged(msgspec.Struct, tag="t"):
    x: int = 1


def with_more(job: Job) -> Job:
    job.more = 1  # type: ignore[attr-defined]  # no field
    return job


MANY = 20
MEMBERS: dict[str, list[Any]] = {
    "flat": [Job(number, "acme") for number in range(MANY)],
    "nested": [Job(number, "acme", tags=["a"] * number, parent=[Job(1, "b")] * 3) for number in range(MANY)],
    "nested many": [Job(1, "a", parent=[Job(number, "b") for number in range(MANY)]) for _ in range(MANY)],
    "not a number": [Job(1, "a", cost=float("nan"))] * MANY,
    "a large number": [Job(1 << 70, "a")] * MANY,
    "a tuple": [Job(1, "a", parent=(1, 2))] * MANY,
    "a date": [Job(1, "a", parent=date(2024, 1, 1))] * MANY,
    "a dict": [Job(1, "a", parent={"b": Slotted(1)})] * MANY,
    "several kinds": [Job(1, "a"), Slotted(1)] * MANY,
    "None among them": [Job(1, "a"), None] * MANY,
    "slots": [Slotted(number) for number in range(MANY)],
    "Structs": [Point(number, Point(1)) for number in range(MANY)],
    "without defaults": [Sparse(number) for number in range(MANY)],
    "tags": [Tagged(number) for number in range(MANY)],
    "attributes that are no fields": [with_more(Job(1, "a")) for _ in range(MANY)],
    "lists": [[number, [number]] for number in range(MANY)],
}


@pytest.mark.parametrize("name", MEMBERS)
def test_bulk_encoding_matches_element_by_element_encoding(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    members = MEMBERS[name]
    shapes = [members, dict(enumerate(members)), tuple(members), {"all": members}]
    together = [Serializer().encode_value(shape) for shape in shapes]
    monkeypatch.setattr(values, "BULK_ITEMS_MIN", 1 << 60)

    assert [Serializer().encode_value(shape) for shape in shapes] == together


def test_bulk_encoding_rejects_unsupported_and_too_deeply_nested_values() -> None:
    for wrong in (Kind.A, object(), Job(1, "a", parent=Kind.A)):
        with pytest.raises(SerializationError):
            Serializer().encode_value([wrong] * MANY)
    deep: Any = 1
    for _ in range(70):
        deep = [deep]
    with pytest.raises(SerializationError, match="deeper than 64"):
        Serializer().encode_value([deep] * MANY)


def test_bulk_encoding_preserves_registered_classes() -> None:
    serializer = Serializer().register(Slotted, id=2000)

    assert serializer.decode_value(serializer.encode_value([Slotted(1)] * MANY)) == [Slotted(1)] * MANY


def test_comparable_bulk_encoding_ignores_fields_left_at_their_defaults() -> None:
    encode = Serializer().encode_comparable
    more = dataclasses.make_dataclass(
        "Job", [("owner", str, ""), ("seen", set, field(default_factory=set))], bases=(Job,)
    )
    jobs, later = ([kind(number, "acme") for number in range(MANY)] for kind in (Job, more))

    assert encode(jobs) == encode(later)
    assert encode(dict(enumerate(jobs))) == encode(dict(enumerate(later)))
    later[3].owner = "ann"
    assert encode(jobs) != encode(later)
    jobs[0].cost, jobs[1].cost = 1.5, 0.5
    assert encode(jobs) != encode([Job(number, "acme") for number in range(MANY)])
