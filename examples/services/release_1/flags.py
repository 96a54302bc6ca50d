"""Feature flags, first release: a feature is on, or off."""

from dataclasses import dataclass

from copycat.resource import EventStream, StateMachine, command, query


@dataclass
class Flag:
    name: str
    is_on: bool


class Flags(StateMachine):
    flags: dict[str, Flag]
    changed = EventStream[Flag]()

    def __init__(self) -> None:
        self.flags = {}

    @command
    def turn(self, name: str, is_on: bool) -> None:
        self.flags[name] = Flag(name, is_on)
        self.changed.publish(self.flags[name])

    @query
    def all(self) -> list[Flag]:
        return [*self.flags.values()]

    @query
    def current(self) -> tuple[int, list[Flag]]:
        """The version from which to watch `changed`, and the flags at that version."""
        return self.commit.index, [*self.flags.values()]
