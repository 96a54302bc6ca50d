"""Feature flags, second release: a feature can be on for some percent of the users."""

from dataclasses import dataclass
from zlib import crc32

from copycat.resource import EventStream, StateMachine, command, query


@dataclass
class Flag:
    name: str
    is_on: bool
    percent: int = 100  # new: what was stored before has the default

    def is_on_for(self, user: str) -> bool:
        return self.is_on and crc32(f"{self.name} {user}".encode()) % 100 < self.percent


class Flags(StateMachine):
    flags: dict[str, Flag]
    changed = EventStream[Flag]()

    def __init__(self) -> None:
        self.flags = {}

    @command
    def turn(self, name: str, is_on: bool) -> None:
        self.flags[name] = Flag(name, is_on)
        self.changed.publish(self.flags[name])

    @command
    def roll_out(self, name: str, percent: int) -> None:
        """Refused until every member has it. Nothing else sets the new field."""
        if not 0 <= percent <= 100:
            raise ValueError(f"{percent} percent")
        self.flags[name] = Flag(name, True, percent)
        self.changed.publish(self.flags[name])

    @query
    def all(self) -> list[Flag]:
        return [*self.flags.values()]

    @query
    def current(self) -> tuple[int, list[Flag]]:
        """The version from which to watch `changed`, and the flags at that version."""
        return self.commit.index, [*self.flags.values()]
