"""A free-threaded process keeps the memory that it has freed, which must not make its member refuse writes."""

import subprocess
import sys

import pytest

# With the GIL, the tests of the memory monitor check the same rule more quickly.
pytestmark = [pytest.mark.nightly, pytest.mark.process, pytest.mark.posix]

PROGRAM = """
import sys, time
from copycat import blocking
from copycat.errors import OverloadedError
from copycat.util import system

def is_accepted(pages):
    try:
        pages.put(-1, b"")
    except OverloadedError:
        return False
    return True

def wait_for(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)

if sys.argv[2] == "fill":
    with blocking.open(sys.argv[1]) as cc:
        pages = cc.create("pages", blocking.DistributedMap[int, bytes])
        for first in range(0, 5000, 25):
            for started in [pages.start.put(key, bytes(20_000)) for key in range(first, first + 25)]:
                started.get()
else:
    with blocking.open(sys.argv[1], memory_limit=system.private_memory_bytes() + (40 << 20)) as cc:
        pages = cc.get("pages", blocking.DistributedMap[int, bytes])
        wait_for(lambda: not is_accepted(pages))
        pages.clear()
        wait_for(lambda: is_accepted(pages))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="the size of a process is known only on Linux")
def test_member_far_above_its_limit_accepts_writes_once_its_data_is_removed(tmp_path):
    for step in "fill", "empty":
        subprocess.run([sys.executable, "-c", PROGRAM, tmp_path, step], check=True)
