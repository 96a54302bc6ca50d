"""Tests of the soak benchmark: it performs all its steps at a tiny scale, and detects metrics that keep growing."""

import random
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest
from tools.endurance import months


def test_metrics_that_grow_more_than_10_percent_after_warm_up_are_reported() -> None:
    orders = range(10, 1001, 10)
    curves = {
        "warms up": [(at, min(at, 100.0)) for at in orders],
        "has a peak": [(at, 500.0 if at == 990 else 100.0) for at in orders],
        "alternates": [(at, 8.0 if at // 60 % 2 == 0 and at < 980 else 9.0) for at in orders],
        "creeps": [(at, 100 + at / 100) for at in orders],
        "grows": [(at, 100 + at / 50) for at in orders],
        "was not measured": [],
    }

    table, grown = months.check_growth(curves, 1000)

    assert grown == ["grows"]
    assert "| warms up | 100 | 100.00 | 100.00 | 1.00 |" in table


def judge_noisy_starts(seed: int, starts: int, growth: float) -> str | None:
    """Judge a run whose starts vary by 8 %, and take `growth` times as long in its second half."""
    noise = random.Random(seed)
    costs = [0.3] * (starts // 2) + [0.3 * growth] * (starts // 2)
    curves = {
        months.START_CPU: [(at, cost * noise.gauss(1, 0.08)) for at, cost in enumerate(costs)],
        months.RESTART_DURATION: [(at, noise.uniform(0.3, 0.9)) for at in range(0, starts, months.STARTS_PER_RESTART)],
    }
    _, grown = months.check_growth(curves, starts)
    return months.failure_reason(curves, grown)


@pytest.mark.parametrize(("growth", "reason"), [(1.0, None), (1.25, "Grown: CPU time of a start.")])
def test_shortest_checked_run_tells_slower_starts_from_noise(growth: float, reason: str | None) -> None:
    for seed in range(50):
        assert judge_noisy_starts(seed, months.STARTS_MIN, growth) == reason, f"seed {seed}"


@pytest.mark.parametrize("growth", [1.0, 1.25])
def test_run_with_too_few_starts_neither_passes_nor_reports_growth(growth: float) -> None:
    reason = judge_noisy_starts(0, 30, growth)

    assert reason == "Too short to check: 30 of 400 starts were measured. Use --share 0.25 or more."


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a process takes")
def test_soak_run_reports_orders_backups_and_restarts_and_draws_a_chart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # The members are not started with `forked.Popen`, because the benchmark waits for them as its own children.
    for name, few in {"ORDERS": 150, "BACKUPS": 3, "RESTARTS": 1, "STARTS_PER_RESTART": 2, "RUN_SECONDS": 0.1}.items():
        monkeypatch.setattr(months, name, few)
    # A backup fails if the leader changes meanwhile, so a busy host must not cause an election.
    command = months.FrequentSnapshotCluster.command
    monkeypatch.setattr(
        months.FrequentSnapshotCluster, "command", lambda *given: [*command(*given), "--election-timeout", "3000"]
    )
    picture = tmp_path / "months.svg"

    status = months.main(["--out", str(tmp_path)])

    said = capsys.readouterr().out
    assert "150 orders, 3 clients" in said
    assert "3 backups, 1 restarts" in said
    assert status == 1
    assert "Too short to check: 2 of 400 starts" in said
    lines = [each for each in ElementTree.parse(picture).iter() if each.tag.endswith("polyline")]
    assert len(lines) == sum(map(len, months.PANELS.values()))
    assert all(each.attrib["points"] for each in lines)
