"""Arguments, results and timers keep their ZoneInfo, and the arguments of timers keep their classes."""

import enum
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from copycat.errors import SerializationError
from copycat.io.serializer import Serializer
from copycat.raft.protocol.operations import Command, TypedOperations
from copycat.resource import EventStream, StateMachine, command
from tests.machines.members import Members

ROME = ZoneInfo("Europe/Rome")
WINTER = datetime(2025, 3, 24, 9, tzinfo=ROME)  # a week before the summer time


class Seasonal(tzinfo):
    def utcoffset(self, moment):
        return None if moment is None else timedelta(hours=1 + (4 <= moment.month <= 10))

    def dst(self, moment):
        return None


class Fixed(Seasonal):
    def utcoffset(self, moment):
        return timedelta(hours=1)


class Room(enum.Enum):
    SMALL = 1


@dataclass
class Meeting:
    start: datetime
    room: Room = Room.SMALL


class Booking(pydantic.BaseModel):
    start: datetime


class CheckedBooking(pydantic.BaseModel):
    start: pydantic.AwareDatetime
    booked: pydantic.PastDate


CHECKED = CheckedBooking(start=WINTER, booked="2020-01-01")


def calendar(hint=Any, returned=None):
    class Calendar(StateMachine):
        received: Any = None

        @command
        def put(self, value: hint) -> None:
            self.received = value

        @command
        def give(self) -> hint:
            return returned

        @command
        def plan(self) -> None:
            self.executor.schedule(10, self.remind, returned)

        def remind(self, value):
            self.received = value

    return Calendar


CASES = {
    "time": (datetime, WINTER, lambda value: value),
    "optional": (datetime | None, WINTER, lambda value: value),
    "any": (dict[str, Any], {"at": WINTER}, lambda value: value["at"]),
    "key": (dict[datetime, int], {WINTER: 1}, min),
    "record": (Meeting, Meeting(WINTER), lambda value: value.start),
    "model": (list[Booking], [Booking(start=WINTER)], lambda value: value[0].start),
    "checked fields": (CheckedBooking, CHECKED, lambda value: value.start),
    "many checked fields": (list[CheckedBooking], [CHECKED] * 100, lambda value: value[0].start),
    "tuple for a list": (list[datetime], (WINTER,), min),
    "list for a tuple": (tuple[datetime, ...], [WINTER], min),
    "dict for a record": (Meeting, {"start": WINTER}, lambda value: value.start),
    "record as a dict": (dict[str, Any], {"a": Booking(start=WINTER)}, lambda value: value["a"]["start"]),
}


@pytest.mark.parametrize(("hint", "value", "find"), CASES.values(), ids=CASES)
def test_arguments_and_results_keep_their_zone(hint, value, find, caplog):
    cluster = Members(cls := calendar(hint, value), cls)
    cluster.call(cls.put(value))
    cluster.restart(1)

    for each in (cluster.call(cls.give()), *(machine.received for machine in cluster.machines)):
        assert (find(each) + timedelta(weeks=1)).isoformat() == "2025-03-31T09:00:00+02:00"
    assert "zone" not in caplog.text


def test_unannotated_result_with_checked_fields_keeps_the_form_of_release_0_18_at_level_34():
    booking = CheckedBooking(start=datetime(2025, 3, 24, tzinfo=UTC), booked="2020-01-01")

    class Desk(StateMachine):
        last: CheckedBooking | None = None

        @command
        def book(self):
            return booking

    assert Members(Desk, level=34).call(Desk.book()) == booking.model_dump()


def test_model_with_a_zone_is_still_validated():
    cluster = Members(cls := calendar(CheckedBooking))

    with pytest.raises(SerializationError):
        cluster.call(cls.put(CHECKED.model_copy(update={"booked": date.max})))


@pytest.mark.parametrize(("hint", "value", "find"), CASES.values(), ids=CASES)
@pytest.mark.parametrize(("level", "offset"), [(34, "+01:00"), (35, "+02:00")])
def test_event_keeps_its_zone_from_level_35(hint, value, find, level, offset):
    class Agenda(StateMachine):
        changes = EventStream[hint]()

        @command
        def add(self) -> None:
            self.changes.publish(value)

    cluster = Members(Agenda, Agenda, level=level)
    cluster.call(Agenda.add())
    cluster.restart(1, snapshots=True)
    cluster.check()

    for machine in cluster.machines:
        (event,) = machine.changes._decoded_events(cluster.serializer)
        assert (find(event) + timedelta(weeks=1)).isoformat() == "2025-03-31T09:00:00" + offset


def test_event_with_another_zone_that_varies_keeps_its_offset_with_a_warning(caplog):
    class Agenda(StateMachine):
        changes = EventStream[datetime]()

        @command
        def add(self) -> None:
            self.changes.publish(WINTER.replace(tzinfo=Seasonal()))

    cluster = Members(Agenda)
    cluster.call(Agenda.add())

    assert cluster.machines[0].changes._decoded_events(cluster.serializer) == [WINTER]
    assert "keeps only the offset" in caplog.text


def test_result_keeps_only_its_offset_at_level_34(caplog):
    cluster = Members(cls := calendar(datetime, WINTER), level=34)

    assert cluster.call(cls.give()).tzinfo.utcoffset(None) == timedelta(hours=1)
    assert "time zone" in caplog.text


@dataclass
class Local:
    start: datetime

    def __post_init__(self):
        self.in_rome = self.start.astimezone(ROME)


def test_bytes_of_a_result_do_not_depend_on_what_the_member_has_encoded_before():
    cluster = Members(cls := calendar(Local, Local(WINTER.astimezone(UTC))))
    call = [cluster.target, 0, cls.give.operation_id, TypedOperations(cluster.serializer, "").encode(cls.give())]
    first = cluster.submit(list(call))

    cluster.serializer.encode_value(WINTER)

    assert cluster.submit(list(call)) == first


def test_field_of_a_command_class_loses_its_zone_with_a_warning(caplog):
    @dataclass
    class Put(Command[None], id=1):
        start: datetime

    TypedOperations(Serializer(), "").encode(Put(WINTER))

    assert "a field of Put" in caplog.text
    assert "time zone" in caplog.text


def test_other_zone_that_varies_is_refused_until_the_advice_is_followed():
    moment = WINTER.replace(tzinfo=Seasonal())
    cluster = Members(cls := calendar(datetime, moment))

    with pytest.raises(SerializationError, match=r"Calendar\.put.*astimezone\(zoneinfo\.ZoneInfo"):
        cluster.call(cls.put(moment))
    with pytest.raises(SerializationError, match=r"ZoneInfo.*The command was applied"):
        cluster.call(cls.give())
    with pytest.raises(SerializationError, match="ZoneInfo"):
        cluster.call(cls.plan())
    cluster.call(cls.put(moment.astimezone(ROME)))

    assert cluster.machines[0].received.tzinfo is ROME


@pytest.mark.parametrize("zone", [UTC, Fixed(), None])
def test_fixed_offset_of_any_class_is_accepted(zone):
    moment = WINTER.replace(tzinfo=zone)
    cluster = Members(cls := calendar(datetime, moment))

    cluster.call(cls.put(moment))

    assert cluster.call(cls.give()) == cluster.machines[0].received == moment


@pytest.mark.parametrize("value", [WINTER, Room.SMALL, Meeting(WINTER), {"a": [Booking(start=WINTER)]}], ids=type)
def test_unannotated_argument_of_a_timer_keeps_its_classes_and_zones(value, caplog):
    cluster = Members(cls := calendar(returned=value), cls)
    cluster.call(cls.plan())
    cluster.restart(1, snapshots=True)
    cluster.check()

    cluster.advance(20)

    assert [repr(each.received) for each in cluster.machines] == [repr(value)] * 2
    assert not caplog.text


def test_unannotated_argument_of_a_timer_is_a_dict_at_level_34():
    cluster = Members(cls := calendar(returned=Booking(start=datetime(2025, 1, 1))), level=34)
    cluster.call(cls.plan())
    cluster.raise_level(35)

    cluster.advance(20)

    assert cluster.machines[0].received == {"start": datetime(2025, 1, 1)}
