"""Tests of `Copycat.run_periodic`, in virtual time. A simulation starts at midnight UTC on 1 January 2026."""

import asyncio
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.coordination import DistributedLeaderElection, PeriodicRun, Retry
from copycat.errors import ConfigurationError, NoLeaderError, OverloadedError, ResourceTypeError
from copycat.periodic import JobSchedule
from tests.periodic.support import START, Workers, do_nothing, read_record, simulated
from tests.support.replicas import Replicas, connect


@pytest.mark.slow
@simulated
async def test_one_worker_runs_each_scheduled_time_and_records_it(workers: Workers) -> None:
    cc = await workers.add("w1")
    await workers.add("w2")
    await workers.sleep_until(21)

    assert workers.started == [("w1", 10), ("w1", 20)]
    record = await read_record(cc)
    assert (record.last_run, record.next_run) == (START + timedelta(seconds=20), START + timedelta(seconds=30))


@pytest.mark.slow
@simulated
async def test_run_of_killed_worker_is_repeated_and_later_runs_follow_in_order(workers: Workers) -> None:
    await workers.add("w1", every=2)
    await workers.add("w2", every=2)
    await workers.sleep_until(3)
    workers.run_seconds = 1
    await workers.sleep_until(4.5)
    workers.cluster.crash("w1")
    workers.run_seconds = 0
    await workers.sleep_until(13)

    assert workers.started[:3] == [("w1", 2), ("w1", 4), ("w2", 4)]
    assert workers.finished == [2, 4, 6, 8, 10, 12]


@pytest.mark.slow
@pytest.mark.parametrize(("coalesce", "expected"), [(False, [10, 20, 30, 40]), (True, [30, 40])])
def test_runs_missed_before_the_first_run_happen_after_a_restart(coalesce: bool, expected: list[int]) -> None:
    async def scenario(workers: Workers) -> None:
        await (await workers.add("w1")).close()
        assert await workers.tasks["w1"] is None
        await workers.sleep_until(35)
        await workers.add("w2", coalesce=coalesce)
        await workers.sleep_until(41)
        assert workers.finished == expected

    simulated(scenario)()


def test_overrun_delays_the_next_run_and_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(workers: Workers) -> None:
        workers.run_seconds = 5
        await workers.add("w1", every=2)
        await workers.sleep_until(6.5)
        assert workers.started == [("w1", 2)]
        workers.run_seconds = 0
        await workers.sleep_until(9)
        assert workers.finished == [2, 4, 6, 8]

    simulated(scenario)()
    assert ["took longer" in each.message for each in caplog.records if each.name == "copycat.periodic"] == [True]


@pytest.mark.slow
@simulated
async def test_run_that_raises_is_recorded_with_its_error_and_not_repeated(workers: Workers) -> None:
    workers.errors = [ValueError("no paper")]
    cc = await workers.add("w1")
    await workers.sleep_until(12.5)
    assert (await read_record(cc)).error == "ValueError: no paper"
    await workers.sleep_until(21)

    assert (workers.started, (await read_record(cc)).error) == ([("w1", 10), ("w1", 20)], None)


@pytest.mark.parametrize("how", ["close", "cancel"])
@pytest.mark.parametrize(
    ("stop_at", "shutdown_timeout", "expected"), [(10.5, 5, [10]), (12.5, 5, [10]), (12.5, 0, [10]), (13.5, 5, [])]
)
def test_run_that_raises_around_a_shutdown_is_repeated(
    how: str, stop_at: float, shutdown_timeout: float, expected: list[int]
) -> None:
    async def scenario(workers: Workers) -> None:
        workers.run_seconds = 1
        workers.errors = [ValueError("the dump was killed")]
        cc = await workers.add("w1", shutdown_timeout=shutdown_timeout)
        await workers.sleep_until(stop_at)
        if how == "close":
            await cc.close()
        else:
            workers.tasks["w1"].cancel()
        await workers.sleep_until(15)
        await workers.add("w2")
        await workers.sleep_until(16.9)  # too soon for the pause after a crash
        assert workers.finished == expected

    simulated(scenario)()


def test_failure_does_not_delay_the_next_run(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(workers: Workers) -> None:
        workers.errors = [ValueError()] * 3
        await workers.add("w1", every=1)
        await workers.sleep_until(4.3)
        assert ([second for _, second in workers.started], workers.finished) == ([1, 2, 3, 4], [4])

    simulated(scenario)()
    assert {each.levelname for each in caplog.records if each.name == "copycat.periodic"} == {"ERROR"}


@simulated
async def test_run_that_fails_because_of_the_cluster_is_retried(workers: Workers) -> None:
    workers.errors = [NoLeaderError("electing")]
    await workers.add("w1")
    await workers.sleep_until(13)

    assert workers.finished == [10]


@pytest.mark.slow
@simulated
async def test_retry_policy_applies_to_each_run(workers: Workers) -> None:
    workers.errors = [ValueError(), ConnectionError(), ValueError(), ValueError()]
    await workers.add("w1", retry=Retry(attempts=2))
    await workers.sleep_until(23)

    assert [second for _, second in workers.started] == [10, 10, 10, 20, 20]
    assert workers.finished == [20]


@pytest.mark.slow
@pytest.mark.parametrize(("restart", "expected"), [(18, [10, 21, 24, 27, 30]), (26, [10, 20, 27, 30])])
def test_changed_schedule_starts_now_but_keeps_a_due_run(restart: int, expected: list[int]) -> None:
    async def scenario(workers: Workers) -> None:
        cc = await workers.add("old")
        await workers.sleep_until(11)
        await cc.close()
        await workers.sleep_until(restart)
        await workers.add("new", every=3)
        await workers.sleep_until(31)
        assert workers.finished == expected

    simulated(scenario)()


@pytest.mark.slow
@simulated
async def test_clock_steps_and_skew_neither_skip_nor_repeat_a_run(workers: Workers) -> None:
    fast = await workers.add("w1")
    await workers.add("w2")
    workers.cluster.skew("w1", jump=25)
    await workers.sleep_until(4)
    assert workers.finished == [10, 20]
    workers.cluster.skew("w1", jump=-25)
    await workers.sleep_until(12)
    await fast.close()
    await workers.sleep_until(31)

    assert workers.started == [("w1", 10), ("w1", 20), ("w2", 30)]


@pytest.mark.slow
@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize(("ahead", "warnings"), [(30, 0), (9 * 3600, 1)])
def test_job_that_a_corrected_clock_stops_warns_once(
    has_run: bool, ahead: int, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    runs: list[PeriodicRun] = []

    async def job(run: PeriodicRun) -> None:
        runs.append(run)

    async def scenario(workers: Workers) -> None:
        cc = await workers.cluster.client("w1")
        workers.cluster.skew("w1", jump=ahead)
        workers.cluster.run_on("w1", cc.run_periodic("job", job, every=10))
        await workers.sleep_until(12 if has_run else 5)
        assert "future" not in caplog.text
        workers.cluster.skew("w1", jump=-ahead)
        await workers.sleep_until(25)

    simulated(scenario)()
    assert len(runs) == has_run
    assert caplog.text.count("waits until 2026-01-01 09:00") == caplog.text.count("future") == warnings


@pytest.mark.long
@simulated
async def test_job_outlasts_an_outage_that_began_before_its_call(workers: Workers) -> None:
    cc = await workers.cluster.client("w1", timeout=1)
    seconds: list[int] = []

    async def job(run: PeriodicRun) -> None:
        seconds.append(run.scheduled_at.second)

    heal = workers.cluster.isolate("w1")
    workers.cluster.run_on("w1", cc.run_periodic("job", job, every=10))
    await workers.sleep_until(3)
    heal()
    await workers.sleep_until(15)
    heal = workers.cluster.isolate("w1")
    await workers.sleep_until(35)
    assert seconds == [10]
    heal()
    await workers.sleep_until(51)

    assert seconds == [10, 20, 30, 40, 50]


@pytest.mark.long
@pytest.mark.parametrize("stop", ["close", "cancel"])
@pytest.mark.parametrize(("shutdown_timeout", "repeats"), [(5, []), (0.5, [("w2", 10)]), (0, [("w2", 10)])])
def test_shutdown_repeats_only_a_run_that_outlasts_the_timeout(
    stop: str, shutdown_timeout: float, repeats: list[tuple[str, int]]
) -> None:
    async def scenario(workers: Workers) -> None:
        workers.run_seconds = 2
        cc = await workers.add("w1", shutdown_timeout=shutdown_timeout)
        await workers.add("w2")
        await workers.sleep_until(11)
        if stop == "close":
            await cc.close()
        else:
            workers.tasks["w1"].cancel()
        await workers.sleep_until(14)
        assert workers.tasks["w1"].done()
        assert workers.tasks["w1"].cancelled() == (stop == "cancel")
        assert (workers.started, workers.finished) == ([("w1", 10), *repeats], [10])

    simulated(scenario)()


@pytest.mark.slow
@simulated
async def test_former_leader_that_finishes_late_does_not_overwrite_the_record(workers: Workers) -> None:
    async def ignore_the_loss(run: PeriodicRun) -> None:
        with suppress(asyncio.CancelledError):
            await workers.sleep_until(35)
        await workers.sleep_until(35)

    workers.cluster.run_on("w1", (await workers.cluster.client("w1")).run_periodic("job", ignore_the_loss, every=10))
    await workers.sleep_until(11)
    cc = await workers.add("w2")
    heal = workers.cluster.isolate("w1")
    await workers.sleep_until(25)
    heal()
    await workers.sleep_until(38)

    assert (workers.finished, (await read_record(cc)).last_run) == ([10, 20, 30], START + timedelta(seconds=30))


def test_refused_record_is_written_again_without_repeating_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_once(*_: object, **__: object) -> None:
        monkeypatch.undo()
        raise OverloadedError("the disk is full")

    async def scenario(workers: Workers) -> None:
        workers.run_seconds = 1
        cc = await workers.add("w1")
        await workers.sleep_until(10.5)
        monkeypatch.setattr(DistributedAtomicValue, "replace", refuse_once)
        await workers.sleep_until(13)
        assert (workers.finished, (await read_record(cc)).last_run) == ([10], START + timedelta(seconds=10))

    simulated(scenario)()


def local_times(cron: str, start: str, count: int) -> list[str]:
    schedule = JobSchedule(None, cron, "Europe/Rome")
    time = datetime.fromisoformat(start).astimezone(UTC)
    return [f"{(time := schedule.next_after(time)).astimezone(schedule.zone):%d %H:%M%z}" for _ in range(count)]


@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        ("30 2 * * *", "2026-03-28T12:00+01:00", ["29 03:00+0200", "30 02:30+0200"]),
        ("0,30 2 * * *", "2026-03-28T12:00+01:00", ["29 03:00+0200", "30 02:00+0200"]),
        ("30 * * * *", "2026-03-29T01:00+01:00", ["29 01:30+0100", "29 03:30+0200"]),
        ("30 2 * * *", "2026-10-24T12:00+02:00", ["25 02:30+0200", "26 02:30+0100"]),
        ("30 2 * * *", "2026-10-25T02:15+01:00", ["26 02:30+0100"]),
        ("30 * * * *", "2026-10-25T02:00+02:00", ["25 02:30+0200", "25 02:30+0100", "25 03:30+0100"]),
    ],
)
def test_cron_handles_both_changes_of_daylight_saving_time(cron: str, start: str, expected: list[str]) -> None:
    assert local_times(cron, start, len(expected)) == expected


@pytest.mark.parametrize("schedule", [(60, None, None), (None, "* * * * *", "Europe/Rome")])
def test_latest_due_time_is_found_after_years(schedule: tuple[float | None, str | None, str | None]) -> None:
    latest = START + timedelta(days=3000)
    for late in (0, 0.001, 59.999):
        assert JobSchedule(*schedule).latest_due(START, latest + timedelta(seconds=late)) == latest
    assert JobSchedule(*schedule).latest_due(START, START) == START


@pytest.mark.parametrize(
    ("alias", "expected"),
    [
        ("@hourly", "2026-01-01T01"),
        ("@daily", "2026-01-02T00"),
        ("@MIDNIGHT", "2026-01-02T00"),
        ("@weekly", "2026-01-04T00"),
        ("@monthly", "2026-02-01T00"),
        ("@yearly", "2027-01-01T00"),
        ("@annually", "2027-01-01T00"),
    ],
)
def test_cron_aliases_have_the_times_of_crontab(alias: str, expected: str) -> None:
    assert JobSchedule(None, alias, None).next_after(START) == datetime.fromisoformat(f"{expected}:00Z")


def test_other_spelling_of_a_schedule_is_no_change_of_schedule() -> None:
    assert JobSchedule(timedelta(minutes=1), None, None).description == JobSchedule(60, None, None).description
    assert JobSchedule(None, "@daily", None).description == JobSchedule(None, "0 0 * * *", None).description


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "either every"),
        ({"every": 1, "cron": "* * * * *"}, "not both"),
        ({"every": 0}, "at least 0.001"),
        ({"every": "1m"}, "seconds"),
        ({"every": 1, "timezone": "UTC"}, "no effect"),
        ({"every": 1, "retry": 3}, "a Retry"),
        ({"every": 1, "shutdown_timeout": -1}, "shutdown_timeout"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"every": timedelta(0)}, "at least 0.001"),
        ({"cron": "@reboot"}, "@daily"),
        ({"cron": "61 * * * *"}, "Bad minute"),
        ({"cron": "0 0 30 2 *"}, "invalid"),
        ({"cron": "*/60 2 * 3 0L", "timezone": "Europe/Rome"}, "no future time"),  # the hour that is always skipped
        ({"cron": "0 0 * * *", "timezone": "Europe/Atlantis"}, "Europe/Atlantis"),
        ({"cron": "0 0 * * *", "timezone": 1}, "a ZoneInfo"),
    ],
)
async def test_invalid_arguments_are_refused(options: dict[str, Any], message: str) -> None:
    async with await connect(Replicas(DistributedLeaderElection, DistributedAtomicValue)) as cc:
        with pytest.raises(ConfigurationError, match=message):
            await cc.run_periodic("job", do_nothing, **options)
        assert await cc.paths() == []


def test_missing_cronsim_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cronsim", None)
    with pytest.raises(ConfigurationError, match=r"\[cron\]"):
        JobSchedule(None, "* * * * *", None)


async def test_permanent_errors_reach_the_caller() -> None:
    plain: Any = print
    async with await connect(Replicas(DistributedLeaderElection, DistributedAtomicValue)) as cc:
        await cc.create("value", DistributedAtomicValue)
        with pytest.raises(ResourceTypeError):
            await cc.run_periodic("value", do_nothing, every=1)
        with pytest.raises(TypeError, match="async def"):
            await cc.run_periodic("job", plain, every=0.001)


async def test_stop_during_a_run_on_in_memory_replicas_is_no_crash(caplog: pytest.LogCaptureFixture) -> None:
    began = asyncio.Event()

    async def work(_run: PeriodicRun) -> None:
        began.set()
        await asyncio.Event().wait()

    async with await connect(Replicas(DistributedLeaderElection, DistributedAtomicValue)) as cc:
        job = asyncio.create_task(cc.run_periodic("job", work, every=0.001))
        await began.wait()
        job.cancel()
        with pytest.raises(asyncio.CancelledError):
            await job

        record = await read_record(cc)
        assert record.current is not None
        assert not record.current.unreported_epochs
    assert "raised" not in caplog.text
