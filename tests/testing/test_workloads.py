"""Tests that client workloads are checked by their recorded history, wherever they ran."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from copycat.coordination import DistributedQueue, Retry
from copycat.raft.client.options import TIMEOUT_SECONDS
from copycat.testing import SimulatedCluster, simulate
from copycat.testing.history import read
from copycat.testing.recorder import Recorder
from copycat.testing.simulator.loop import SimulatedClock
from copycat_trials.seeds.knobs import override_knobs
from copycat_trials.seeds.run import Settings, run_seed
from copycat_trials.seeds.settings import OPTIONAL_WORKLOADS
from copycat_trials.workload.rights import open_unprivileged_client
from copycat_trials.workload.watching import WatchWorkload, _consistency_violations
from copycat_trials.workload.work import OBSERVATIONS_PATH_SUFFIX, WorkloadContext
from copycat_trials.workload.workers import NORMAL_QUEUE_PATH, WorkersWorkload
from copycat_trials.workload.workload import BURST_WORKLOAD, MACHINES, STANDARD_WORKLOADS, WorkloadRunner, run_checkers

pytestmark = pytest.mark.simulation

KINDS = ("ledger", "value", "lock", "topic", "reads", "watch")
"""Some that make notes of every sort."""


@pytest.mark.nightly_after(4)
@pytest.mark.long
@pytest.mark.parametrize("kind", [*STANDARD_WORKLOADS, *OPTIONAL_WORKLOADS])
def test_each_check_of_a_workload_examines_something(kind):
    # Some workloads record no calls, and the simulation needs answered calls to see that the cluster works.
    settings = Settings(work=tuple(sorted({kind, "value"})), faults=(), pace=1.0)

    report = run_seed(0, seconds=20, settings=settings)

    assert report.problems == []
    del report.checked["unknown verdicts"]
    idle = [name for name, count in report.checked.items() if not count]
    assert [name for name in idle if not name.startswith(f"{BURST_WORKLOAD}:")] == []  # only a fault starts a burst


@pytest.mark.long
def test_history_read_from_a_file_gets_the_same_verdict(tmp_path: Path) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        site = WorkloadContext(cluster, Recorder(clock=SimulatedClock(lambda: cluster.now)), pace=0.3)
        workload = WorkloadRunner(site, KINDS)
        for name in ("ann", "bob"):
            await workload.start_client(name)
        await cluster.until(lambda: cluster.now > 1.5, 10, "some work")
        workload.stop()
        await cluster.until(lambda: not workload.active_clients, 60, "calls to end")
        judges = await cluster.client()
        await workload.send_final_messages(judges)
        await workload.read_final_state(judges)
        await cluster.until(workload.have_all_events_arrived, 60, "events to be heard")

        found = workload.run_checks()
        site.recorder.history.write(tmp_path / "history.jsonl")

        assert run_checkers(read(tmp_path / "history.jsonl"), KINDS) == found
        assert [check.name for check in found if not check.has_passed] == []

    simulate(scenario, members=1, resources=MACHINES)


@pytest.mark.slow
def test_open_guest_retries_until_the_cluster_is_available() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.client("ann")
        cluster.crash(*cluster.nodes)
        opening = asyncio.ensure_future(open_unprivileged_client(cluster, "ann", "ann-guest"))
        await asyncio.sleep(2 * TIMEOUT_SECONDS)  # so the first tries were in vain
        cluster.start(*cluster.nodes)

        guest = await asyncio.wait_for(opening, 2 * TIMEOUT_SECONDS)
        assert (await guest.status())["leader"] == "a"

    simulate(scenario, members=1, resources=MACHINES)


@pytest.mark.parametrize(
    ("expiring", "copies", "violation_count"),
    [
        pytest.param({"x"}, [(5, {}, True), (6, {"b": "y"}, False)], 0, id="expired before the mirror was loaded"),
        pytest.param(set(), [(5, {}, True)], 1, id="no time to live"),
        pytest.param({"x"}, [(5, {"a": "x"}, True), (6, {"b": "y"}, False)], 1, id="dropped without a removal"),
        pytest.param({"y"}, [(5, {"a": "x"}, True), (6, {"a": "x"}, False)], 1, id="a later write is missed"),
    ],
)
def test_mirror_may_lack_only_entries_that_had_expired_when_it_was_loaded(expiring, copies, violation_count) -> None:
    seen = {"ann": [(5, [("a", None, "x")]), (6, [("b", None, "y")]), (7, [("a", "x", None)])]}
    observed = [("bob", version, entries.items(), is_new) for version, entries, is_new in copies]

    assert len(list(_consistency_violations(seen, observed, expiring))) == violation_count


@pytest.mark.parametrize(("entries", "has_passed"), [({"a": "x"}, True), ({}, False)])
def test_mirrors_are_checked_in_a_history_of_an_earlier_release(entries, has_passed) -> None:
    recorder = Recorder()
    notes = recorder.caller(f"{WatchWorkload.path}/notes")
    for name, value in [("change", ["ann", 5, [["a", None, "x"]]]), ("copy", ["bob", 5, entries])]:
        notes.invoke(name)
        notes.ok(value)

    assert [check.has_passed for check in WatchWorkload.check_history(recorder.history)] == [True, has_passed]


@pytest.mark.parametrize(
    ("events", "count", "has_passed"),
    [
        (["put", "heard", "repeated"], 1, True),  # the repeated put has replaced the dead item
        (["put", "heard"], 1, False),
        (["heard", "repeated"], 0, False),
        (["put", "repeated"], 2, False),
        (["put", "repeated", "left"], 1, False),
        (["put", "repeated", "replaced"], 1, False),  # the put has returned True for a duplicate
        (["put", "repeated", "heard", "replaced"], 1, True),
        (["put", "repeated", "replaced", "unwatched"], 1, True),
    ],
)
def test_dead_item_may_disappear_only_if_a_repeated_put_replaces_it(events, count, has_passed):
    recorder = Recorder(clock=SimulatedClock(lambda: 0.0))
    observer = recorder.caller(WorkersWorkload.path + OBSERVATIONS_PATH_SUFFIX)
    for name, value in [*((name, "good-1") for name in events), ("counted", {"good-1": count} if count else {})]:
        observer.invoke(name)
        observer.ok(value)

    (result,) = WorkersWorkload.check_history(recorder.history)

    assert result.has_passed == has_passed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "violation_count"),
    [
        (["put", "put"], 0),
        (["put", "fail", "put"], 0),  # the second put replaces the dead item
        (["put", "copy"], 1),
        (["put", "fail", "copy"], 1),
        (["put", "fail", "copy", "fail"], 1),
    ],
)
def test_item_that_is_still_queued_twice_is_a_violation(steps, violation_count):
    async def scenario(cluster: SimulatedCluster) -> None:
        recorder = Recorder(clock=SimulatedClock(lambda: cluster.now))
        workload = WorkersWorkload(WorkloadContext(cluster, recorder, pace=0.3))
        client = await cluster.client()
        queue = await workload.create_when_supported(client, NORMAL_QUEUE_PATH, DistributedQueue[str])
        for step in steps:
            if step == "fail":
                with suppress(ValueError):
                    async with queue.take(retry=Retry(attempts=1)):
                        raise ValueError("a poison item")
            else:
                await queue.put("bad-1", id="bad-1" if step == "put" else None)

        await workload.read_final_state(client)

        (result,) = WorkersWorkload.check_history(recorder.history)
        assert len(result.breaches) == violation_count

    with override_knobs(["queue-page-items=2"]):
        simulate(scenario, members=1, resources=MACHINES)
