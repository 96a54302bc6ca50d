"""`tools.endurance.deployments` runs, and its checks notice the faults that they look for."""

import signal
import subprocess
import sys

import pytest
from tools.endurance.deployments import CHANGED, KEPT, PLACES, REFUSED, Tally

from copycat.util.class_edits import REPEAT_EDITED_ENV_VAR
from tests.support.repository import ROOT


def test_each_deployment_counts_once_and_only_a_kill_excuses_a_refusal():
    tally = Tally()
    tally.record("", [(0, 1)], [(0, 1), (1, 1)], 1.0)
    tally.record(REPEAT_EDITED_ENV_VAR, [(0, 1)], [(0, 1)], 1.0)
    assert (tally.problems(signal.SIGKILL), len(tally.problems(signal.SIGTERM))) == ([], 1)

    tally.record(REPEAT_EDITED_ENV_VAR, [(0, 1)], [(0, 2)], 1.0)
    tally.record("", [(0, 1)], [(0, 2)], 1.0)
    tally.record("", [(0, 1), (1, 1)], [(0, 2)], 1.0)
    assert tally.outcomes == {KEPT: 2, REFUSED: 1, CHANGED: 2}
    assert tally.problems(signal.SIGKILL) == ["acknowledged results have changed"]


@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.timeout(900)
@pytest.mark.parametrize("flags", [(), ("--kill",)], ids=["SIGTERM", "SIGKILL"])
@pytest.mark.parametrize("place", PLACES)
def test_short_run_changes_no_result(place, flags):
    command = [sys.executable, "-m", "tools.endurance.deployments", place, "--deployments=4", "--map-megabytes=1"]
    done = subprocess.run([*command, *flags], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "4 deployments: " in done.stdout
