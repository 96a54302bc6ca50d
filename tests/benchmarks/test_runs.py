"""Smoke tests that run each benchmark at a tiny scale, without asserting on timings."""

import shlex
import sys
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from benchmarks.__main__ import ROOT, main
from benchmarks.cases.checkouts import regressions, takeover, writes
from benchmarks.cases.cluster import (
    commands,
    failover,
    gateway,
    latency,
    locks,
    ratios,
    reads,
    scale,
    sessions,
    sustained,
    tls,
    topics,
)
from benchmarks.cases.host import cache, cache_growth, calls, startup, threads
from benchmarks.cases.micro import contention, core, etcd, resources, serializer, storage, wire
from benchmarks.harness import cluster, hosts
from benchmarks.harness.baseline import baseline_cases
from benchmarks.harness.benchmark import Benchmark, BenchmarkError, Options, run
from benchmarks.harness.micro import time_loops

from copycat.cli import bench_client
from copycat.testing.processes import LocalCluster
from tests.benchmarks import forked_client
from tests.support import forked

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

CEILING = """
import json, sys
assert sys.argv[1:] == ["--flush", "inline", "16", "0.05", "100", "--clients", "2", "--dir", sys.argv[-1]], sys.argv
print(json.dumps({"rate": 1000, "p50_ms": 1.5, "p99_ms": 3.0, "servers_us": 9.0}))
"""


class Shared(LocalCluster):
    """One cluster for all: only members that are named are killed, until `end`."""

    def command(self, name: str) -> list[str]:
        # A case is discarded if the leader changes, so a busy host must not cause an election.
        return [*super().command(name), "--election-timeout", "3000"]

    def start(self, names: Iterable[str] | None = None) -> None:
        if names is not None or not self._processes:
            super().start(names)

    def kill(self, names: Iterable[str] | None = None) -> None:
        if names is not None:
            super().kill(names)

    def end(self) -> None:
        super().kill()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shared]:
    servers = Shared(tmp_path_factory.mktemp("cluster"))
    yield servers
    servers.end()


@pytest.fixture(autouse=True)
def _one_cluster(shared: Shared, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalCluster, "_popen", staticmethod(forked.Popen))
    for module in (bench_client, gateway, hosts, locks, sessions, topics):
        monkeypatch.setattr(module, "spawn", forked_client.spawn)
    for module in (cluster, startup):
        monkeypatch.setattr(module, "LocalCluster", lambda directory, size=3: shared)


def tiny(directory: Path, **more: Any) -> Options:
    return Options(directory=directory, rounds=1, seconds=0.05, tiny=True, **more)


@pytest.mark.parametrize(
    "benchmark",
    [
        commands.BENCHMARK,
        reads.BENCHMARK,
        latency.BENCHMARK,
        locks.BENCHMARK,
        failover.BENCHMARK,
        sessions.BENCHMARK,
        topics.BENCHMARK,
        resources.BENCHMARK,
        scale.BENCHMARK,
        contention.BENCHMARK,
        sustained.BENCHMARK,
        startup.BENCHMARK,
        threads.BENCHMARK,
        calls.BENCHMARK,
        cache.BENCHMARK,
        cache_growth.BENCHMARK,
        tls.BENCHMARK,
        gateway.BENCHMARK,
    ],
    ids=lambda benchmark: benchmark.name,
)
@pytest.mark.nightly
async def test_benchmark_produces_a_result_for_every_case(
    benchmark: Benchmark, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if benchmark is failover.BENCHMARK:
        # It waits for elections, so it gets a cluster of its own with the default timeout.
        monkeypatch.setattr(cluster, "LocalCluster", LocalCluster)
    keys = [column.key for column in benchmark.columns]
    seconds = 0.005 if benchmark is calls.BENCHMARK else 0.05  # it has about fifty cases

    report = await run(benchmark, replace(tiny(tmp_path), seconds=seconds), lambda _: None)

    missed = [each for each in report["results"] if all(each.get(key) is None for key in keys)]
    assert report["results"]
    assert not missed, report
    assert any(result.get(benchmark.chart.column.key) is not None for result in report["results"])


@pytest.mark.parametrize(
    ("only", "row"),
    [("put, 1", "put, 1,024 at once"), pytest.param("lock", "lock and unlock", marks=pytest.mark.nightly)],
)
async def test_writes_benchmark_compares_two_checkouts(only: str, row: str, tmp_path: Path) -> None:
    report = await run(writes.BENCHMARK, tiny(tmp_path, other_checkout=ROOT, only=f"directory, {only}"), lambda _: None)

    assert report["ratios"][0]["ratio"] == f"shared directory, {row}, µs for each: this / other"
    assert report["ratios"][0]["median"] > 0


@pytest.mark.nightly
@pytest.mark.parametrize("row", ["calls, add", "peers, lock and unlock, 1"])
async def test_regressions_benchmark_compares_two_checkouts(row: str, tmp_path: Path) -> None:
    report = await run(regressions.BENCHMARK, tiny(tmp_path, other_checkout=ROOT, only=row), lambda _: None)

    assert [each["ratio"] for each in report["ratios"]] == [f"{row}: this / other"]


async def test_takeover_benchmark_writes_again_after_it_kills_the_keeper(tmp_path: Path) -> None:
    report = await run(takeover.BENCHMARK, tiny(tmp_path, only="one put"), lambda _: None)

    assert [result["seconds"] > 0 for result in report["results"]] == [True]


@pytest.mark.nightly
@pytest.mark.parametrize("only", ["live keys", "sessions", "serializable"])
async def test_ratios_benchmark_measures_throughput_of_the_selected_cases(only: str, tmp_path: Path) -> None:
    report = await run(ratios.BENCHMARK, tiny(tmp_path, only=only), lambda _: None)

    assert all(result["per_second"] > 0 for result in report["results"])
    assert [each["ratio"] for each in report["ratios"]] == (
        ["p99, 600,000 live keys / none"] if only == "live keys" else []
    )


@pytest.mark.parametrize("module", [storage, wire, serializer, core, etcd], ids=lambda module: module.__name__)
def test_every_microbenchmark_timer_can_run_repeatedly(module: Any) -> None:
    for timer in module.TIMERS.values():
        assert time_loops(2, timer) > 0


async def test_serializer_benchmark_times_a_case_with_pyperf(tmp_path: Path) -> None:
    report = await run(serializer.BENCHMARK, tiny(tmp_path, only="encode key, str"), lambda _: None)

    assert [result["us"] > 0 for result in report["results"]] == [True]


async def test_ceiling_case_runs_an_external_program_and_parses_its_output(tmp_path: Path) -> None:
    program = tmp_path / "ceiling.py"
    program.write_text(CEILING)
    options = tiny(tmp_path, ceiling=(str(program), "--flush", "inline"))
    (case,) = baseline_cases(options, "least", 16, clients=2)

    assert await case.measure() == {
        "per_second": 1000,
        "median_ms": 1.5,
        "p99_ms": 3.0,
        "cpu_us_leader": None,
        "cpu_us_follower": None,
        "cpu_us_servers": 9.0,
        "cpu_us_client": None,
    }
    assert baseline_cases(tiny(tmp_path), "least", 16) == []
    (failing,) = baseline_cases(options, "least", 17)
    with pytest.raises(BenchmarkError, match="ended with exit status 1"):
        await failing.measure()


async def test_ceiling_program_reports_throughput_and_latency_and_leaves_no_files(tmp_path: Path) -> None:
    options = tiny(tmp_path, ceiling=(str(ROOT / "benchmarks" / "ceiling.py"), "--flush", "inline"))
    (case,) = baseline_cases(options, "least", 16, clients=2)
    found = await case.measure()

    assert {name for name, figure in found.items() if figure is None} <= {each for each in found if "cpu" in each}
    assert found["per_second"] > 0
    assert 0 < found["median_ms"] <= found["p99_ms"]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.nightly
def test_command_line_writes_result_files_and_prints_the_report(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments = ["startup", "--tiny", "--rounds", "1", "--only", "import asyncio", "--out", str(tmp_path)]
    monkeypatch.setattr(sys, "argv", ["benchmarks", *arguments])

    assert main() == 0

    assert sorted(path.name for path in tmp_path.iterdir()) == ["startup.json", "startup.svg"]
    assert f"`python -m benchmarks {shlex.join(arguments[:-2])}`" in capsys.readouterr().out
    assert main(["startup", "--only", "nothing"]) == 1
    assert "benchmarks: startup: there is nothing to measure" in capsys.readouterr().err
