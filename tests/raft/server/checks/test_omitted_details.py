"""Tests of edits that change only what the hash of a state check ignores, such as the class of a record.

Source: protocol §8.10.
"""

import enum
import logging
import re
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from copycat.raft.protocol.levels import NEWEST_LEVEL, Level
from copycat.resource import EventStream, StateMachine, command
from copycat.testing.simulator.cluster import simulate
from tests.raft.server.checks.diverging import wait_for_state_check
from tests.raft.server.checks.repairs import (
    allow_repairs,  # noqa: F401
    by_role,
    deploy,
    driver,
    hand_over,
    repairs,
)
from tests.raft.server.held_levels import hold_levels

pytestmark = pytest.mark.slow
OPTIONS = {"check_interval": 5}


@dataclass
class Open:
    number: int


@dataclass
class Paid:
    number: int


class Colour(enum.Enum):
    RED = "red"


class Profile(pydantic.BaseModel):
    age: int = 0


def values(case):
    """Return what the earlier and the edited command store. The two have equal hashes."""
    return {
        "class of a record": (Open(1), Paid(1)),
        "record for a dict": ({"number": 1}, Open(1)),
        "float for an int": (5, 5.0),
        "float among ints": ([1, 2.0, 3], [1, 2.0, 3.0]),
        "rounded decimal": (Decimal(5), Decimal("5.00")),
        "enum for its value": ("red", Colour.RED),
        "tuple for a list": ([1], (1,)),
        "ordered dict": ({"a": 1}, OrderedDict(a=1)),
        "factory": (defaultdict(list), defaultdict(set)),
        "maxlen": (deque([1], 5), deque([1], 10)),
        "flags": (re.compile("a"), re.compile("a", re.IGNORECASE)),
        "zone": (datetime(2026, 1, 1, tzinfo=UTC), datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/London"))),
        "given field": (Profile(), Profile(age=0)),
        "event": (1, 2),
        "timer": ({"fee": 1}, {"fee": 2}),
    }[case]


CASES = (
    *("class of a record", "record for a dict", "float for an int", "float among ints", "rounded decimal"),
    *("enum for its value", "tuple for a list", "ordered dict", "factory", "maxlen", "flags", "zone", "given field"),
    *("event", "timer"),
)


def store_class(edit):
    class Store(StateMachine, name="test.store"):
        items: list[Open | Paid | Colour | Profile | Any] = []  # noqa: RUF012
        stored = EventStream[int]()

        if edit == "other value":

            def choose(self, case):
                return values(case)[1]

        elif edit == "harmless":

            def choose(self, case):
                return values(case)[-2]

        else:

            def choose(self, case):
                return values(case)[0]

        @command
        def store(self, case: str) -> None:
            if case == "event":
                self.stored.publish(self.choose(case))
            elif case == "timer":
                self.executor.schedule(10_000_000, self.remind, self.choose(case))
            else:
                self.items.append(self.choose(case))

        def remind(self, details):
            pass

    return Store


OLD, NEW, HARMLESS = map(store_class, ("", "other value", "harmless"))


def contents(cluster, name):
    context = driver(cluster, name).executor.context
    (host,) = context.user_defined_hosts.values()
    items = [(each, getattr(each, "model_fields_set", None)) for each in host.machine.items]
    timers = [each.arguments for each in context.timers.pending_by_method(host.target).get("remind", ())]
    return repr((items, host.machine.stored._decoded_events(host._codec), timers))


async def opened(cluster):
    return (await (await cluster.client(session_timeout=30)).create("store", OLD)).with_timeout(None)


@pytest.mark.long
@pytest.mark.nightly_after(5)
@pytest.mark.parametrize("case", CASES)
def test_rolling_edit_of_an_ignored_detail_ends_with_one_state_and_logs_no_error(case, caplog):
    async def scenario(cluster):
        store = await opened(cluster)
        for name in by_role(cluster)[::-1]:
            await store.store(case)
            await cluster.level()
            await deploy(cluster, name, cls=NEW)
        await wait_for_state_check(cluster)
        assert len({contents(cluster, name) for name in cluster.nodes}) == 1
        before = repairs(cluster)
        await store.store(case)
        await wait_for_state_check(cluster)
        assert repairs(cluster) == before

    simulate(scenario, resources=[OLD], options=OPTIONS)

    assert "has replaced its state" in caplog.text
    assert [each.message for each in caplog.records if each.levelno >= logging.ERROR] == []


def test_without_marks_a_leader_with_a_bad_release_does_not_pass_on_its_details(monkeypatch):
    hold_levels(monkeypatch, Level.RELEASE_1_0 - 1)

    async def scenario(cluster):
        store = await opened(cluster)
        canary = by_role(cluster)[1]
        await deploy(cluster, canary, cls=NEW)
        await wait_for_state_check(cluster)
        await hand_over(cluster, canary)
        await store.store("class of a record")
        await wait_for_state_check(cluster)
        assert all("Open(number=1)" in contents(cluster, name) for name in cluster.nodes)

    simulate(scenario, resources=[OLD], options=OPTIONS)


@pytest.mark.parametrize("is_orderly", [True, False])
def test_harmless_edit_with_equal_details_needs_no_repair(is_orderly, caplog):
    async def scenario(cluster):
        store = await opened(cluster)
        for name in by_role(cluster):
            for case in CASES[:-1]:  # the dict of a timer is skipped altogether
                await store.store(case)
            await deploy(cluster, name, cls=HARMLESS, is_orderly=is_orderly)
            await wait_for_state_check(cluster)

    simulate(scenario, resources=[OLD], options=OPTIONS)

    assert "has replaced its state" not in caplog.text


@pytest.mark.parametrize("level", [NEWEST_LEVEL, Level.STATE_REPAIRS - 1])
@pytest.mark.parametrize("is_orderly", [True, False])
def test_edited_class_names_the_level_only_below_it_and_no_misread_data(level, is_orderly, caplog, monkeypatch):
    hold_levels(monkeypatch, level)

    async def scenario(cluster):
        await (await opened(cluster)).store("maxlen")
        await cluster.level()
        name = by_role(cluster)[1]
        await deploy(cluster, name, cls=HARMLESS, is_orderly=is_orderly)
        await wait_for_state_check(cluster)
        (problem,) = cluster.nodes[name].server.health.problems.current
        assert problem.name == "edited_class"
        for text in (problem.text + problem.todo, caplog.text):
            assert ("level 31" in text) == (level < Level.STATE_REPAIRS)
            assert "misread" not in text

    simulate(scenario, resources=[OLD], options=OPTIONS)
