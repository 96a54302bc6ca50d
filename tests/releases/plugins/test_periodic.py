"""Worker processes of the previous and of this release take turns at one periodic job."""

import json
import subprocess
import sys

import pytest
from tools.release.released import HERE

from copycat.cli.main import main

WORKER = """
import asyncio, os, sys
import copycat

async def main(directory, *outcomes):
    async def job(run):
        print(round(run.scheduled_at.timestamp() * 10), flush=True)
        outcome = remaining.pop(0)
        if outcome == "crash":
            os._exit(0)
        if not remaining:
            task.cancel()
        if outcome == "raise":
            raise ValueError("no paper")

    remaining = list(outcomes)
    async with copycat.open(directory, shared=True) as cc:
        task = asyncio.create_task(cc.run_periodic("job", job, every=0.1, shutdown_timeout=50))
        await asyncio.wait([task])

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.long
@pytest.mark.process
def test_releases_continue_from_each_others_records(old, tmp_path, capsys):
    def work(release, *outcomes):
        command = [sys.executable, "-c", WORKER, directory, *outcomes]
        runs.extend(map(int, subprocess.check_output(command, env=release.environment(), timeout=100).split()))
        assert main(["jobs", directory, "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    directory = str(tmp_path / "data")
    runs = []

    job = work(old, "return", "raise")
    assert (job["state"], job["last_error"]) == ("failing", "ValueError: no paper")
    job = work(HERE, "return", "crash")
    assert (job["current_run"]["attempts"], job["last_error"]) == (1, "ValueError: no paper")
    job = work(old, "return")
    assert (job["current_run"], bool(job["last_success"])) == (None, True)
    work(HERE, "return")
    assert [each - runs[0] for each in runs] == [0, 1, 2, 3, 3, 4]
