"""A command that meets an object which cannot be encoded has the result that it has in 0.12, until the level rises.

State checks compare the messages of stored failures, so a reworded message would make a member that replays
the command differ from one that has its result from a snapshot.
"""

from collections import Counter
from dataclasses import dataclass
from datetime import date
from enum import Enum
from random import Random
from typing import Any

import pytest
from tools.release.released import HERE, released

from copycat.io.serializer import encode_value
from copycat.raft.protocol.levels import Level
from tests.resource import large_results

Stage = Enum("Stage", "DRAFT")


class Plain:
    pass


@dataclass
class Box:
    content: Any
    day: date = date.min


OBJECTS = [Plain(), Random(1), {1: 2}.keys(), pytest.approx(1), Box(Stage.DRAFT, None), bytes(2 << 20)]
VALUES = [wrap(each) for each in OBJECTS for wrap in (Box, lambda it: it, lambda it: Counter(a=it))]


def source(release):
    resource = release.module("resource")

    class Source(resource.StateMachine, name="test.amplifier"):
        boxes = resource.EventStream[Box]()

        @resource.command(id=1)
        def untyped(self, number: int):
            return VALUES[number]

        @resource.command(id=2)
        def typed(self, number: int) -> Box:
            return VALUES[number]

        @resource.command(id=3)
        def publish(self, number: int) -> None:
            self.boxes.publish(VALUES[number])

        @resource.command(id=4)
        def schedule(self, number: int) -> None:
            self.executor.schedule(1000, self.fire, VALUES[number])

        def fire(self, box: Box) -> None: ...

    return Source


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("operation_id", [1, 2, 3, 4])
def test_results_are_those_of_0_12_below_the_level(operation_id, monkeypatch):
    monkeypatch.setattr(large_results, "amplifier", source)
    members = [large_results.Member(each, Level.PLAIN_RESULTS - 1) for each in (released("f7ab59c7"), HERE)]

    for number in range(len(VALUES)):
        old, new = (each.run([each.amplifier, 0, operation_id, encode_value((number,))])[0].data for each in members)
        assert new == old
