"""A missing program or package fails a run with `--strict-skips`, and no other run."""

import re
import subprocess
import sys

import pytest

from tests.support.repository import ROOT

pytestmark = [pytest.mark.posix, pytest.mark.nightly]

EXAMPLE = """
import pytest

@pytest.mark.skip(reason="runs with `make arm`")
def test_expected_skip(): ...

@pytest.mark.xfail
def test_expected_failure(): assert False

@pytest.mark.skipif(True, reason="needs kubectl")
def test_marker(): ...

def test_call(): pytest.skip("needs Redis")
"""
UNEXPECTED = ["needs Celery", "needs Redis", "needs kubectl"]


@pytest.mark.parametrize(
    ("arguments", "status", "reported"),
    [
        ("", 0, []),
        ("--strict-skips", 1, UNEXPECTED),
        ("--strict-skips --numprocesses 1", 1, UNEXPECTED),
        ("--strict-skips -k test_expected --ignore {}/test_module.py", 0, []),
    ],
)
def test_only_strict_run_fails_on_unexpected_skips(arguments, status, reported, tmp_path):
    (tmp_path / "test_example.py").write_text(EXAMPLE)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('absent', reason='needs Celery')")
    options = ["-c", str(ROOT / "pyproject.toml"), "-p", "tests.conftest", *arguments.format(tmp_path).split()]

    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, str(tmp_path)], cwd=ROOT, capture_output=True, text=True
    )

    reasons = sorted(re.findall(r" - skipped: (.*)", done.stdout))
    assert (done.returncode, reasons) == (status, reported), done.stdout + done.stderr
