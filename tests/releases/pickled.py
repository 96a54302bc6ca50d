"""A program whose state machine has `pickle=True`, which exists since 0.13.0.

    python pickled.py write DIRECTORY    stores a snapshot with pickles, and is killed after one more command
    python pickled.py read DIRECTORY     prints the state

The stored pickles name this module and its classes, so do not rename or edit them.
"""

import enum
import json
import os
import sys
import threading
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from copycat import blocking
from copycat.resource import StateMachine, command, query


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


class Place(NamedTuple):
    aisle: int
    height: int


@dataclass
class Parcel:
    name: str
    size: Size


class Shelf:
    """A plain class that holds one object of each kind that Copycat pickles with a function of its own."""

    def __init__(self, depot: "Depot") -> None:
        self.depot = depot
        self.lock = threading.RLock()
        self.free = defaultdict(lambda: 10)
        self.parcels: dict[Place, Parcel] = {}
        self.latest: Parcel | None = None


class Depot(StateMachine, pickle=True):
    shelf: Shelf
    stored: int = 0

    def __init__(self) -> None:
        self.shelf = Shelf(self)

    @command
    def store(self, name: str, aisle: int) -> None:
        self.stored += 1
        with self.shelf.lock:
            self.shelf.free[aisle] -= 1
            self.shelf.latest = self.shelf.parcels[Place(aisle, self.stored)] = Parcel(name, Size(aisle))

    @query
    def describe(self) -> list[Any]:
        shelf = self.shelf
        return [
            repr(shelf.parcels),
            repr(dict(shelf.free)),
            shelf.free.default_factory(),
            shelf.depot is self,
            shelf.latest is list(shelf.parcels.values())[-1],
        ]


def open_depot(directory: Path) -> blocking.Copycat:
    return blocking.open(directory / "pickled", resources=[Depot])


def main(action: str, directory: Path) -> None:
    if action == "write":
        with open_depot(directory) as cc:
            cc.create("depot", Depot).store("lamp", 1)
            cc.create("depot", Depot).store("sofa", 2)
    depot = open_depot(directory).get("depot", Depot)
    if action == "write":
        depot.store("vase", 1)
    sys.stdout.write(json.dumps({"pickled": depot.describe()}))
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    from tests.releases import pickled  # so that the pickles do not name `__main__`

    pickled.main(sys.argv[1], Path(sys.argv[2]))
