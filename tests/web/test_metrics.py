"""Tests that the documented metrics exist from startup, are readable by Prometheus tools, and reflect activity."""

import asyncio
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from typing import Any

import pytest

import copycat
from copycat import blocking
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.errors import ConfigurationError
from copycat.meter import BUCKET_BOUNDS_SECONDS, DurationHistogram, Meter, Metric
from copycat.raft.server.server import RaftServer
from copycat.resource import StateMachine, command, query
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.loop import Host
from copycat.testing.simulator.node import status_of
from copycat.web import Collector
from copycat.web.metrics import METRIC_PREFIX, format_prometheus_text
from tests.support.repository import ROOT

PAGE = ROOT / "docs" / "reference" / "metrics.md"


def values_of(server: RaftServer | None) -> dict[str, float]:
    """By name with its labels, as the text has them."""
    assert server is not None
    lines = format_prometheus_text(Meter(server).read()).decode().splitlines()
    pairs = (line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
    return {name.removeprefix(METRIC_PREFIX): float(value) for name, value in pairs}


def test_all_documented_metrics_exist_before_the_cluster_forms() -> None:
    seen = dict[str, tuple[str, ...]]()

    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.start("a")
        await cluster.until(lambda: status_of(cluster.nodes["a"].server) is not None, 10, "a start")
        metrics = Meter(cluster.nodes["a"].server).read()  # type: ignore[arg-type]  # it runs
        assert values_of(cluster.nodes["a"].server)['resources{type="copycat.map"}'] == 0
        seen.update({each.name: each.labels if isinstance(each, Metric) else () for each in metrics})
        assert all(each.samples for each in metrics if isinstance(each, Metric)), "something has no value yet"
        cluster.start("b", "c")
        await cluster.elected()

    simulate(scenario, late="abc")
    table = PAGE.read_text(encoding="utf-8").split("| `copycat_…` |")[1].split("\n\n")[0]
    cells = "".join(re.findall(r"^\| ([^|]+)", table, re.MULTILINE))
    named = re.findall(r"`([a-z_]+)(?:{([a-z,]+)})?`", cells)
    assert {name: tuple(labels.split(",")) if labels else () for name, labels in named} == seen


@pytest.mark.long
def test_metrics_reflect_cluster_activity_and_member_failure() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        client = await cluster.client()
        users = await client.create("users", DistributedMap[str, int])
        await client.create("jobs", DistributedLock)
        for number in range(20):
            await users.put("ann", number)
        await cluster.level()
        (first, second) = (name for name in cluster.nodes if name != leader)
        values, others = values_of(cluster.nodes[leader].server), values_of(cluster.nodes[first].server)

        assert (values['role{role="leader"}'], others['role{role="follower"}'], values["has_leader"]) == (1, 1, 1)
        assert values["commit_duration_seconds_count"] >= 20 > 0 == others["commit_duration_seconds_count"]
        assert 0 < values["commit_duration_seconds_sum"] < 1
        assert values["sessions"] == others["sessions"] == 1
        assert values["clients"] + others["clients"] <= 1
        assert (values['resources{type="copycat.map"}'], values['resources{type="copycat.lock"}']) == (1, 1)
        assert values['member_lag_entries{member="' + first + '"}'] == 0
        await client.delete("jobs")
        cluster.crash(second)
        await asyncio.sleep(2)
        values = values_of(cluster.nodes[leader].server)
        assert [values[f'member_reachable{{member="{name}"}}'] for name in (first, second)] == [1, 0]
        assert values['resources{type="copycat.lock"}'] == 0

    simulate(scenario)


class Work(StateMachine, name="tests.metrics.work"):
    @command
    def write(self) -> None:
        Host.current().block(0.01)

    @query
    def read(self) -> None:
        Host.current().block(0.01)


@pytest.mark.slow
@pytest.mark.stalls
@pytest.mark.parametrize("method", ["read", "write"])
def test_metrics_show_a_backlog_until_it_has_drained(method: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        server = cluster.nodes[await cluster.elected()].server
        handles = [await (await cluster.client()).create("work", Work) for _ in range(5)]

        def backlogs() -> dict[str, bool]:
            values = values_of(server)
            return {"read": values["queries_waiting"] > 0, "write": values["commit_index"] > values["applied_index"]}

        calls = asyncio.gather(*(getattr(work, method)() for work in handles * 60))
        await asyncio.sleep(1.5)
        assert backlogs()[method]
        await calls
        await cluster.until(lambda: not any(backlogs().values()), 1, "the end of the backlog")

    simulate(scenario, resources=[Work])


@pytest.mark.slow
def test_queues_beyond_the_series_limit_are_aggregated_into_one_series(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("copycat.meter.LABELLED_QUEUES_MAX", 2)

    def lengths(meter: Meter, **how: bool) -> list[dict[str, float]]:
        found = [each for each in meter.read(**how) if isinstance(each, Metric) and each.name.startswith("queue_")]
        return [{path: length for (path,), length in each.samples.items()} for each in found]

    async def scenario(cluster: SimulatedCluster) -> None:
        server = cluster.nodes[await cluster.elected()].server
        assert server is not None
        client, meter = await cluster.client(), Meter(server)
        for path, count in {"d": 4, "c": 3, "b": 0, "a": 2}.items():
            queue = await client.create(path, DistributedQueue[int])
            for number in range(count):
                await queue.put(number)
        with suppress(ZeroDivisionError):
            async with queue.take(attempts=1):
                raise ZeroDivisionError
        await cluster.level()

        assert lengths(meter) == [{"": 7, "a": 1, "b": 0}, {"": 0, "a": 1, "b": 0}]
        assert lengths(meter, include_paths=False) == [{"": 8}, {"": 1}]
        await client.delete("a")
        assert lengths(meter) == [{"": 4, "b": 0, "c": 3}, {"": 0, "b": 0, "c": 0}]

    simulate(scenario)


def test_histogram_output_has_buckets_sum_and_count() -> None:
    text = (
        format_prometheus_text([DurationHistogram("x", "How long", [*range(len(BUCKET_BOUNDS_SECONDS))], 20, 1.5)])
        .decode()
        .splitlines()
    )
    assert text[:3] == [
        "# HELP copycat_x How long",
        "# TYPE copycat_x histogram",
        'copycat_x_bucket{le="6.5536e-05"} 0',
    ]
    assert text[-3:] == [
        'copycat_x_bucket{le="+Inf"} 20',
        "copycat_x_sum 1.5",
        "copycat_x_count 20",
    ]


def test_metric_label_values_are_escaped() -> None:
    text = format_prometheus_text([Metric("x", "gauge", "Something", ("member",), {('a"\\\n',): True})]).decode()
    assert text.splitlines()[-1] == r'copycat_x{member="a\"\\\n"} 1'


@pytest.mark.long
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed; Debian has it in prometheus")
def test_metrics_output_passes_promtool_check() -> None:
    texts = []

    async def scenario(cluster: SimulatedCluster) -> None:
        server = cluster.nodes[await cluster.elected()].server
        assert server is not None
        texts.append(format_prometheus_text(Meter(server).read()))

    simulate(scenario)
    done = subprocess.run(["promtool", "check", "metrics"], input=texts[0], capture_output=True, check=False)
    assert (done.returncode, done.stderr.decode()) == (0, "")


# -- collector ---------------------------------------------------------------------------------------------------------
#
# The metrics of a replica in a program's own registry.


def test_collector_without_prometheus_client_suggests_installing_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    monkeypatch.setitem(sys.modules, "prometheus_client.core", None)
    with pytest.raises(ConfigurationError, match="pip install prometheus-client"):
        Collector(copycat.open())


class TestWithPrometheusClient:
    @pytest.fixture(autouse=True)
    def _needs_it(self) -> None:
        pytest.importorskip("prometheus_client", reason="prometheus-client is not installed")

    @pytest.mark.slow
    async def test_collector_exposes_the_same_series_as_the_http_endpoint(self) -> None:
        from prometheus_client import CollectorRegistry, generate_latest
        from prometheus_client.parser import text_string_to_metric_families as parse

        registry = CollectorRegistry(auto_describe=True)
        async with copycat.open() as cc:
            registry.register(Collector(cc))
            text = await asyncio.to_thread(generate_latest, registry)
            server = cc.server  # type: ignore[attr-defined]  # a replica has one
            own = format_prometheus_text(Meter(server).read())

            def series(source: bytes) -> set[tuple[Any, ...]]:
                found = (sample for family in parse(source.decode()) for sample in family.samples)
                return {(sample.name, *sorted(sample.labels.items())) for sample in found}

            assert series(text) == series(own)
            assert registry.get_sample_value("copycat_role", {"role": "leader"}) == 1  # asked on the loop of `cc`
        assert registry.get_sample_value("copycat_role", {"role": "leader"}) is None

    def test_collector_works_with_the_blocking_api(self) -> None:
        from prometheus_client import CollectorRegistry

        registry = CollectorRegistry()
        with blocking.open() as cc:
            registry.register(Collector(cc))
            assert registry.get_sample_value("copycat_has_leader") == 1

    def test_collector_can_be_registered_before_the_replica_is_open(self) -> None:
        from prometheus_client import REGISTRY, CollectorRegistry

        registry = CollectorRegistry(auto_describe=REGISTRY._auto_describe)
        registry.register(Collector(copycat.open()))
        assert registry.get_sample_value("copycat_has_leader") is None

    def test_collector_rejects_a_client_instance(self) -> None:
        with pytest.raises(ConfigurationError, match="scrape the servers"):
            Collector(copycat.open("copycat://127.0.0.1:5001"))
