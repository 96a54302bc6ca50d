"""The soak test passes on a healthy cluster, and each of its checks can fail."""

import asyncio
import os
import signal
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tools.soak import __main__ as program
from tools.soak.bank import Bank
from tools.soak.checks import CounterBounds, FinishedItems, RequiredEvent, SoakError, check_log, missing_events
from tools.soak.cluster import Certificates, SoakCluster
from tools.soak.load import APP_USER, GUEST_USER, Load, etcd_key, probe_unauthorized_access
from tools.soak.plan import Plan
from tools.soak.run import Report, Soak

from copycat.access import Right
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue
from tests.support import forked

HOUR = Plan(seconds=3600, scale=1, seed=1)
TINY = Plan(seconds=2, scale=0.002, seed=1)


@pytest.fixture(autouse=True)
def start_servers_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SoakCluster, "_popen", staticmethod(forked.Popen))


def test_hour_long_plan_has_the_expected_workload_size() -> None:
    assert (HOUR.entries, HOUR.maps, HOUR.backup_interval) == (500_000, 3_000, 20)


def counter_at_two() -> CounterBounds:
    increments = CounterBounds("map")
    for value in (1, 2):
        increments.record_sent(7)
        increments.record_acknowledged(7, value)
    return increments


@pytest.mark.parametrize(
    ("values", "message"), [({7: 1}, "lost"), ({}, "lost"), ({7: 3}, "repeated"), ({7: 2, 8: 1}, "repeated")]
)
def test_verification_fails_on_a_wrong_final_counter_value(values: dict[int, int], message: str) -> None:
    with pytest.raises(SoakError, match=message):
        counter_at_two().verify(values)


@pytest.mark.parametrize(("value", "message"), [(2, "lost"), (4, "repeated")])
def test_wrong_increment_result_fails_immediately(value: int, message: str) -> None:
    increments = counter_at_two()
    increments.record_sent(7)

    with pytest.raises(SoakError, match=message):
        increments.record_acknowledged(7, value)


def test_indeterminate_write_may_apply_late_but_a_refused_write_may_not() -> None:
    increments = counter_at_two()
    increments.record_sent(7)  # never answered
    increments.record_sent(7)
    increments.record_not_applied(7)
    increments.record_sent(7)
    increments.record_acknowledged(7, 3)

    increments.verify({7: 3})
    increments.verify({7: 4})
    with pytest.raises(SoakError, match="refused"):
        increments.verify({7: 5})


def test_verification_fails_if_a_finished_item_is_redelivered_or_not_completed_exactly_once() -> None:
    finished = FinishedItems()
    finished.check_not_finished(5)
    finished.check_not_finished(5)  # the first worker was lost
    finished.items.add(5)
    finished.verify({5: 1})

    with pytest.raises(SoakError, match="handed out again"):
        finished.check_not_finished(5)
    for completions in ({}, {5: 2}):
        with pytest.raises(SoakError, match="not once"):
            finished.verify(completions)


@pytest.mark.parametrize("ingredient", RequiredEvent)
def test_missing_ingredients_reports_any_activity_that_never_occurred(ingredient: RequiredEvent) -> None:
    counts = dict.fromkeys(RequiredEvent, 10_000)
    assert missing_events(HOUR, counts) == {}

    del counts[ingredient]

    assert list(missing_events(HOUR, counts)) == [ingredient]


def test_hour_long_plan_requires_a_minimum_number_of_backups() -> None:
    counts = dict.fromkeys(RequiredEvent, 10_000) | {RequiredEvent.BACKUPS: 5}

    assert missing_events(HOUR, counts) == {RequiredEvent.BACKUPS: 36}


@pytest.mark.parametrize(
    "line",
    [
        "CRITICAL copycat.raft.server.server: member a cannot go on: one snapshot is written at a time",
        "ERROR copycat.raft.server.checks.state_checks: the state of member b at index 9 is not the majority's: 'jobs'",
        "ERROR copycat.raft.server.status: states differ at index 9, and more members must report",
    ],
)
def test_check_log_fails_on_a_logged_halt_or_divergence(line: str) -> None:
    check_log("a", ["2026-01-01 12:00:00,000 WARNING copycat.raft.server.status: slow disk"])

    with pytest.raises(SoakError, match="member a logged"):
        check_log("a", [f"2026-01-01 12:00:00,000 {line}"])


@pytest.mark.parametrize(("failures", "status"), [([], 0), (["a write was lost"], 1)])
def test_only_a_failed_run_exits_with_1_and_keeps_its_directory(
    failures: list[str],
    status: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def soak(_directory: Path, _plan: Plan) -> Report:
        return Report(failures=failures, seconds=1.0)

    monkeypatch.setattr(program, "soak", soak)
    monkeypatch.setattr(program, "configure_logging", lambda _directory: None)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    assert program.main([]) == status
    assert len(list(tmp_path.iterdir())) == status
    assert ("FAILED: a write was lost" in capsys.readouterr().out) == bool(failures)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[SoakCluster]:
    """One real server."""
    servers = SoakCluster(tmp_path / "members", 1, TINY, Certificates(tmp_path / "certificates"))
    try:
        await servers.open()
        await servers.wait_for_leader()
        yield servers
    finally:
        await servers.close()


@pytest.mark.long
@pytest.mark.process
async def test_crashing_a_member_that_has_already_exited_fails_the_run(cluster: SoakCluster) -> None:
    process_id = cluster.process_id("a")
    os.kill(process_id, signal.SIGKILL)
    await asyncio.to_thread(os.waitid, os.P_PID, process_id, os.WEXITED | os.WNOWAIT)

    with pytest.raises(SoakError, match="a ended by itself"):
        cluster.crash(["a"])


@pytest.mark.long
@pytest.mark.process
async def test_verification_detects_changes_made_outside_the_workload(cluster: SoakCluster) -> None:
    load = Load(cluster, TINY)

    async def fails(message: str) -> None:
        with pytest.raises(SoakError, match=message):
            await load.verify(cluster)

    try:
        await load.prepare()
        await load.verify(cluster)
        # Each change is one that the verification looks for earlier than the changes before it.
        async with cluster.client("admin") as admin:
            await admin.access.grant(GUEST_USER, "shop", Right.READ, prepare=True)
            await fails("admitted the user 'guest'$")
            await admin.access.grant(GUEST_USER, "etcd", Right.READ, prepare=True)
            with pytest.raises(SoakError, match="admitted the user 'guest' at its port for etcd"):
                await probe_unauthorized_access(cluster, "a", GUEST_USER)
            await cluster.call_etcd("a", APP_USER, "kv/put", {"key": etcd_key("counter/1")})
            await fails("etcd: a write was repeated")
            await (await admin.get("jobs", DistributedQueue[int])).put(1)
            await fails("queue: it has items again")
            await (await admin.get("bank", Bank)).deposit(1)
            await fails("state machine: a write was repeated")
            await load.increment_map()
            await (await admin.get("shop/counters", DistributedMap[int, int])).clear()
            await fails("map: an acknowledged write was lost")
            await (await admin.get("shop/0", DistributedMap[int, str])).remove(0)
            await fails("map shop/0")
    finally:
        await load.close()


@pytest.mark.nightly
@pytest.mark.long
@pytest.mark.process
async def test_small_soak_run_passes_and_exercises_every_activity(tmp_path: Path) -> None:
    report = await Soak(tmp_path, TINY).run()

    assert report.failures == []
    assert all(report.counts[ingredient] for ingredient in RequiredEvent)
    assert report.checks
