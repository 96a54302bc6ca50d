"""A state machine whose deployments the tests vary."""

from dataclasses import dataclass
from typing import Any, Literal

from copycat.resource import EventStream, StateMachine, command, query


def hall(kind):
    class Hall(StateMachine):
        bookings: list[kind]
        booked = EventStream[Any if kind in (str, Literal["a"]) else kind]()

        def __init__(self):
            self.bookings = []

        def can_book(self, booking: kind) -> None:
            pass

        @command(check=can_book)
        def book(self, booking: kind) -> kind:
            self.booked.publish(booking)
            self.executor.schedule(60_000, self.remind, booking, [booking] * isinstance(booking, Seat))
            self.bookings.append(booking)
            return booking

        @query
        def size(self) -> int:
            return len(self.bookings)

        def remind(self, booking: kind, untyped) -> None:
            pass

    Hall.kind = kind
    return Hall


@dataclass
class Seat:
    name: str
