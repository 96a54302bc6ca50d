"""Test that the example service in the etcd documentation answers requests, and keeps its keys."""

import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from copycat.testing.processes import free_ports
from tests.etcd.caller import text
from tests.etcd.cluster import post
from tests.support.command_line import finish
from tests.support.repository import ROOT

PAGE = ROOT / "docs" / "resources" / "etcd.md"


@pytest.mark.process
@pytest.mark.long
def test_documented_etcd_service_keeps_its_keys_through_a_kill(tmp_path: Path) -> None:
    program, *_ = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    (port,) = free_ports(1)
    command = [sys.executable, "-c", program.replace("2379", str(port))]
    for call in ("kv/put", "kv/range"):
        process = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        try:
            status = 0
            while status != 200:
                try:
                    status, answer = post(port, call, key=text("a"))
                except ConnectionRefusedError:
                    assert process.poll() is None, process.communicate()
                assert status in (0, 200)  # it listens when it can answer
                time.sleep(0.05)
        finally:
            finish(process)

    assert answer["count"] == "1"
