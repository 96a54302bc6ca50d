"""Tests of a member's status: its history of the last hour, and its list of problems."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from copycat.raft.server.status import (
    CHECK_RESULT_UNKNOWN,
    KINDS,
    LATENCY_BUCKET_EXPONENTS,
    RESOLVE_AFTER_SECONDS,
    RESOLVE_AFTER_SECONDS_MAX,
    SAMPLE_INTERVAL_SECONDS,
    SAMPLES_MAX,
    ProblemList,
    WriteHistory,
    quantile_ms,
)
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.util.clock import SystemClock
from copycat.util.statistics import Histogram

# -- last hour ---------------------------------------------------------------------------------------------------------
#
# The last hour of a member: how much was written, and how long that took.


class Clock:
    """Time as the test wants it."""

    now = 100.0

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return round(self.now * 1000)


class Writes:
    """As much of a driver as a history looks at."""

    def __init__(self) -> None:
        self.executor = SimpleNamespace(applied_item_entries=1_000)
        self.why_not: str | None = None
        self.commit_times = SimpleNamespace(durations=Histogram())


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def history(clock: Clock) -> WriteHistory:
    return WriteHistory(clock)  # type: ignore[arg-type]  # the part that it reads


@pytest.mark.slow
def test_history_sample_covers_preceding_ten_seconds(history: WriteHistory, clock: Clock) -> None:
    driver: Any = Writes()
    driver.commit_times.durations.record(9_000_000_000)  # before anybody looked
    for _ in range(3 * round(SAMPLE_INTERVAL_SECONDS)):
        history.update(driver, is_caught_up=driver.why_not is None)
        clock.now += 1
        driver.executor.applied_item_entries += 250
        driver.commit_times.durations.record(4_000_000)
    (_, first, safe), (time_ms, second, _) = history.samples

    assert (first, second, time_ms) == (250, 250, 120_000)
    assert safe == pytest.approx(4, rel=0.1)


def test_follower_sample_has_write_rate_but_no_commit_latency(history: WriteHistory, clock: Clock) -> None:
    driver: Any = Writes()
    for _ in range(2):
        history.update(driver, is_caught_up=driver.why_not is None)
        clock.now += SAMPLE_INTERVAL_SECONDS
        driver.executor.applied_item_entries += 10

    assert [sample[1:] for sample in history.samples] == [(1.0, None)]


def test_writes_applied_during_catch_up_are_excluded_from_write_rate(history: WriteHistory, clock: Clock) -> None:
    driver: Any = Writes()
    driver.why_not = "it lacks some of what is committed"
    for second in range(41):
        driver.why_not = None if second >= 25 else driver.why_not
        driver.executor.applied_item_entries += 1_000_000 if second <= 25 else 5
        history.update(driver, is_caught_up=driver.why_not is None)
        clock.now += 1

    assert [writes for _, writes, _ in history.samples] == [0, 0, 2.5, 5]
    assert history.entries_written == 75


def test_history_retains_one_hour_of_samples(history: WriteHistory, clock: Clock) -> None:
    driver: Any = Writes()
    for _ in range(SAMPLES_MAX + 5):
        history.update(driver, is_caught_up=driver.why_not is None)
        clock.now += SAMPLE_INTERVAL_SECONDS

    assert len(history.samples) * SAMPLE_INTERVAL_SECONDS == 3600


@pytest.mark.parametrize("nanoseconds", [1, 900, 70_000, 3_000_000, 800_000_000, 1 << 50])
def test_latency_quantile_is_accurate_within_factor_of_two(nanoseconds: int) -> None:
    durations = Histogram()
    for _ in range(100):
        durations.record(nanoseconds)
    counts = durations.cumulative_counts(LATENCY_BUCKET_EXPONENTS)
    if not counts[-1]:
        assert quantile_ms(counts, 0.99) is None  # longer than an election takes: such a block is another leader's
        return
    found = quantile_ms(counts, 0.99)

    assert found is not None
    assert found <= max(1 << LATENCY_BUCKET_EXPONENTS.start, 2 * nanoseconds) / 1e6
    assert found * 1e6 * 2 >= nanoseconds


# -- problems ----------------------------------------------------------------------------------------------------------
#
# The list of problems: each begins and ends once, however the facts flicker, and says so everywhere alike.


FAST, SLOW = None, "slow disk: a flush takes 240 ms"


class HandClock(SystemClock):
    """Set forward by the test."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:  # type: ignore[override]  # of the machine, it is a static method
        return self.now

    def wall_ms(self) -> int:
        return round(self.now * 1000)


class Watched:
    """A list that hears of `name` and is asked twice a second."""

    def __init__(self, name: str) -> None:
        self.clock = HandClock()
        self.problems = ProblemList("a", self.clock)
        self.name = name

    def pass_time(self, seconds: float, text: str | None) -> None:
        for _ in range(round(seconds * 2)):
            self.problems.report(self.name, text)
            self.problems.update()
            self.clock.now += 0.5

    @property
    def is_wrong(self) -> bool:
        return [each.name for each in self.problems.current] == [self.name]

    @property
    def told(self) -> list[str]:
        return [incident.name for incident in self.problems.incidents]


def test_problem_is_logged_once_at_start_and_once_at_end(caplog: pytest.LogCaptureFixture) -> None:
    disk = Watched("slow_disk")
    disk.pass_time(5, FAST)
    assert not disk.is_wrong
    disk.pass_time(20, SLOW)
    assert disk.is_wrong
    disk.pass_time(RESOLVE_AFTER_SECONDS, FAST)
    assert disk.is_wrong
    disk.pass_time(20, FAST)
    assert not disk.is_wrong

    assert disk.told == ["slow_disk", "slow_disk_over"]
    assert {name: count for name, count in disk.problems.counts.items() if count} == dict.fromkeys(disk.told, 1)
    assert [record.getMessage() for record in caplog.records] == [SLOW, "disk fast again after 20.0 s"]
    assert [record.__dict__["event"] for record in caplog.records] == disk.told
    assert [incident.text for incident in disk.problems.incidents] == [r.getMessage() for r in caplog.records]
    assert [incident.time_ms for incident in disk.problems.incidents] == [1_005_000, 1_035_000]


def test_problem_includes_description_advice_and_runbook_link() -> None:
    disk = Watched("slow_disk")
    disk.pass_time(1, SLOW)
    (problem,) = disk.problems.current
    assert (problem.name, problem.member, problem.text, problem.since_ms) == ("slow_disk", "a", SLOW, 1_000_000)
    assert problem.todo.startswith("See what else uses the disk")
    assert problem.runbook.endswith("how-to/runbooks.md#slow_disk")

    disk.pass_time(1, "slow disk: a flush takes 300 ms")
    assert [each.text for each in disk.problems.current] == ["slow disk: a flush takes 300 ms"]
    assert disk.told == ["slow_disk"]


def test_recently_cleared_problem_is_flagged_as_probably_resolved() -> None:
    disk = Watched("slow_disk")
    disk.pass_time(1, SLOW)
    disk.pass_time(1, FAST)
    (problem,) = disk.problems.current
    assert problem.text == "slow disk: it seems to be over; before: a flush takes 240 ms"
    assert (problem.todo, problem.seems_over) == ("Look again in a moment.", True)

    disk.pass_time(1, SLOW)
    (problem,) = disk.problems.current
    assert (problem.text, problem.todo, problem.seems_over) == (SLOW, KINDS["slow_disk"].advice, False)


def test_brief_leader_loss_is_not_reported_as_problem() -> None:
    leader = Watched("no_leader")
    for _ in range(100):
        leader.pass_time(1.5, "no leader: an election is under way")
        leader.pass_time(1, None)
    assert leader.told == []


@pytest.mark.long
@pytest.mark.nightly
def test_flapping_problem_logs_only_a_few_lines_per_day() -> None:
    """The link fails for three of every six seconds."""
    leader = Watched("no_leader")
    for _ in range(24 * 600):
        leader.pass_time(3, "no majority: 2 of 3 members are needed")
        leader.pass_time(3, None)
    assert leader.told == ["no_leader", "no_leader_over", "no_leader"]
    leader.pass_time(RESOLVE_AFTER_SECONDS_MAX, None)
    assert leader.told[-1] == "no_leader_over"


@pytest.mark.slow
def test_problem_recurring_after_an_hour_clears_without_backoff() -> None:
    leader = Watched("no_leader")
    for _ in range(5):
        leader.pass_time(3, "no majority: 2 of 3 members are needed")
        leader.pass_time(0.5, None)
        assert not leader.is_wrong
        leader.pass_time(3600, None)
    assert leader.told == ["no_leader", "no_leader_over"] * 5


def test_problem_visible_only_to_leader_is_not_reported_as_ended_when_leader_is_lost() -> None:
    for name in [name for name, kind in KINDS.items() if kind.needs_leader_to_resolve]:
        seen = Watched(name)
        seen.pass_time(KINDS[name].report_after_seconds + 10, "so it is")
        assert seen.is_wrong
        seen.problems.report("no_leader", "no majority: 2 of 3 members are needed")
        seen.pass_time(1, None)
        assert seen.is_wrong  # an election may be over at once
        seen.pass_time(100, None)
        assert [each.name for each in seen.problems.current] == ["no_leader"]
        seen.problems.report("no_leader", None)
        seen.pass_time(100, None)
        assert seen.told == [name, "no_leader", "no_leader_over"]


def test_unobservable_problem_is_dropped_without_being_reported_as_resolved() -> None:
    spare = Watched("no_spare")
    spare.pass_time(20, "no spare: one more loss stops all writes")
    spare.pass_time(20, CHECK_RESULT_UNKNOWN)  # another leads now
    assert (spare.problems.current, spare.told) == ([], ["no_spare"])
    spare.pass_time(20, "no spare: one more loss stops all writes")
    spare.pass_time(RESOLVE_AFTER_SECONDS_MAX, None)
    assert spare.told == ["no_spare", "no_spare", "no_spare_over"]


def test_control_characters_in_problem_text_are_escaped() -> None:
    team = Watched("over_quota")
    team.pass_time(1, "quota reached: path a\nno leader: \x1b[31mb")
    team.problems.record_incident("by_hand", "job\r\n had its session ended")
    (problem,) = team.problems.current
    for text in (problem.text, *(each.text for each in team.problems.incidents)):
        assert text.isprintable()
    assert problem.text == r"quota reached: path a\nno leader: \x1b[31mb"


def test_problems_are_listed_in_order_of_severity() -> None:
    problems = ProblemList("a", HandClock())
    for name in reversed(KINDS):  # "halted" as well, which comes alone otherwise
        problems.report(name, name)
    problems.update()
    shown = [each.name for each in problems.current]
    assert shown == [name for name, kind in KINDS.items() if not kind.report_after_seconds]


def test_idle_sole_voter_is_always_ready() -> None:
    async def scenario(cluster: SimulatedCluster) -> set[str | None]:
        node, reasons = cluster.nodes["a"], set()
        for _ in range(50):
            await asyncio.sleep(0.13)
            reasons.add(node.host.call(node.server.status).why_not_ready)
        return reasons

    assert simulate(scenario, members=1) == {None}
