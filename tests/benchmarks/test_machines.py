"""Smoke tests that run the benchmark `machines` at a tiny scale, without asserting on timings."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from benchmarks.cases.host import machines
from benchmarks.harness.benchmark import Options, run
from benchmarks.workers.shops.on_copycat import COMMANDS_PER_CHECK, mean_us_until_snapshot, newest_snapshot
from benchmarks.workers.shops.workload import Job, total_mib

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a process's peak memory")

SNAPSHOT_RESULTS = {"pause_ms", "snapshot_ms", "snapshot_mib"}
INDEXED_RESULTS = SNAPSHOT_RESULTS | {"start_ms", "mib"}
ALL_RESULTS = INDEXED_RESULTS | {"command_us", "query_us", "repeated_us"}
BLOCKING_RESULTS = {"command_us", "query_us", "lock_us"}
EXPECTED_RESULTS = {
    "Copycat": [ALL_RESULTS, INDEXED_RESULTS, SNAPSHOT_RESULTS, INDEXED_RESULTS, SNAPSHOT_RESULTS, BLOCKING_RESULTS],
    "PySyncObj": [ALL_RESULTS, INDEXED_RESULTS],
    "Redis": [ALL_RESULTS],
    "SQLite": [ALL_RESULTS - SNAPSHOT_RESULTS],
}


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("system", EXPECTED_RESULTS)
@pytest.mark.nightly
async def test_each_shop_reports_its_results_and_leaves_no_files(system: str, tmp_path: Path) -> None:
    for peer in machines.PEERS:
        if peer.name == system and (why := peer.skip_reason()) is not None:
            pytest.skip(why)
    options = Options(directory=tmp_path, rounds=1, seconds=0.05, tiny=True, only=f"{system}:")

    report = await run(machines.BENCHMARK, options, lambda _: None)

    assert [result.keys() - {"case"} for result in report["results"]] == EXPECTED_RESULTS[system]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.long
async def test_pickled_shop_stores_its_orders_with_pickle(tmp_path: Path) -> None:
    variant = {"is_indexed": False, "is_pickled": True, "forks": False, "until_snapshot": False}

    await machines.run_shop("Copycat", Job(phase="fill", directory=str(tmp_path), size=5, calls=1, **variant))

    assert b"\x8c\x0dorder-0000003" in newest_snapshot(tmp_path).read_bytes()  # pickle's SHORT_BINUNICODE


@pytest.mark.slow
def test_memory_includes_child_processes() -> None:
    program = [sys.executable, "-c", "data = b'x' * (100 << 20); print(flush=True); open(0).read()"]
    before = total_mib(os.getpid())
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        assert total_mib(os.getpid()) - before > 80


async def test_missing_peer_is_left_out_with_a_note(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machines, "PEERS", [replace(machines.PEERS[0], library="no_such_library")])

    async with machines.prepare(Options(directory=tmp_path, tiny=True)) as plan:
        assert [case.name.partition(":")[0] for case in plan.cases] == ["Copycat"] * 6
        assert plan.notes[-1].startswith("PySyncObj was left out")


async def test_commands_are_timed_until_the_next_snapshot_is_complete(tmp_path: Path) -> None:
    files = {10: "2.snapshot.tmp", COMMANDS_PER_CHECK + 10: "2.snapshot"}
    (tmp_path / "1.snapshot").touch()
    calls = 0

    async def call() -> None:
        nonlocal calls
        calls += 1
        if calls in files:
            (tmp_path / files[calls]).touch()

    await mean_us_until_snapshot(call, tmp_path)

    assert calls == 2 * COMMANDS_PER_CHECK
