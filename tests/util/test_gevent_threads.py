"""Copycat's real threads work beside the locks, threads and `os` functions that gevent has replaced."""

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from copycat.testing.processes import clean_environment

pytestmark = [
    pytest.mark.posix,
    pytest.mark.process,
    pytest.mark.skipif(find_spec("gevent") is None, reason="gevent is not installed"),
]

PROGRAM = Path(__file__).with_name("gevent_threads.py")
CHECKS = re.findall(r"^def (\w+)\(\)", PROGRAM.read_text(encoding="utf-8"), re.MULTILINE)  # an import would patch


@pytest.mark.nightly_after(5)
@pytest.mark.long
@pytest.mark.parametrize("check", CHECKS)
def test_under_gevent(check: str, tmp_path: Path) -> None:
    command = [sys.executable, str(PROGRAM), str(tmp_path), check]
    done = subprocess.run(command, capture_output=True, text=True, env=clean_environment(), timeout=60, check=False)

    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
