"""Each test runs with exactly one of `make test`, `make test-long` and `make nightly`."""

import re
import subprocess
import sys

import pytest

from tests.support.repository import ROOT

pytestmark = [pytest.mark.posix, pytest.mark.long]

EXAMPLE = """
import pytest

def test_quick(): ...

@pytest.mark.slow
def test_slow(): ...

@pytest.mark.nightly
def test_night(): ...

@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.long) for each in (1, 2, 3, 4))])
def test_seed(seed): ...
"""


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("test", "quick seed[0]"),
        ("test-long", "slow seed[1] seed[3]"),
        ("nightly", "night seed[2] seed[4]"),
    ],
)
def test_target_selects_its_share_of_the_tests(target, expected, tmp_path):
    (tmp_path / "test_example.py").write_text(EXAMPLE)
    selection = re.search(rf"^{target}:.*\n.* -m '?([^'$]+)", (ROOT / "Makefile").read_text(), re.MULTILINE)[1]
    options = ["-c", str(ROOT / "pyproject.toml"), "-p", "tests.conftest", "--collect-only", "-q", "-m", selection]

    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, str(tmp_path)], cwd=ROOT, capture_output=True, text=True
    )

    assert re.findall(r"::test_(\S+)", done.stdout) == expected.split(), done.stdout + done.stderr
