"""Tests that the demo detects lost and duplicated writes."""

import asyncio
from typing import Any, cast

import pytest

import copycat
from copycat.cli.writers import (
    CHAINED_PUTS_KEY,
    AckTracker,
    CounterJob,
    LockJob,
    ResultRow,
    TopicJob,
    Writer,
    WriteRate,
    key_for_number,
    open_jobs,
    read_back,
    verify_counter,
)
from copycat.client import CopycatClient
from copycat.errors import ApplicationError, CommandTimeoutError, NoLeaderError


class FakeMap:
    """A map whose puts may be dropped, doubled or failed, by key and value."""

    path = "demo"

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self.doubled: set[str] = set()  # values whose put takes effect twice, and is answered the second time
        self.dropped: set[str] = set()  # values that are acknowledged and not kept
        self.failing: dict[str, BaseException] = {}

    def put(self, key: str, value: str) -> "asyncio.Future[str | None]":
        future: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()
        if value in self.failing:
            future.set_exception(self.failing[value])
            return future
        previous = self.values.get(key)
        if value not in self.dropped:
            self.values[key] = value
        future.set_result(value if value in self.doubled else previous)
        return future

    def get(self, key: str) -> "asyncio.Future[str | None]":
        future: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()
        future.set_result(self.values.get(key))
        return future


class FakeClient:
    def __init__(self, map: FakeMap) -> None:
        self.map = map

    async def create(self, _path: str, _resource: Any) -> FakeMap:
        return self.map


class Rounds:
    """A pace that is over after so many looks."""

    batch, rest = 3, 0.0

    def __init__(self, rounds: int) -> None:
        self.rounds = rounds

    @property
    def is_over(self) -> bool:
        self.rounds -= 1
        return self.rounds < 0


def make_writer(map: FakeMap) -> Writer:
    return Writer("demo-1", cast(CopycatClient, FakeClient(map)), cast(Any, map))


async def play(map: FakeMap, rounds: int = 4) -> tuple[Writer, AckTracker]:
    writer, tally = make_writer(map), AckTracker()
    await writer.run(cast(WriteRate, Rounds(rounds)), tally)
    return writer, tally


async def rows(writer: Writer) -> list[tuple[int, int, int, int]]:
    found = await read_back(writer.client, writer)
    return [(row.acknowledged, row.found, row.lost, row.duplicated) for row in found]


async def test_intact_writes_are_counted_as_found() -> None:
    writer, tally = await play(FakeMap())

    assert await rows(writer) == [(12, 12, 0, 0), (4, 4, 0, 0)]
    assert tally.acknowledged == 16
    assert writer.unacknowledged == 0


async def test_missing_key_is_counted_as_lost() -> None:
    map = FakeMap()
    writer, _ = await play(map)
    del map.values[key_for_number(5)]

    assert (await rows(writer))[0] == (12, 11, 1, 0)


async def test_altered_value_is_counted_as_lost() -> None:
    map = FakeMap()
    writer, _ = await play(map)
    map.values[key_for_number(5)] = "altered"

    assert (await rows(writer))[0] == (12, 11, 1, 0)


async def test_put_applied_twice_is_counted_as_duplicated() -> None:
    map = FakeMap()
    map.doubled.add(make_writer(map).value_for_key_number(4))
    writer, _ = await play(map)

    assert (await rows(writer))[0] == (12, 12, 0, 1)


async def test_chained_write_applied_twice_is_counted_as_duplicated() -> None:
    map = FakeMap()
    map.doubled.add("2")
    writer, _ = await play(map)

    assert (await rows(writer))[1] == (4, 4, 0, 1)


async def test_dropped_chained_write_is_counted_as_lost() -> None:
    map = FakeMap()
    map.dropped.add("2")
    writer, _ = await play(map)

    assert (await rows(writer))[1] == (4, 3, 1, 0)


async def test_truncated_write_chain_is_counted_as_lost() -> None:
    map = FakeMap()
    writer, _ = await play(map)
    map.values[CHAINED_PUTS_KEY] = "1"

    assert (await rows(writer))[1] == (4, 1, 3, 0)


async def test_chain_value_that_was_never_written_is_counted_as_duplicated() -> None:
    map = FakeMap()
    writer, _ = await play(map)
    map.values[CHAINED_PUTS_KEY] = "9"

    assert (await rows(writer))[1][3] == 1


async def test_write_with_unknown_outcome_is_neither_acknowledged_nor_lost() -> None:
    map = FakeMap()
    map.failing = {
        "2": CommandTimeoutError("late"),
        make_writer(map).value_for_key_number(4): CommandTimeoutError("late"),
    }
    writer, _ = await play(map)

    assert await rows(writer) == [(11, 11, 0, 0), (3, 3, 0, 0)]
    assert writer.unacknowledged == 2


async def test_chained_write_is_retried_after_a_definite_failure() -> None:
    map = FakeMap()
    map.failing = {"2": NoLeaderError("none")}
    writer = make_writer(map)
    await writer.run(cast(WriteRate, Rounds(2)), AckTracker())
    map.failing.clear()
    await writer.run(cast(WriteRate, Rounds(2)), AckTracker())

    assert writer.acknowledged_chain_values == [1, 2, 3]
    assert (await rows(writer))[1] == (3, 3, 0, 0)


async def test_application_error_stops_the_writer() -> None:
    map = FakeMap()
    map.failing = {"2": ApplicationError("a bug")}

    with pytest.raises(ApplicationError):
        await play(map)


def test_tally_tracks_the_longest_gap_between_acknowledgements() -> None:
    tally = AckTracker()
    for count, now in ((5, 10.0), (5, 10.25), (5, 12.0), (5, 12.5)):
        tally.add(count, now)

    assert tally.acknowledged == 20
    assert tally.longest_gap_seconds == pytest.approx(1.75)


# -- jobs --------------------------------------------------------------------------------------------------------------
#
# The demo's jobs besides maps: what they count, and that they would see what must not be.


def test_compare_counts_a_shortfall_as_lost_and_an_excess_as_duplicated() -> None:
    assert verify_counter(5, 0, 5) == ResultRow(5, 5, 0, 0)
    assert verify_counter(5, 2, 7) == ResultRow(5, 5, 0, 0)
    assert verify_counter(5, 2, 8) == ResultRow(5, 5, 0, 1)
    assert verify_counter(5, 2, 3) == ResultRow(5, 3, 2, 0)


@pytest.mark.slow
async def test_concurrent_demo_jobs_lose_and_duplicate_nothing() -> None:
    async with copycat.open() as cc:
        clients = cast(list[CopycatClient], [cc] * 3)
        jobs = await open_jobs(clients)
        pace = WriteRate(batch=1)
        async with asyncio.TaskGroup() as tasks:
            for job in jobs:
                tasks.create_task(job.run(pace))
            await asyncio.sleep(0.5)
            pace.is_over = True
        for job in jobs:
            row = await job.read_back(clients[0])
            assert row.acknowledged > 0
            assert row == ResultRow(row.acknowledged, row.acknowledged, 0, 0), job.name


class Found:
    """A reader whose resource holds something given."""

    def __init__(self, value: Any) -> None:
        self.value = value

    async def create(self, _path: str, _kind: object) -> "Found":
        return self

    async def get(self, *_: object) -> Any:
        return self.value


def reader(value: Any) -> CopycatClient:
    return cast(CopycatClient, Found(value))


class Named:
    path = "somewhere"


async def test_counter_below_the_acknowledged_count_is_reported_as_lost() -> None:
    counting = CounterJob([cast(Any, Named())], acknowledged=7)
    assert await counting.read_back(reader(6)) == ResultRow(7, 6, 1, 0)
    assert await counting.read_back(reader(None)) == ResultRow(7, 0, 7, 0)


async def test_overlapping_lock_holders_count_as_lost_and_decreasing_tokens_as_duplicated() -> None:
    turns = LockJob([cast(Any, (None, Named()))], acknowledged=3, out_of_order_tokens=1)
    assert await turns.read_back(reader([90, 2])) == ResultRow(3, 2, 1, 1)


async def test_topic_job_counts_missing_duplicated_and_reordered_messages() -> None:
    first, second, third = (9, 1), (9, 2), (12, 1)
    said = [first, second, third]

    async def judged(*heard: list[tuple[int, int]], unsure: tuple[tuple[int, int], ...] = ()) -> ResultRow:
        publishing = TopicJob([], acknowledged=list(said), indeterminate_count=set(unsure), received=list(heard))
        publishing.delivery_timeout = 0.0
        return await publishing.read_back(reader(None))

    assert await judged(said, said) == ResultRow(3, 3, 0, 0)
    assert await judged(said, [first, second]) == ResultRow(3, 2, 2, 0)  # one is missing, and the lists differ
    assert await judged([*said, third], [*said, third]) == ResultRow(3, 3, 0, 2)
    assert await judged([*said, (12, 2)], [*said, (12, 2)]) == ResultRow(3, 3, 0, 2)  # nobody said that
    assert await judged([*said, (12, 2)], [*said, (12, 2)], unsure=((12, 2),)) == ResultRow(3, 3, 0, 0)
    assert await judged([second, first, third], said) == ResultRow(3, 3, 1, 0)
