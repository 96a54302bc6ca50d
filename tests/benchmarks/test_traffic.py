"""Tests of the open-loop load, and of the benchmark `traffic`."""

import asyncio
import json
import math
import re
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from benchmarks.cases.cluster import traffic
from benchmarks.harness.benchmark import BenchmarkError, Options, run
from benchmarks.harness.peer_servers import ETCD, REDIS
from benchmarks.reporting.charts import curve_chart
from benchmarks.reporting.performance_page import fill_summary_tables
from benchmarks.workers import traffic_client
from benchmarks.workers.open_loop import offer_load, percentile_ms

from copycat.testing.simulator.loop import VirtualLoop


def offer_in_virtual_time(call: Any, arrivals: list[float], **options: Any) -> list[float]:
    async def offer() -> list[float]:
        loop = asyncio.get_running_loop()
        return await offer_load(call, [loop.time() + each for each in arrivals], clock=loop.time, **options)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(offer())


def test_calls_arrive_while_earlier_calls_wait_and_their_backlog_counts() -> None:
    server = asyncio.Lock()

    async def call(number: int) -> None:
        async with server:
            await asyncio.sleep(3)

    assert offer_in_virtual_time(call, [1, 2, 3], timeout=60) == pytest.approx([3, 5, 7], abs=0.01)


def test_latency_of_a_call_that_starts_late_counts_from_its_arrival() -> None:
    assert offer_in_virtual_time(asyncio.sleep, [-5, 0], timeout=60) == pytest.approx([5, 1], abs=0.01)


def test_failed_and_unanswered_calls_count_against_the_percentile() -> None:
    async def call(number: int) -> None:
        if number == 0:
            raise ConnectionError
        await asyncio.sleep(100 if number == 1 else 0.5)

    latencies = offer_in_virtual_time(call, [0] * 100, timeout=2, failures=(ConnectionError,))

    assert latencies[:3] == pytest.approx([math.inf, math.inf, 0.5])
    assert [percentile_ms(latencies, each, timeout=2) for each in (500, 990)] == pytest.approx([500, 2000])
    with pytest.raises(ExceptionGroup):
        offer_in_virtual_time(call, [0], timeout=2)


@pytest.mark.parametrize("is_equal", [True, False])
async def test_reader_compares_its_mirror_with_the_store(is_equal: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(traffic_client, "MIRROR_TIMEOUT_SECONDS", -1.0)

    async def read_all() -> dict[bytes, bytes]:
        return {b"key": b"new"}

    mirror = {b"key": b"new" if is_equal else b"old"}
    store = traffic_client.Store(get=None, put=None, read_all=read_all, mirror=mirror, failures=())

    found = await traffic_client.Client(store, traffic_client.READER, [0.25]).check_mirror()

    assert found == {"is_equal": is_equal, "lag_p99_ms": 250}


async def measure_fake_ladder(p99_ms: dict[int, list[Any]], directory: Path, monkeypatch: Any) -> dict[str, Any]:
    """Run three rounds of one system, whose steps have the given percentiles or errors, and no others."""

    async def start(self: traffic.Ladder) -> None:
        pass

    async def offer(self: traffic.Ladder, load: int, seconds: float) -> dict[str, float]:
        if isinstance(found := p99_ms[load].pop(0), Exception):
            raise found
        return {"p99_ms": found, "write_p99_ms": 1.0}

    monkeypatch.setattr(traffic.Ladder, "_start", start)
    monkeypatch.setattr(traffic.Ladder, "_offer", offer)
    options = Options(directory=directory, rounds=3, seconds=0.001, only=traffic.CLUSTER)
    report = await run(traffic.BENCHMARK, options, lambda _: None)
    assert not any(p99_ms.values())
    return report


async def test_ladder_ends_at_the_step_that_fails_in_most_rounds(tmp_path: Path, monkeypatch: Any) -> None:
    p99_ms = {500: [900, 5, 7], 1_000: [60, 70], 2_000: [2_000, 2_000]}  # one stall ends only the first round

    report = await measure_fake_ladder(p99_ms, tmp_path, monkeypatch)

    assert [result["p99_ms"] for result in report["results"]] == [7, 65, 2_000]
    assert report["notes"][-1].endswith(f"below 50 ms: {traffic.CLUSTER}: 500.")


async def test_wrong_mirror_ends_the_ladder_and_makes_the_report_incomplete(tmp_path: Path, monkeypatch: Any) -> None:
    report = await measure_fake_ladder({500: [BenchmarkError("the mirror differs")] * 3}, tmp_path, monkeypatch)

    assert report["results"] == [{"case": f"{traffic.CLUSTER} 500"}]
    assert f"{traffic.CLUSTER} 500 was not measured in round 1: the mirror differs" in report["notes"]


def test_page_shows_the_highest_quick_load_of_each_system(tmp_path: Path) -> None:
    results = [
        {"case": traffic.case_name(system, load), "p99_ms": p99_ms, "reader_percent": load / 100}
        for system, load, p99_ms in [
            (traffic.CLUSTER, 1_000, 4.0),
            (traffic.CLUSTER, 2_000, 49.0),
            (traffic.CLUSTER, 3_000, 50.0),
            (traffic.ETCD_CLUSTER, 1_000, 80.0),
        ]
    ]
    report = {"benchmark": "traffic", "machine": {"copycat": "1.0"}, "busy_before": 0, "notes": [], "results": results}
    (tmp_path / "traffic.json").write_text(json.dumps(report))

    page = fill_summary_tables("<!-- make bench ARGS=page writes the table traffic -->\n<!-- to here -->", tmp_path)

    assert "| Reads at 1,000 a second, 99th percentile | 4.0 ms | 80.0 ms | – | – |\n" in page
    assert "under 50 ms | 2,000 | – | – | – |\n| The reader's share of a processor at that load | 20 % | – |" in page


def test_curves_have_two_logarithmic_axes_that_enclose_the_goal() -> None:
    drawn = curve_chart("delays", {"ours": [(10, 1.0), (100, 10.0), (1_000, 10.0)]}, "load", 100)

    assert '<polyline points="80.0,294.0 397.5,164.0 715.0,164.0"' in drawn
    assert re.findall(r'M80,([\d.]+)H715" stroke="#222"', drawn) == ["34.0"]
    for each in (drawn, curve_chart("empty", {}, "load"), curve_chart("one", {"ours": [(500, 2.0)]}, "load")):
        ElementTree.fromstring(each)


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.parametrize("system", traffic.SYSTEMS)
async def test_each_system_answers_and_its_mirror_follows(system: str, tmp_path: Path) -> None:
    peer = {traffic.ETCD_CLUSTER: ETCD, REDIS.name: REDIS}.get(system)
    if peer is not None and (why := peer.skip_reason()) is not None:
        pytest.skip(why)
    options = Options(directory=tmp_path, rounds=1, seconds=0.05, tiny=True, only=system)

    report = await run(traffic.BENCHMARK, options, lambda _: None)

    (result,) = report["results"]
    assert result.keys() == {"case", *(column.key for column in traffic.BENCHMARK.columns)}, report["notes"]
    assert min(result["median_ms"], result["lag_p99_ms"]) > 0
