"""Tests of when a short program waits for the session of a killed predecessor."""

import asyncio
import shutil
import signal
import subprocess
import sys

import pytest

import copycat
from copycat.coordination import DistributedLock
from copycat.testing.processes import free_ports

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long]

OPEN = "cc = blocking.open('data', {}); lock = cc.create('lock', blocking.DistributedLock)\n"
USE = OPEN.format("")
ASYNC_USE = """
async def main():
    cc = await copycat.open('data')
    await cc.create('lock', copycat.coordination.DistributedLock)
    {}
asyncio.run(main())
"""


def run(folder, code, status=0):
    """Run a program, and return its log."""
    code = f"import asyncio, os, runpy, sys, copycat.coordination\nfrom copycat import blocking\n{code}"
    done = subprocess.run([sys.executable, "-c", code], cwd=folder, capture_output=True, text=True, timeout=60)
    assert done.returncode == status, done.stderr
    return done.stderr


def kill_holder(folder, options):
    run(folder, OPEN.format(options) + "lock.acquire(); os._exit(0)")


def check_locked(folder, expected):
    run(folder, USE + f"assert lock.is_locked() is {expected}; os._exit(0)")


@pytest.mark.nightly
@pytest.mark.parametrize("program", [USE + "cc.close()", USE, ASYNC_USE.format("")], ids=["close", "exit", "asyncio"])
def test_short_run_outlasts_a_killed_holder(tmp_path, program):
    kill_holder(tmp_path, "session_timeout=3")
    assert run(tmp_path, program).count("closing waits") == 1
    check_locked(tmp_path, False)


@pytest.mark.nightly
def test_item_of_a_shared_directory_returns_without_a_valid_last_will_as_after_a_reboot(tmp_path):
    start = OPEN.format("shared=True, session_timeout=3") + "mail = cc.create('mail', blocking.DistributedQueue)\n"
    run(tmp_path, start + "mail.put(7)\nwith mail.take(): os._exit(0)")
    shutil.rmtree(tmp_path / "data" / "clients")
    run(tmp_path, start + "cc.close()")
    run(tmp_path, start + "assert mail.size() == 1")


@pytest.mark.nightly
def test_other_and_interrupted_programs_do_not_wait_and_end_no_session(tmp_path):
    kill_holder(tmp_path, "session_timeout=30")
    run(tmp_path, "blocking.open('data').create('other', blocking.DistributedLock)")
    run(tmp_path, "sys.argv[1:] = 'locks', 'data/'; runpy.run_module('copycat', None, '__main__')")
    run(tmp_path, USE + "with cc: raise KeyboardInterrupt", -signal.SIGINT)
    run(tmp_path, USE + "raise KeyboardInterrupt", -signal.SIGINT)
    run(tmp_path, ASYNC_USE.format("async with asyncio.timeout(0.1), cc: await asyncio.sleep(9)"), 1)
    run(tmp_path, ASYNC_USE.format("async with cc: raise KeyboardInterrupt"), -signal.SIGINT)
    check_locked(tmp_path, True)


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(
    "program", [USE + "cc.close()", USE, ASYNC_USE.format("await cc.close()")], ids=["close", "exit", "asyncio"]
)
def test_ctrl_c_ends_a_wait_that_has_begun(tmp_path, program):
    kill_holder(tmp_path, "session_timeout=30")
    interrupt_at_the_log_line = (
        "import logging, signal\n"
        "log = logging.getLogger('copycat.raft.server.stored_sessions')\n"
        "log.addFilter(lambda _: os.kill(os.getpid(), signal.SIGINT))\n"
    )
    # Python ignores an exception in an exit hook.
    run(tmp_path, interrupt_at_the_log_line + program, 0 if program is USE else -signal.SIGINT)
    check_locked(tmp_path, True)


FIRST = "first = blocking.open(os.path.abspath('data'), shared=True, timeout=20)\n"
SHARED_USE = OPEN.format("shared=True")
TWO_COPYCATS = {
    "exit": FIRST + SHARED_USE,
    "user closes first": FIRST + SHARED_USE + "cc.close(); first.close(); os._exit(0)",
    "server closes first": FIRST + SHARED_USE + "first.close(); cc.close(); os._exit(0)",
    "server closes before the use": FIRST + SHARED_USE.replace("; ", "; first.close(); "),
    "second takes over": SHARED_USE
    + """
from copycat.resource import StateMachine
class Empty(StateMachine, name='test.empty', version=1):
    def configure(self, executor): pass
    def snapshot(self): return iter(())
    def restore(self, records): pass
assert blocking.open('data', shared=True, resources=[Empty])._awaited.holds
""",
}
SUPERVISORS = {
    "blocking": """
import threading
is_used = threading.Event()
def work(cc):
    cc.create('lock', blocking.DistributedLock)
    is_used.set()
with blocking.Supervisor('data', work=work, shared={}):
    is_used.wait()
""",
    "asyncio": """
is_used = asyncio.Event()
async def work(cc):
    await cc.create('lock', copycat.coordination.DistributedLock)
    is_used.set()
async def main():
    async with copycat.Supervisor('data', work=work, shared={}):
        await is_used.wait()
asyncio.run(main())
""",
}


@pytest.mark.nightly
@pytest.mark.parametrize("name", TWO_COPYCATS)
def test_short_run_with_two_copycats_outlasts_a_killed_holder(tmp_path, name):
    kill_holder(tmp_path, "session_timeout=3")  # it leaves no last will, as after a reboot
    run(tmp_path, TWO_COPYCATS[name])
    check_locked(tmp_path, False)


@pytest.mark.nightly
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("name", SUPERVISORS)
def test_short_run_of_a_supervisor_outlasts_a_killed_holder(tmp_path, name, is_shared):
    kill_holder(tmp_path, "session_timeout=3")
    run(tmp_path, SUPERVISORS[name].format(is_shared))
    check_locked(tmp_path, False)


@pytest.mark.nightly
def test_resources_of_another_directory_are_not_awaited(tmp_path):
    kill_holder(tmp_path, "session_timeout=30")
    use_copy = "import shutil; shutil.copytree('data', 'copy')\n" + FIRST + SHARED_USE.replace("data", "copy")
    run(tmp_path, use_copy + "first.close(); os._exit(0)")
    check_locked(tmp_path, True)


def test_session_that_holds_nothing_is_not_awaited(tmp_path):
    run(tmp_path, OPEN.format("session_timeout=30") + "os._exit(0)")
    assert "closing waits" not in run(tmp_path, USE)


def test_long_session_is_only_reported(tmp_path):
    kill_holder(tmp_path, "session_timeout=3600")
    assert run(tmp_path, USE).count("has been open for over 3600 s") == 1


async def test_client_that_reconnects_ends_the_wait_and_keeps_its_lock(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    member = {"id": "node-1", "members": f"node-1={address}"}
    async with (
        copycat.open(tmp_path, **member) as server,
        copycat.open(f"copycat://{address}", session_timeout=30) as client,
    ):
        lock = await client.create("lock", DistributedLock)
        await lock.acquire()
        await server.close()
        async with asyncio.timeout(25), copycat.open(tmp_path, **member) as short:
            await short.create("lock", DistributedLock)
        async with copycat.open(tmp_path, **member):
            assert await lock.is_locked()
            await client.close()
