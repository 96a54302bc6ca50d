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
from copycat.web.metrics import Meter, format_prometheus_text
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
        found.update(
            line.rpartition(" ")[0] for line in format_prometheus_text(Meter(server).read()).decode().splitlines()
        )

    simulate(scenario)
    return found


@pytest.mark.long
@needs_promtool
def test_alert_rules_pass_promtool_check_and_unit_tests() -> None:
    promtool("check", "rules", str(DEPLOY / "alerts.yaml"))
    promtool("test", "rules", *map(str, sorted(Path(__file__).parent.glob("*.test.yaml"))))


@needs_promtool
def test_dashboard_queries_pass_promtool_check(tmp_path: Path) -> None:
    rules = [{"record": f"panel:{number}", "expr": expression} for number, expression in enumerate(questions())]
    (tmp_path / "rules.yaml").write_text(json.dumps({"groups": [{"name": "board", "rules": rules}]}))
    promtool("check", "rules", str(tmp_path / "rules.yaml"))


def test_every_dashboard_query_filters_by_namespace_and_cluster() -> None:
    selected = [each for question in questions() for each in re.findall(r"{([^}]*)}", question)]
    assert selected
    assert all('namespace=~"$namespace", cluster=~"$cluster"' in each for each in selected)
    choices = {each["name"]: each for each in board()["templating"]["list"]}
    assert {choices[name]["allValue"] for name in ("namespace", "cluster")} == {
        ".*"
    }  # also where there is no such label


def test_rate_functions_are_applied_only_to_counter_metrics() -> None:
    """A gauge that falls, as at a restart, would look like millions of events."""
    text = "\n".join([*questions(), (DEPLOY / "alerts.yaml").read_text(encoding="utf-8")])
    counted = re.findall(r"\b(?:i?rate|increase|resets)\((copycat_\w+)", text)
    assert counted
    assert [name for name in counted if not name.endswith(("_total", "_bucket", "_count", "_sum"))] == []


def test_dashboard_and_alerts_use_only_existing_metrics_and_labels() -> None:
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


def test_paging_alert_refers_only_to_existing_problem_names() -> None:
    (file,) = documents("alerts.yaml")
    (woken,) = {name for rule in file["groups"][0]["rules"] for name in re.findall(r'problem!?=~"(.*?)"', rule["expr"])}
    assert set(woken.split("|")) < set(KINDS)


def test_dashboard_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in board()["panels"]:
        at = panel["gridPos"]
        places = {(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])}
        assert not places & taken, panel["title"]
        assert at["x"] + at["w"] <= 24
        taken |= places
