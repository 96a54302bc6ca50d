"""Tests of the workflows that run the simulator. The script for new seeds runs with stand-ins for its commands."""

import os
import subprocess
from itertools import pairwise

import pytest
import yaml

from copycat.cli.main import load, make_parsers
from copycat.cli.simulate import format_failure
from copycat_trials.seeds.run import Report, Settings
from tests.support.repository import ROOT

WORKFLOW = ROOT / ".github/workflows/seeds.yml"
COMMIT = "0123abcd"
CPU_SECONDS_PER_SEED = 7

pytestmark = [
    pytest.mark.posix,
    pytest.mark.slow,
    pytest.mark.skipif(not WORKFLOW.parent.exists(), reason="the source archive has no workflows"),
]

STAND_INS = """
date() { set -- "${2#+}" $DAY; echo "$1" | sed "s/%Y/$2/; s/%m/$3/; s/%d/$4/"; }
copycat() { echo "$@" > arguments; echo "$OUTPUT"; return "$STATUS"; }
"""


@pytest.fixture
def job():
    return yaml.safe_load(WORKFLOW.read_text("utf-8"))["jobs"]["simulate"]


def run_script(job, folder, day, *, output="", status=0):
    """Run the job's last step as GitHub does, and return the process and the seeds that the step asked for."""
    variables = {"DAY": day, "OUTPUT": output, "STATUS": str(status)}
    variables |= {"GITHUB_SHA": COMMIT, "GITHUB_STEP_SUMMARY": "summary"}
    command = ["bash", "-e", "-c", STAND_INS + job["steps"][-1]["run"]]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)
    options = make_parsers([load("simulate")])[0].parse_args((folder / "arguments").read_text().split())
    return done, range(int(options.seed), int(options.seed) + int(options.seeds))


def test_each_day_has_new_seeds_that_one_core_finishes_within_the_timeout(job, tmp_path):
    runs = [run_script(job, tmp_path, day) for day in ("2027 12 30", "2027 12 31", "2028 01 01", "2028 02 01")]

    for (_, earlier), (_, later) in pairwise(runs):
        assert earlier.stop <= later.start
    for done, seeds in runs:
        assert done.returncode == 0
        assert len(seeds) * CPU_SECONDS_PER_SEED < 0.8 * 60 * job["timeout-minutes"]


@pytest.mark.parametrize("has_failed_seed", [True, False])
def test_failure_fails_the_job_and_names_the_commit_and_the_commands(job, tmp_path, has_failed_seed):
    report = Report(seed=20280101007, settings=Settings(), problems=["15: a write was applied twice"])
    output = format_failure(report, report.fault_seconds) if has_failed_seed else "Traceback"

    done, seeds = run_script(job, tmp_path, "2028 01 01", output=output, status=1)

    summary = (tmp_path / "summary").read_text()
    assert done.returncode == 1
    assert done.stdout.endswith(summary)
    assert f"git checkout {COMMIT} && copycat simulate --seed {seeds.start} --seeds {len(seeds)}\n" in summary
    assert ("copycat simulate --seed 20280101007\n" in summary) == has_failed_seed


def test_publishing_waits_for_a_workflow_that_searches_for_all_canaries():
    release = yaml.safe_load(WORKFLOW.with_name("release.yml").read_text("utf-8"))["jobs"]
    (job,) = yaml.safe_load((ROOT / release["canaries"]["uses"]).read_text("utf-8"))["jobs"].values()

    assert "canaries" in release["publish"]["needs"]
    assert job["steps"][-1] == {"run": "make canaries"}
