"""Two jobs of `copycat lock` never overlap, whatever form the first one has, and however it ends.

The first job's innermost process records its id. The next job begins by asking the kernel whether that process exists.
"""

import asyncio
import os
import random
import signal
import sys
from contextlib import AsyncExitStack

import pytest

import copycat
from copycat.coordination import DistributedLock
from copycat.coordination.wait_queue import LIST_REQUESTS, LISTED_REQUESTS_MAX
from copycat.testing.processes import free_ports
from copycat.util.address import Address
from copycat_trials.chaos.proxy import Link
from tests.support.command_line import finish, first_line, start

pytestmark = [
    pytest.mark.posix,
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets the watchdog adopt descendants"),
]

STEP = """
[ "$1" = slow ] && trap 'trap "" TERM; sleep 0.7; touch cleaned; exit' TERM
echo $$ > pid
echo begun
until [ -e finish ]; do sleep 0.1; done
"""
NEXT_JOB = "if [ -e /proc/$(cat pid) ]; then echo overlap; else echo alone; fi"

SCRIPTS = {
    "exec": "exec sh step",
    "sh -c": "sh step; echo done",
    "pipeline": "sh step | cat",
    "timeout": "timeout 600 sh step; echo done",
    "setsid --wait": "exec setsid --wait sh step",
    "slow handler": "sh step slow; echo done",
}
CASES_IN_CI = {("timeout", "SIGHUP"), ("slow handler", "SIGTERM"), ("setsid --wait", "SIGINT")}
CASES = [
    pytest.param(form, end, marks=() if (form, end) in CASES_IN_CI else pytest.mark.nightly)
    for form in SCRIPTS
    for end in ("SIGTERM", "SIGINT", "SIGHUP", "SIGKILL", "outage")
]


@pytest.mark.parametrize(("form", "end"), CASES)
async def test_job_has_ended_when_the_next_job_begins(tmp_path, form, end):
    def run_job(port, script, *options):
        job = ("sh", "-c", f"cd {tmp_path}; {script}")
        process = start("lock", "job", "--members", f"127.0.0.1:{port}", *options, "--", *job)
        stack.callback(finish, process)
        stack.callback((tmp_path / "finish").touch)  # so that a step that has survived closes its pipes
        return process

    (tmp_path / "step").write_text(STEP)
    direct, proxied = free_ports(2)
    link = Link("first", proxied, Address("127.0.0.1", direct), random=random.Random(0))
    async with AsyncExitStack() as stack:
        await link.start()
        stack.push_async_callback(link.close)
        member = copycat.open(tmp_path / "data", id="a", members=f"a=127.0.0.1:{proxied}", listen=f"127.0.0.1:{direct}")
        lock = await (await stack.enter_async_context(member)).create("job", DistributedLock)
        first = run_job(proxied, SCRIPTS[form], "--session-timeout", "9", "--kill-after", "3")
        assert await asyncio.to_thread(first_line, first) == "begun\n"
        second = run_job(direct, NEXT_JOB)
        while not (await lock.query(LIST_REQUESTS, LISTED_REQUESTS_MAX))[3]:  # noqa: ASYNC110  # until it waits
            await asyncio.sleep(0.02)

        if end == "outage":
            link.hold()
        else:
            os.kill(first.pid, signal.Signals[end])
        if (form, end) == ("timeout", "SIGINT"):  # the shell waits for this step, and must keep the lock meanwhile
            await asyncio.sleep(4)
            (tmp_path / "finish").touch()

        assert await asyncio.to_thread(first_line, second) == "alone\n"
        assert await asyncio.to_thread(second.wait) == 0
        assert (tmp_path / "cleaned").exists() == (form == "slow handler" and end not in ("SIGINT", "SIGHUP"))
