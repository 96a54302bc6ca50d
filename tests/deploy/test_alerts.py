"""Tests that Prometheus accepts the alert rules and dashboard queries, and that the metrics they use exist."""

import json
import re
import subprocess
from pathlib import Path
from shutil import which
from typing import Any

import pytest

from copycat.raft.server.status import KINDS
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.web.metrics import Meter, as_text
from tests.deploy.manifests import DEPLOY, documents

needs_promtool = pytest.mark.skipif(which("promtool") is None, reason="needs promtool, which comes with Prometheus")


def promtool(*arguments: str) -> None:
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def board() -> Any:
    return json.loads((DEPLOY / "grafana.json").read_text(encoding="utf-8"))


def questions() -> list[str]:
    """What the panels ask Prometheus, with a span in the place of Grafana's own."""
    asked = [target["expr"] for panel in board()["panels"] for target in panel["targets"]]
    return [each.replace("$__rate_interval", "1m") for each in asked]


def series() -> set[str]:
    """Every series of a member of three, as its name with a label: copycat_role{role="leader"}."""
    found: set[str] = set()

    async def scenario(cluster: SimulatedCluster) -> None:
        server = cluster.nodes[await cluster.elected()].server
        assert server is not None
        found.update(line.rpartition(" ")[0] for line in as_text(Meter(server).read()).decode().splitlines())

    simulate(scenario)
    return found


@pytest.mark.long
@needs_promtool
def test_prometheus_takes_the_alerts_and_they_wake_whom_they_should() -> None:
    promtool("check", "rules", str(DEPLOY / "alerts.yaml"))
    promtool("test", "rules", *map(str, sorted(Path(__file__).parent.glob("*.test.yaml"))))


@needs_promtool
def test_prometheus_takes_what_the_dashboard_asks(tmp_path: Path) -> None:
    rules = [{"record": f"panel:{number}", "expr": expression} for number, expression in enumerate(questions())]
    (tmp_path / "rules.yaml").write_text(json.dumps({"groups": [{"name": "board", "rules": rules}]}))
    promtool("check", "rules", str(tmp_path / "rules.yaml"))


def test_each_panel_shows_one_cluster_where_a_job_has_several() -> None:
    selected = [each for question in questions() for each in re.findall(r"{([^}]*)}", question)]
    assert selected
    assert all('namespace=~"$namespace", cluster=~"$cluster"' in each for each in selected)
    choices = {each["name"]: each for each in board()["templating"]["list"]}
    assert {choices[name]["allValue"] for name in ("namespace", "cluster")} == {
        ".*"
    }  # also where there is no such label


def test_rates_are_those_of_counters() -> None:
    """A gauge that falls, as at a restart, would look like millions of events."""
    text = "\n".join([*questions(), (DEPLOY / "alerts.yaml").read_text(encoding="utf-8")])
    counted = re.findall(r"\b(?:i?rate|increase|resets)\((copycat_\w+)", text)
    assert counted
    assert [name for name in counted if not name.endswith(("_total", "_bucket", "_count", "_sum"))] == []


def test_every_metric_and_every_label_that_is_asked_for_exists() -> None:
    found = series()
    names = {each.partition("{")[0] for each in found}
    labels = {name: set(re.findall(r"(\w+)=", each)) for each in found for name in [each.partition("{")[0]]}
    text = "\n".join([*questions(), (DEPLOY / "alerts.yaml").read_text(encoding="utf-8")])
    asked = re.findall(r"\b(copycat_\w+)(?:\{([^}]*)\})?", text)
    assert len({name for name, _ in asked}) > 10
    for name, conditions in asked:
        assert name in names
        own = {label: value for label, value in re.findall(r'(\w+)="(\w*)"', conditions) if label != "job"}
        assert own.keys() <= labels[name]
        assert all(f'{name}{{{label}="{value}"}}' in found for label, value in own.items())


def test_the_alert_that_wakes_somebody_names_problems_that_exist() -> None:
    (file,) = documents("alerts.yaml")
    (woken,) = {name for rule in file["groups"][0]["rules"] for name in re.findall(r'problem!?=~"(.*?)"', rule["expr"])}
    assert set(woken.split("|")) < set(KINDS)


def test_no_two_panels_lie_on_one_another() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in board()["panels"]:
        at = panel["gridPos"]
        places = {(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])}
        assert not places & taken, panel["title"]
        assert at["x"] + at["w"] <= 24
        taken |= places
