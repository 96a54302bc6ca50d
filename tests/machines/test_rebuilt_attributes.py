"""Loggers and cached properties are no state: snapshots and state checks omit them, and a restore builds them again."""

import logging
from functools import cached_property
from zoneinfo import ZoneInfo

import pytest

import copycat
from copycat.errors import ConfigurationError, SnapshotError
from copycat.raft.protocol.levels import NEWEST_LEVEL, Level
from copycat.resource import StateMachine, command, query
from tests.machines.members import Members


class Till(StateMachine, name="test.till"):
    def __init__(self) -> None:
        self.prices: list[int] = []
        self.log = logging.getLogger("till")

    @cached_property
    def total(self) -> int:
        return sum(self.prices)

    @command
    def add(self, price: int) -> None:
        self.log.debug("adding %d", price)
        self.prices.append(price)
        vars(self).pop("total", None)

    @query
    def due(self) -> int:
        return self.total


class AnnotatedTill(Till, name="test.annotated till"):
    log: logging.Logger


class AdaptedTill(Till, name="test.adapted till"):
    def __init__(self) -> None:
        super().__init__()
        self.log = logging.LoggerAdapter(self.log, {"shop": "north"})


class EagerTill(Till, name="test.eager till"):
    def __init__(self) -> None:
        super().__init__()
        self.log.debug("starting with %d", self.total)


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Till, AnnotatedTill, AdaptedTill])
async def test_class_with_a_logger_and_a_cache_restarts_without_a_warning(tmp_path, caplog, cls):
    for expected in (5, 10):
        async with copycat.open(tmp_path, resources=[cls]) as cc:
            till = await cc.create("till", cls)
            await till.add(5)
            assert await till.due() == expected
            await cc.take_snapshot()
    assert not [each.message for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.parametrize("level", [Level.RELEASE_1_0 - 1, NEWEST_LEVEL])
def test_filled_cache_changes_neither_the_snapshot_nor_the_hash(level):
    members = Members(Till, Till, level=level)
    members.call(Till.add(5))
    assert members.machines[0].total == 5
    members.check()
    for each in members.members:
        each.snapshot()
    assert members.members[0].chunks == members.members[1].chunks
    members.restart(0)
    assert vars(members.machines[0]).keys() == vars(members.machines[1]).keys()
    assert members.machines[0].total == 5
    members.check()


def test_restore_discards_a_cache_of_the_initial_state():
    members = Members(EagerTill)
    members.call(EagerTill.add(5))
    members.restart(0, snapshots=True)
    assert members.machines[0].total == 5


@pytest.mark.parametrize(("name", "value"), [("log", ["an entry"]), ("audit", logging.getLogger("audit"))])
def test_snapshot_fails_for_an_attribute_that_a_restore_would_not_build(name, value):
    members = Members(Till)
    setattr(members.machines[0], name, value)
    with pytest.raises(SnapshotError, match=f"attribute '{name}'"):
        members.members[0].snapshot()


def test_refusal_of_a_bare_zone_says_what_to_store():
    class Calendar(Till, name="test.calendar"):
        def __init__(self) -> None:
            super().__init__()
            self.zone = ZoneInfo("Europe/Rome")

    with pytest.raises(ConfigurationError, match="store the zone's key"):
        Members(Calendar)
