"""Loggers and cached properties are no state: snapshots and state checks omit them, and a restore builds them again."""

import logging
import re
import threading
from functools import cached_property, lru_cache
from zoneinfo import ZoneInfo

import pytest

import copycat
from copycat.errors import ConfigurationError, SnapshotError
from copycat.raft.protocol.levels import NEWEST_LEVEL, Level
from copycat.resource import StateMachine, command, query
from copycat.util.loss_rules import LOSSY_SNAPSHOTS_ENV_VAR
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


class Shop(StateMachine, name="test.lazy shop"):
    @cached_property
    def orders(self) -> dict[str, int]:
        return {}

    @command
    def order(self, item: str) -> None:
        self.orders[item] = 1


class RestoringShop(Shop, name="test.restoring shop"):
    def restore(self, parts) -> None:
        super().restore(parts)


class SavingShop(Shop, name="test.saving shop"):
    def snapshot(self):
        return super().snapshot()


class AnnotatedShop(Shop, name="test.annotated shop"):
    orders: dict[str, int]


class PicklingShop(Shop, name="test.pickling shop", pickle=True):
    pass


@pytest.mark.parametrize("level", [Level.RELEASE_1_0 - 1, NEWEST_LEVEL])
@pytest.mark.parametrize("cls", [Shop, RestoringShop, SavingShop])
def test_data_in_a_cached_property_fails_the_snapshot(cls, level):
    members = Members(cls, level=level)
    members.call(cls.order("tea"))
    with pytest.raises(SnapshotError, match=r"cached_property 'orders'.*annotate it.*The log is kept"):
        members.members[0].snapshot()
    assert members.machines[0].orders == {"tea": 1}


def test_annotated_cached_property_is_stored():
    members = Members(AnnotatedShop)
    members.call(AnnotatedShop.order("tea"))
    members.restart(0, snapshots=True)
    assert members.machines[0].orders == {"tea": 1}


def test_accepted_loss_of_a_cached_property_is_only_reported(monkeypatch):
    monkeypatch.setenv(LOSSY_SNAPSHOTS_ENV_VAR, "1")
    members = Members(Shop)
    members.call(Shop.order("tea"))
    members.members[0].snapshot()
    assert "cached_property 'orders'" in members.members[0].host.user_state.problems[0]


def test_class_with_pickle_resets_any_cached_property():
    members = Members(PicklingShop)
    members.call(PicklingShop.order("tea"))
    members.restart(0, snapshots=True)
    assert members.machines[0].orders == {}


def test_outdated_cache_fails_the_snapshot_although_the_caches_agree():
    class Outdated(Till, name="test.outdated till"):
        @cached_property
        def doubled(self) -> int:
            return 2 * self.total

    members = Members(Outdated)
    assert members.machines[0].doubled == 0
    members.machines[0].prices.append(5)
    with pytest.raises(SnapshotError, match="cached_property"):
        members.members[0].snapshot()


def test_check_of_a_property_that_adds_to_the_state_leaves_the_state_alone():
    class Opening(Till, name="test.opening till"):
        @cached_property
        def first_place(self) -> int:
            self.prices.append(0)
            return len(self.prices)

    members = Members(Opening)
    assert members.machines[0].first_place == 1
    with pytest.raises(SnapshotError, match="cached_property 'first_place'"):
        members.members[0].snapshot()
    assert members.machines[0].prices == [0]


class Index:
    def __init__(self, till: Till) -> None:
        self.till = till
        self.places = {price: place for place, price in enumerate(till.prices)}


@pytest.mark.parametrize(
    "compute",
    [
        Index,
        lambda till: till.prices,
        lambda till: {"add": till.add, "sum": lambda: sum(till.prices)},
        lambda till: lru_cache(lambda price: price in till.prices),
        lambda _: (float("nan"), re.compile("tea"), ZoneInfo("Europe/Rome")),
        lambda _: (threading.Lock(), threading.Event(), logging.getLogger("till")),
    ],
)
def test_true_cache_needs_no_equality(compute):
    class Caching(Till, name="test.caching till"):
        cache = cached_property(compute)

    members = Members(Caching)
    members.call(Caching.add(5))
    cache = members.machines[0].cache
    members.members[0].snapshot()
    assert members.machines[0].cache is cache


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
