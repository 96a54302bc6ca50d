"""Tests of `copycat bench`: its statistics, and one short run."""

import json
from argparse import Namespace

import pytest

from copycat.cli.bench import build_cases, format_results
from copycat.cli.measuring import (
    combine_client_results,
    mean,
    median_measurements,
    microseconds_per_operation,
    server_cpu_per_operation,
    summarize_latencies,
)
from tests.support.command_line import copycat


def test_default_cases_cover_sequential_and_pipelined_operations() -> None:
    options = Namespace(tls=None, seconds=1.0, value_bytes=10, clients=None, in_flight=None)

    assert [case.name for case in build_cases(options, "h:1")] == [
        "put, one at a time",
        "put, 1 × 256 in flight",
        "put, 1 × 1024 in flight",
        "put, 4 × 256 in flight",
        "put, 4 × 1024 in flight",
        "get, one at a time",
        "get, 1 × 1024 in flight",
    ]


def test_client_count_and_pipeline_depth_are_configurable() -> None:
    options = Namespace(tls=None, seconds=1.0, value_bytes=10, clients=2, in_flight=8)

    assert [case.name for case in build_cases(options, "h:1")][1:-2] == ["put, 2 × 8 in flight"]


def test_median_is_none_if_any_round_lacks_the_value() -> None:
    assert median_measurements([{"a": 1.0, "b": None}, {"a": 9.0, "b": 2.0}, {"a": 2.0, "b": 2.0}]) == {
        "a": 2.0,
        "b": None,
    }


def test_mean_and_per_operation_return_none_for_missing_values() -> None:
    assert mean([1.0, None]) is None
    assert mean([]) is None
    assert mean([1.0, 3.0]) == 2.0
    assert microseconds_per_operation(None, 5) is None
    assert microseconds_per_operation(0.001, 100) == pytest.approx(10)


def test_summary_reports_latency_percentiles_in_milliseconds() -> None:
    found = summarize_latencies([number / 1000 for number in range(200, 0, -1)])

    assert found == {
        "count": 200,
        "median_ms": pytest.approx(101),
        "p99_ms": pytest.approx(199),
        "p999_ms": pytest.approx(200),
    }


def test_single_latency_sample_is_used_for_every_percentile() -> None:
    assert set(summarize_latencies([0.5]).values()) == {1, 500}


def test_combining_client_results_sums_throughput_and_takes_the_worst_tail_latency() -> None:
    one = {"count": 100, "seconds": 2.0, "median_ms": 1.0, "p99_ms": 9.0, "p999_ms": 10.0, "cpu_seconds": 0.1}
    other = {"count": 300, "seconds": 1.0, "median_ms": 2.0, "p99_ms": 3.0, "p999_ms": 20.0, "cpu_seconds": 0.3}

    assert combine_client_results([one, other]) == {
        "per_second": 350,
        "median_ms": 1.5,
        "p99_ms": 9.0,
        "p999_ms": 20.0,
        "cpu_us_client": pytest.approx(1000),
    }


def test_cpu_cost_per_operation_is_reported_for_leader_follower_and_all_servers() -> None:
    assert server_cpu_per_operation({"a": 3.0, "b": 1.0, "c": 2.0}, "a", 1_000_000) == {
        "cpu_us_leader": pytest.approx(3.0),
        "cpu_us_follower": pytest.approx(1.5),
        "cpu_us_servers": pytest.approx(6.0),
    }
    assert server_cpu_per_operation({}, "a", 5) == dict.fromkeys(("cpu_us_leader", "cpu_us_follower", "cpu_us_servers"))
    assert server_cpu_per_operation({"a": 1.0, "b": None}, "a", 1) == {
        "cpu_us_leader": 1e6,
        "cpu_us_follower": None,
        "cpu_us_servers": None,
    }


def test_results_are_formatted_as_a_markdown_table() -> None:
    figures = {"per_second": 1234.5, "median_ms": 0.456, "p99_ms": 1.0}
    cpu = {"cpu_us_leader": 12.34, "cpu_us_follower": None, "cpu_us_client": 3.0}

    assert format_results([{"case": "put", **figures, **cpu}]).splitlines()[2] == (
        "| put | 1,234 | 0.46 | 1.00 | 12.3 | – | 3.0 |"
    )


@pytest.mark.nightly
@pytest.mark.process
def test_a_short_run_measures_every_case() -> None:
    flags = ("--rounds", "1", "--seconds", "0.1", "--clients", "1", "--in-flight", "16")
    done = copycat("bench", "--json", *flags)

    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)["results"]
    assert [each["case"] for each in results] == [
        "put, one at a time",
        "put, 1 × 16 in flight",
        "get, one at a time",
        "get, 1 × 16 in flight",
    ]
    assert all(each["per_second"] > 0 for each in results)
