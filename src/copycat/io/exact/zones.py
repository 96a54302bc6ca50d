"""Finds the time zones in arguments and results that the ordinary encoding would reduce to an offset.

A command that adds a week to such a time would be an hour off after a change to summer time. The exact encoding stores
the name of a ZoneInfo. No other zone with a varying offset can be named, so it is refused.
"""

from collections.abc import Iterator, Mapping
from datetime import datetime, time, timezone
from typing import Any, Final

from copycat.errors import SerializationError
from copycat.io.exact.objects import objects_in
from copycat.io.exact.results import _contents, _with_contents
from copycat.io.exact.shapes import ANY
from copycat.io.msgpack import has_fixed_offset, zone_key

_CLASSES_WITH_ZONE: Final = (datetime, time)


def has_zone_to_keep(value: object) -> bool:
    """Return whether a value is a time of which an offset would not keep the zone."""
    if not isinstance(value, _CLASSES_WITH_ZONE) or isinstance(value.tzinfo, timezone | None):
        return False
    return zone_key(value) is not None or not has_fixed_offset(value)


def check_named_zones(value: object) -> bool:
    """Return whether a value holds a ZoneInfo, or raise SerializationError if it holds another zone that varies."""
    moments = [*filter(has_zone_to_keep, _moments_in(value))]
    if not all(map(zone_key, moments)):
        # The text may be the result of a command, so it names no class, which would depend on the order of a set.
        raise SerializationError(
            "a time zone that is no ZoneInfo would keep only its present offset: convert the time with "
            "astimezone(zoneinfo.ZoneInfo(name))"
        )
    return bool(moments)


def with_zones_of(original: object, copy: Any, refusal: SerializationError) -> Any:
    """Give the times in `copy` the zones of `original`, which the ordinary encoding has reduced to offsets.

    Raises:
        SerializationError: `refusal`, if times with the same text have different zones.
    """
    by_text: dict[str, datetime | time] = {}
    for each in _moments_in(original):
        first = by_text.setdefault(each.isoformat(), each)
        if zone_key(first) != zone_key(each):
            raise refusal
    return _replace_moments(copy, by_text)


def _replace_moments(value: Any, by_text: Mapping[str, datetime | time]) -> Any:
    if isinstance(value, _CLASSES_WITH_ZONE):
        original = by_text.get(value.isoformat(), value)
        return value.replace(tzinfo=original.tzinfo, fold=original.fold) if zone_key(original) else value
    return _with_contents(value, [_replace_moments(each, by_text) for _, each, _ in _contents(value, ANY)])


def _moments_in(value: object) -> Iterator[datetime | time]:
    return (each for each in objects_in(value) if isinstance(each, _CLASSES_WITH_ZONE))
