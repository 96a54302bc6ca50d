"""Tests that Prometheus accepts the alert rules and dashboard queries, and that the metrics they use exist."""

import json
import re
import subprocess
from pathlib import Path
from shutil import which
from typing import Any

import pytest

from copycat.io.transport.expiry import EXPIRY_WARNING_DAYS
from copycat.meter import Meter
from copycat.raft.server import health
from copycat.raft.server.status import CLOCK_SKEW_MS_MAX, KINDS
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.web.metrics import format_prometheus_text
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


@pytest.mark.slow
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


@pytest.mark.slow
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


def test_documented_alerts_have_the_durations_severities_and_thresholds_of_their_rules() -> None:
    (file,) = documents("alerts.yaml")
    rules = {rule["alert"]: rule for rule in file["groups"][0]["rules"]}
    page = (DEPLOY.parent / "docs/reference/metrics.md").read_text(encoding="utf-8")
    rows = {name: cells for name, *cells in re.findall(r"^\| `(Copycat\w+)` \| (.*) \| (\w+) \| (\w+) \|$", page, re.M)}
    assert rows.keys() == rules.keys()
    for name, (condition, lasting, severity) in rows.items():
        rule = rules[name]
        assert (lasting, severity) == (rule.get("for", "0s"), rule["labels"]["severity"]), name
        assert re.findall(r"(\d+) days", condition) == re.findall(r"(\d+) \* 86400", rule["expr"]), name
        assert "|".join(re.findall(r"`(\w+)`", condition)) == "".join(re.findall(r'problem=~"(.*?)"', rule["expr"]))


def test_certificate_alert_and_all_pages_agree_with_the_warning_of_the_members() -> None:
    (days,) = re.findall(r"(\d+) \* 86400", (DEPLOY / "alerts.yaml").read_text(encoding="utf-8"))
    assert int(days) == EXPIRY_WARNING_DAYS
    for name in ("how-to/run-in-kubernetes", "how-to/runbooks", "how-to/secure-a-cluster", "reference/metrics"):
        page = (DEPLOY.parent / f"docs/{name}.md").read_text(encoding="utf-8")
        sentences = [each for each in page.split("\n\n") if "ertificate" in each]
        assert set(re.findall(r"(\d+)\sdays", " ".join(sentences))) == {days}, name


@pytest.mark.parametrize(
    ("problem", "words", "documented", "actual"),
    [
        ("no_leader", "two seconds", 2, KINDS["no_leader"].report_after_seconds),
        ("no_spare", "ten seconds", 10, KINDS["no_spare"].report_after_seconds),
        ("not_replaced", "Ten minutes", 600, KINDS["not_replaced"].report_after_seconds),
        ("left_behind", "30 seconds", 30, KINDS["left_behind"].report_after_seconds),
        ("left_behind", "10,000 entries", 10_000, health.LAG_ENTRIES_MAX),
        ("far_apart", "30 seconds", 30, KINDS["far_apart"].report_after_seconds),
        ("wrong_clock", "a minute", 60_000, CLOCK_SKEW_MS_MAX),
        ("slow_disk", "100 ms", 100e6, health.SLOW_FLUSH_NS),
        ("slow_disk", "a second", 1, health.HUNG_FLUSH_SECONDS),
        ("slow_loop", "ten seconds", 10, health.OBSERVATION_WINDOW_SECONDS),
        ("unsteady", "three times", 3, health.LEADER_CHANGES_MAX),
        ("unsteady", "ten minutes", 600, health.LEADER_CHANGES_WINDOW_SECONDS),
        ("sessions_lost", "A fifth", 5, health.EXPIRED_SESSIONS_FRACTION_DIVISOR),
        ("sessions_lost", "at least ten", 10, health.EXPIRED_SESSIONS_MIN),
    ],
)
def test_runbook_states_the_threshold_of_its_problem(problem: str, words: str, documented: int, actual: float) -> None:
    page = (DEPLOY.parent / "docs/how-to/runbooks.md").read_text(encoding="utf-8")
    assert words in page.partition(f"## {problem}\n\n")[2].partition("\n\n")[0]
    assert documented == actual


def test_dashboard_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in board()["panels"]:
        at = panel["gridPos"]
        places = {(x, y) for x in range(at["x"], at["x"] + at["w"]) for y in range(at["y"], at["y"] + at["h"])}
        assert not places & taken, panel["title"]
        assert at["x"] + at["w"] <= 24
        taken |= places
