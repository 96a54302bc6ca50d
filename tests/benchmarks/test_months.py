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


class NoisyCluster:
    """A cluster whose starts take `seconds`, and vary by 8 %."""

    cluster = client = None
    seconds = 0.0

    def __init__(self, noise: random.Random) -> None:
        self._noise = noise

    async def take_snapshot(self, name: str) -> None:
        pass

    async def time_start(self, name: str) -> float:
        return self.seconds * self._noise.gauss(1, 0.08)


async def judge_noisy_starts(seed: int, starts: int, growth: float) -> str | None:
    """Judge a run on a host whose speed drifts. The shop's starts need `growth` times the work in the second half."""
    noise = random.Random(seed)
    subject, control = NoisyCluster(noise), NoisyCluster(noise)
    shop = months.Shop(subject, control, starts)
    for at in range(0, starts, months.STARTS_PER_RESTART):
        shop.counts["orders"] = at
        control.seconds = noise.uniform(0.25, 0.45)
        subject.seconds = control.seconds * (growth if at > starts / 2 else 1)
        await shop._measure_starts("a")
    _, grown = months.check_growth(shop.curves, starts)
    return months.failure_reason(shop.curves, grown)


@pytest.mark.parametrize(("growth", "reason"), [(1.0, None), (1.25, "Grown: start / control.")])
async def test_shortest_checked_run_tells_slower_starts_from_a_slower_host(growth: float, reason: str | None) -> None:
    for seed in range(25):
        assert await judge_noisy_starts(seed, months.STARTS_MIN, growth) == reason, f"seed {seed}"


@pytest.mark.parametrize("growth", [1.0, 1.25])
async def test_run_with_too_few_starts_neither_passes_nor_reports_growth(growth: float) -> None:
    reason = await judge_noisy_starts(0, 32, growth)

    assert reason == "Too short to check: 32 of 400 starts were measured. Use --share 0.25 or more."


@pytest.mark.nightly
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
