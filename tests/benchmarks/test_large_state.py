"""Smoke test that runs the `large_state` scaling benchmark at a tiny scale, without asserting on timings."""

import sys
from pathlib import Path

import pytest
from benchmarks.cases.cluster import large_state
from benchmarks.harness.benchmark import Options, run

from copycat.testing.processes import LocalCluster
from tests.support import forked

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]


@pytest.mark.nightly
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a process takes")
async def test_large_state_benchmark_reports_memory_restart_time_and_latency_for_each_case(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LocalCluster, "_popen", staticmethod(forked.Popen))
    report = await run(large_state.BENCHMARK, Options(directory=tmp_path, rounds=1, seconds=0.05, tiny=True), print)

    assert report["notes"] == []
    assert len(report["results"]) == len(large_state.DATASETS)
    for result in report["results"]:
        assert result["mib"] > 0
        assert result["restart_s"] > 0
        assert 0 < result["median_ms"] <= result["worst_ms"]
