"""Tests of the parts of the benchmarks `calls` and `writes` that turn calls into figures."""

from itertools import chain, repeat
from pathlib import Path

import pytest
from benchmarks.__main__ import main
from benchmarks.harness.benchmark import Options
from benchmarks.harness.hosts import System, combine_results, worker_pool
from benchmarks.harness.peer_servers import can_measure_redis
from benchmarks.reporting.performance_page import format_calls_table
from benchmarks.workers.timing import time_steps

from copycat.errors import CopycatError


def test_writes_of_a_mixed_workload_count_as_calls_but_have_no_latency() -> None:
    made: list[str] = []
    write = (lambda: made.append("write"), False)
    read = (lambda: made.append("read"), True)

    count, latencies = time_steps(chain([write, write], repeat(read)), seconds=-1)

    assert (made, count, len(latencies)) == (["write", "write", "read"], 3, 1)


def test_results_of_workers_are_weighted_by_their_number_of_calls() -> None:
    fast = {"calls": 400, "counted": 300, "seconds": 1.0, "cpu_seconds": 0.004, "mean_us": 10.0, "median_us": 2.0}
    slow = {"calls": 100, "counted": 100, "seconds": 1.0, "cpu_seconds": 0.001, "mean_us": 50.0, "median_us": 6.0}

    assert combine_results([fast, slow], 0.01) == pytest.approx(
        {"median_us": 3, "mean_us": 20, "each_us": 2000, "per_second": 500, "cpu_us": 10, "server_cpu_us": 20}
    )


def test_performance_page_shows_each_summarized_row_next_to_its_peers() -> None:
    report = {
        "results": [
            {"case": "Copycat: get of a hot key", "mean_us": 3.44},
            {"case": "Redis: get of a hot key", "mean_us": 88.0},
            {"case": "Copycat, durable=False: a rate limit", "median_us": 260.0},
            {"case": "Redis everysec: a rate limit", "median_us": 144.0},
            {"case": "Copycat, after removals: the first key", "median_us": 9828.0},
            {"case": "Copycat: memory of a million keys", "mib": 1295.0},
        ],
    }

    assert format_calls_table(report).splitlines()[2:] == [
        "| get of a hot key | 3.4 µs | 88 µs (0.039) | – | – |",
        "| a rate limit, durable=False | 260 µs | – | 144 µs (1.81) | – |",
        "| memory of a million keys | 1,295 MiB | – | – | – |",
    ]


@pytest.mark.slow
@pytest.mark.process
async def test_workers_import_copycat_from_the_other_checkout(tmp_path: Path) -> None:
    (tmp_path / "copycat.py").write_text(f"open({str(tmp_path / 'imported')!r}, 'w').close()\nraise SystemExit")

    async with worker_pool(Options(directory=tmp_path, tiny=True), tmp_path) as pool:
        system = System(workers=pool.workers, kind="copycat", settings={"location": str(tmp_path)})
        with pytest.raises(CopycatError, match="a client process printed ''"):
            await system.perform("open")
        await pool.workers[0].wait()

    assert (tmp_path / "imported").exists()


def test_directory_that_is_not_a_checkout_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["writes", "--against", str(tmp_path)])

    assert "is not a checkout of Copycat" in capsys.readouterr().err


@pytest.mark.parametrize("has_hiredis", [False, True])
def test_redis_is_measured_only_with_hiredis(has_hiredis: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "importlib.util.find_spec", lambda name: None if name == "hiredis" and not has_hiredis else name
    )
    monkeypatch.setattr("shutil.which", str)
    notes: list[str] = []

    assert can_measure_redis(notes) == has_hiredis
    assert ("measured with hiredis" if has_hiredis else "left out: hiredis is not installed") in notes[0]
