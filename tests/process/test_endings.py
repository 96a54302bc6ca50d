"""Whatever has ended leaves no objects, threads or descriptors behind, with and without gevent."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from copycat.testing.processes import clean_environment

pytestmark = [pytest.mark.posix, pytest.mark.process]

PROGRAM = str(Path(__file__).with_name("endings.py"))
NEEDS_GEVENT = pytest.mark.skipif(find_spec("gevent") is None, reason="gevent is not installed")
ENDINGS = {
    "closed_directory": pytest.mark.long,
    "closed_member": pytest.mark.nightly,
    "closed_client": pytest.mark.nightly,
    "handover": pytest.mark.nightly,
    "scrape_of_own_server": pytest.mark.nightly,
    "scrape_of_other_process": pytest.mark.long,
    "lost_session": pytest.mark.nightly,
    "replaced_cluster": pytest.mark.nightly,
    "start_at_busy_port": pytest.mark.long,
    "shared_start_at_busy_port": pytest.mark.nightly,
    "start_without_quorum": pytest.mark.nightly,
    "start_on_full_disk": pytest.mark.nightly,
    "replay_on_full_disk": pytest.mark.nightly,
    "start_with_damaged_log": pytest.mark.nightly,
    "start_without_class": pytest.mark.nightly,
    "replay_without_class": pytest.mark.nightly,
    "start_with_edited_class": pytest.mark.nightly,
    "replay_with_edited_class": pytest.mark.nightly,
    "handshakes_of_member": pytest.mark.nightly,
    "handshakes_of_http": pytest.mark.long,
    "handshakes_of_etcd": pytest.mark.nightly,
    "handshakes_of_etcd_without_uvloop": pytest.mark.nightly,
    "handshakes_of_client": pytest.mark.nightly,
}


@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("mode", ["threads", pytest.param("gevent", marks=(NEEDS_GEVENT, pytest.mark.nightly))])
@pytest.mark.parametrize("ending", [pytest.param(name, marks=mark) for name, mark in ENDINGS.items()])
def test_repeated_ending_leaves_nothing_behind(ending: str, mode: str, tmp_path: Path) -> None:
    command = [sys.executable, PROGRAM, mode, ending]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, env=clean_environment(), check=False)

    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
