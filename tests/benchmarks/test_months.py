"""Tests of the soak benchmark: it performs all its steps at a tiny scale, and detects metrics that keep growing."""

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
        "creeps": [(at, 100 + at / 100) for at in orders],
        "grows": [(at, 100 + at / 50) for at in orders],
        "was not measured": [],
    }

    table, grown = months.check_growth(curves, 1000)

    assert grown == ["grows"]
    assert "| warms up | 100.00 | 100.00 | 1.00 |" in table


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a process takes")
def test_soak_run_reports_orders_backups_and_restarts_and_draws_a_chart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # The members are not started with `forked.Popen`, because the benchmark waits for them as its own children.
    for name, few in {"ORDERS": 150, "BACKUPS": 3, "RESTARTS": 1, "RUN_SECONDS": 0.1}.items():
        monkeypatch.setattr(months, name, few)
    # A backup fails if the leader changes meanwhile, so a busy host must not cause an election.
    command = months.FrequentSnapshotCluster.command
    monkeypatch.setattr(
        months.FrequentSnapshotCluster, "command", lambda *given: [*command(*given), "--election-timeout", "3000"]
    )
    picture = tmp_path / "months.svg"

    months.main(["--out", str(tmp_path)])

    said = capsys.readouterr().out
    assert "150 orders, 3 clients" in said
    assert "3 backups, 1 restarts" in said
    lines = [each for each in ElementTree.parse(picture).iter() if each.tag.endswith("polyline")]
    assert len(lines) == sum(map(len, months.PANELS.values()))
    assert all(each.attrib["points"] for each in lines)
