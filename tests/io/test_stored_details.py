"""Tests that stored values keep their time zones and unset fields from the level of release 1.0 on."""

from collections import deque
from dataclasses import dataclass
from datetime import datetime, time
from types import SimpleNamespace
from typing import Any, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, ConfigDict, Field, Json, RootModel, create_model

from copycat.adapters.json_form import to_readable_json, value_from_json, value_to_json
from copycat.collections import DistributedMap
from copycat.errors import DecodeError, SerializationError
from copycat.group import DistributedGroup
from copycat.io.serializer import DETAILS_LEVEL, Serializer
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.protocol.levels import Level
from copycat.testing import Replicas, connect
from tests.io.value_campaign import RESOURCES, send_through_resource

ROME = ZoneInfo("Europe/Rome")
MORNING = datetime(2027, 3, 27, 9, tzinfo=ROME)


class Patch(BaseModel, frozen=True, extra="forbid"):
    name: str | None = None
    email: str | None = None


PATCH = Patch(name="Ann")


def encode(kind, value, serializer=None, level=Level.RELEASE_1_0):
    return (serializer or Serializer()).stored_encoder(kind, "", SimpleNamespace(_level=level))(value)


def round_trip(kind, value, serializer=None):
    serializer = serializer or Serializer()
    return serializer.decode_value(encode(kind, value, serializer), kind)


def holding(kind, value):
    return create_model("Holder", x=(kind, ...), y=(int, 0))(x=value)


@pytest.mark.parametrize("kind", RESOURCES)
async def test_each_resource_keeps_zones_and_unset_fields(kind, caplog):
    async with await connect(Replicas(kind)) as cc:
        moment, patch = await send_through_resource(cc, kind, tuple[datetime, Patch], (MORNING, PATCH))

    assert (repr(moment), patch.model_fields_set, caplog.messages) == (repr(MORNING), {"name"}, [])


async def test_group_keeps_the_zone_of_a_member(caplog):
    async with await connect(Replicas(DistributedGroup)) as cc:
        group = await cc.create("workers", DistributedGroup[datetime])
        async with group.join("ann", MORNING) as team:
            assert (team["ann"].tzinfo, caplog.messages) == (ROME, [])


@pytest.mark.parametrize(
    "moment",
    [
        datetime(2027, 10, 31, 2, 30, tzinfo=ROME),
        datetime(2027, 10, 31, 2, 30, tzinfo=ROME, fold=1),
        datetime(2027, 3, 28, 2, 30, tzinfo=ROME),  # the clocks skip this time
        datetime.min.replace(tzinfo=ROME),
        datetime(2027, 1, 1, tzinfo=ZoneInfo("UTC")),
        time(9, tzinfo=ROME),
    ],
    ids=repr,
)
def test_zone_comes_back_in_any_container(moment):
    for value in (moment, {moment: [moment]}, {moment}, deque([moment]), holding(Any, moment)):
        assert repr(round_trip(type(value), value)) == repr(value)


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("09:00:00+01:00[Mars/Olympus]", "09:00:00+01:00"),
        ("09:00:00+01:00[Europe]", "09:00:00+01:00"),
        ("09:00:00+01:00[/no/key]", "09:00:00+01:00"),
        ("09:00:00+02:00[Europe/Rome]", "08:00:00+01:00"),  # the rules of the zone have changed
    ],
)
def test_stored_offset_decides_the_moment_and_exports_need_no_zone(text, wanted):
    exported = {"$datetime": f"2027-01-01T{text}"}
    data = value_from_json(exported)

    assert Serializer().decode_value(data).isoformat() == f"2027-01-01T{wanted}"
    assert value_to_json(data) == exported
    assert to_readable_json(value_to_json, data) == f"2027-01-01 {text}"


def test_zone_that_readers_could_not_look_up_is_refused():
    class Unlisted(ZoneInfo):
        key = "Mars/Olympus"

    with pytest.raises(SerializationError, match="would lose its time zone"):
        encode(datetime, MORNING.replace(tzinfo=Unlisted("Europe/Rome")))


@dataclass
class Meeting:
    start: datetime
    patch: Patch | None = None
    loads: int = 0

    def __post_init__(self):
        self.loads += 1


@pytest.mark.parametrize("is_registered", [False, True])
def test_details_survive_where_a_hook_is_undone(is_registered):
    serializer = Serializer().register(Meeting, id=2000) if is_registered else Serializer()

    found = round_trip(Meeting, Meeting(MORNING, PATCH), serializer)

    assert (found.start.tzinfo, found.patch.model_fields_set, found.loads) == (ROME, {"name"}, 1)


def test_hook_still_restores_a_zone_that_was_not_stored():
    @dataclass
    class Local:
        start: datetime

        def __post_init__(self):
            self.start = self.start.astimezone(ROME)

    assert Serializer().decode_value(encode(Local, Local(MORNING), level=34), Local).start.tzinfo is ROME


class Row(msgspec.Struct, array_like=True, tag=True):
    patch: Patch


class Envelope(TypedDict):
    patch: Patch


class Loose(BaseModel):
    patch: Patch = Field(alias="Patch")
    text: str = None  # an invalid default, so that the model is stored in another form
    is_active: bool = True


@pytest.mark.parametrize(
    ("kind", "value", "find"),
    [
        (Patch | None, PATCH, lambda found: found),
        (dict[int, list[Patch]], {1: [Patch(), PATCH]}, lambda found: found[1][1]),
        (Row, Row(PATCH), lambda found: found.patch),
        (Envelope, {"patch": PATCH}, lambda found: found["patch"]),
        (None, RootModel[list[Patch]]([PATCH]), lambda found: found.root[0]),
        (None, holding(tuple[int, Patch], (1, PATCH)), lambda found: found.x[1]),
        (None, holding(set[Patch], {PATCH, Patch(email="a")}), lambda found: next(x for x in found.x if x.name)),
        (None, holding(tuple[Json[int], Patch], ("1", PATCH)), lambda found: found.x[1]),
        (None, Loose(Patch=PATCH, is_active=True), lambda found: found.patch),
    ],
)
@pytest.mark.parametrize("is_registered", [False, True])
def test_unset_fields_come_back_wherever_the_model_is(kind, value, find, is_registered):
    serializer = Serializer().register(Patch, id=2000) if is_registered else Serializer()

    found = round_trip(kind or type(value), value, serializer)

    assert (found, find(found).model_fields_set) == (value, {"name"})
    assert getattr(found, "model_fields_set", None) == getattr(value, "model_fields_set", None)


def test_readers_of_other_types_do_not_see_the_list_of_unset_fields():
    data = encode(list[Patch], [PATCH])
    fields = {"name": "Ann", "email": None}
    tolerant = create_model("Tolerant", __config__=ConfigDict(extra="allow"))

    assert value_to_json(data) == [fields | {"copycat.unset": ["email"]}]
    for kind in (Any, list, list[dict[str, str | None]]):
        assert Serializer().decode_value(memoryview(data), kind) == [fields]
    assert Serializer().decode_value(data, list[tolerant])[0].model_dump() == fields


async def test_older_update_keeps_unknown_fields_unset_and_sets_its_own():
    older = create_model("Older", name=(str, ""), at=(datetime | None, None))
    newer = create_model("Newer", __base__=older, email=(str, ""), age=(int, 0))
    async with await connect(Replicas(DistributedMap)) as cc:
        old, new = [await cc.create("users", DistributedMap[int, each]) for each in (older, newer)]
        await new.put(1, newer(age=3))

        await old.update(1, lambda user: user.model_copy(update={"at": MORNING}))

        assert repr((await new.get(1)).model_dump(exclude_unset=True)) == repr({"at": MORNING, "age": 3})


async def test_handle_writes_the_earlier_forms_until_the_level_rises(caplog):
    older = create_model("Older", at=(datetime | None, None), name=(str, ""))
    newer = create_model("Newer", __base__=older, age=(int, 0))
    replicas = Replicas(DistributedMap)
    context = replicas.replicas[0].context
    async with await connect(replicas) as cc:
        old, new = [await cc.create("users", DistributedMap[int, each]) for each in (older, newer)]
        context.level = DETAILS_LEVEL - 1
        for key in (1, 2):
            await new.put(key, newer(age=3))
            await old.update(key, lambda _: older(at=MORNING))
        before = await new.get(1)
        context.level = Level.RELEASE_1_0
        await old.put(1, older(at=MORNING))
        after = await new.get(1)

    assert (before.at.tzinfo.tzname(None), before.age, len(before.model_fields_set)) == ("UTC+01:00", 3, 3)
    assert (after.at.tzinfo, after.model_fields_set) == (ROME, {"at"})
    assert sorted("time zone" in each for each in caplog.messages) == [False, False, True]


def test_state_machines_neither_write_nor_read_the_details():
    assert DETAILS_LEVEL == Level.RELEASE_1_0
    context = ReplicaContext()
    context.levels = {"copycat": Level.RELEASE_1_0}
    codec = context.codec_at_level(Serializer())
    value = (MORNING, PATCH)

    assert codec.encode_value(value) == Serializer().value_encoder(Any)(value)
    assert codec.encode_value(value) == encode(tuple[datetime, Patch], value, level=34)
    assert "copycat.unset" in codec.decode_value(encode(Patch, PATCH))
    for decode in (codec.decode_value, codec.decode_state):
        with pytest.raises(DecodeError, match="Invalid isoformat"):
            decode(encode(datetime, MORNING))
