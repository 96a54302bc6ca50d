"""Types that a write and a read may change, with a sample of each."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import Any, TypedDict

import attrs
import msgspec
import pydantic

Light = Enum("Light", {"OFF": "off", "ON": "on"})
Floor = IntEnum("Floor", {"GROUND": 0, "FIRST": 1})
Wing = StrEnum("Wing", ["east", "west"])


@dataclass
class Lamp:
    light: Light
    floor: Floor | None = None


@attrs.define
class Room:
    lamps: list[Lamp]


class House(pydantic.BaseModel):
    wing: Wing


class Door(msgspec.Struct, tag=True):
    wing: Wing


class Stairs(msgspec.Struct, tag=True):
    floor: Floor


class Switch(TypedDict):
    light: Light


TYPES = {  # a type, and two of its values
    "str": (str, "", "x"),
    "int": (int, 0, 1 << 80),
    "Decimal": (Decimal, Decimal(0), Decimal("0.10")),
    "datetime": (datetime, datetime(2030, 5, 1, tzinfo=UTC), datetime(2030, 5, 2, tzinfo=UTC)),
    "untyped": (Any, [], {"pair": (1, {2})}),
    "Enum": (Light, *Light),
    "IntEnum": (Floor, *Floor),
    "StrEnum": (Wing, *Wing),
    "tuple": (tuple[Light, int], (Light.ON, 1), (Light.OFF, 1)),
    "set": (frozenset[Floor], frozenset(Floor), frozenset()),
    "dict": (dict[Wing, Light], {Wing.east: Light.ON}, {Wing.west: Light.ON}),
    "TypedDict": (Switch, {"light": Light.ON}, {"light": Light.OFF}),
    "dataclass": (Lamp, Lamp(Light.ON), Lamp(Light.ON, Floor.GROUND)),
    "attrs": (Room, Room([Lamp(Light.OFF)]), Room([])),
    "pydantic": (House, House(wing=Wing.east), House(wing=Wing.west)),
    "union": (Door | Stairs, Door(Wing.east), Stairs(Floor.FIRST)),
}
