"""An interrupted blocking call tells the truth, holds nothing afterwards, and loses no item."""

import subprocess
import sys

import pytest

from tests.support.repository import ROOT

pytestmark = [pytest.mark.long, pytest.mark.posix]


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(
    ("interruption", "rounds"),
    [
        ("signal", 8),
        ("slow-handler", 3),
        ("close", 2),
        ("kill", 1),
        *(
            pytest.param(*each, marks=pytest.mark.nightly)
            for each in [("signal", 60), ("slow-handler", 15), ("close", 12), ("kill", 2), ("kill", 5)]
        ),
    ],
)
def test_interrupted_blocking_calls(tmp_path, interruption, rounds):
    command = [sys.executable, "-m", "tests.outcomes.blocking_calls", tmp_path / "data", interruption, str(rounds)]

    result = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)

    assert (result.returncode, result.stdout) == (0, "")
