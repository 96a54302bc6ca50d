"""Tests of the programs in "Run something on one worker only": the job fails over when its worker is killed."""

import asyncio
import os
import re
import shutil
import signal
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from itertools import groupby
from pathlib import Path

import pytest

from copycat.shared.files import LAST_WILLS_DIRECTORY
from copycat.testing.processes import clean_environment
from tests.support.repository import ROOT

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

EXAMPLES = ROOT / "examples"
PATIENCE_SECONDS = 100.0
WEB = ("--workers", "2")
GUNICORN = ("-m", "gunicorn", "--bind", "unix:http", "--timeout", "100", *WEB)
UVICORN = ("-m", "uvicorn", "--uds", "http", "--timeout-worker-healthcheck", "100", *WEB)
"""Both kill workers that were busy with starting for too long, as on a busy machine."""


@dataclass(frozen=True)
class Program:
    """A program of the page, which ends up as two workers. needs: a module. count: how often it is started."""

    name: str
    needs: str
    command: tuple[str, ...]
    count: int = 1


PROGRAMS = [
    Program("alone", "copycat", ("one_of_us.py",), count=2),
    Program("uvicorn", "uvicorn", (*UVICORN, "with_uvicorn:app")),
    Program("gunicorn", "gunicorn", (*GUNICORN, "--config", "with_gunicorn.py", "with_gunicorn:app")),
    Program(
        "gunicorn --preload",
        "gunicorn",
        (*GUNICORN, "--preload", "--config", "with_gunicorn.py", "with_gunicorn:app"),
    ),
    Program("django", "django", (*GUNICORN, "with_django:application")),
    Program("apscheduler", "apscheduler", ("with_apscheduler.py",), count=2),
]


@dataclass
class ProgramReport:
    """What became of a program: the workers that worked, in order, and all it said."""

    workers: list[int] = field(default_factory=list)
    text: list[str] = field(default_factory=list)


async def told(program: Program, directory: Path) -> ProgramReport:
    """Start it, wait until two workers are there, kill the one that works, and see who goes on."""
    story = ProgramReport()
    sessions = 4 if program.count == 1 else 2  # the supervisor of a web server's worker has two
    reader, output = os.pipe()
    lines = asyncio.StreamReader()
    environment = clean_environment()
    for file in EXAMPLES.glob("*.py"):
        shutil.copy(file, directory)
    environment["PYTHONPATH"] = os.pathsep.join([str(directory), environment.get("PYTHONPATH", "")])
    environment["HOME"] = str(directory)  # for the data, and gunicorn's socket
    command = [sys.executable, *program.command]
    processes = [
        await asyncio.create_subprocess_exec(
            *command, cwd=directory, env=environment, stdout=output, stderr=output, start_new_session=True
        )
        for _ in range(program.count)
    ]
    os.close(output)
    pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(lines), os.fdopen(reader, "rb")
    )

    async def next_worker() -> int:
        while line := (await lines.readline()).decode():
            story.text.append(line)
            if works := re.search(r"(?:process|worker) (\d+) (?:works|sends)", line):
                story.workers.append(int(works[1]))
                return story.workers[-1]
        raise EOFError("all have ended")

    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            while await next_worker() and len([*directory.glob(f"*data/{LAST_WILLS_DIRECTORY}/*")]) < sessions:
                pass
            first = await next_worker()
            os.kill(first, signal.SIGKILL)
            while await next_worker() == first:
                pass
    except (TimeoutError, EOFError) as error:
        story.text.append(f"{error!r}\n")
    finally:
        for process in processes:
            with suppress(ProcessLookupError):
                # uvicorn would handle SIGTERM only after its health check of the killed worker has timed out.
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
        pipe.close()
    return story


@pytest.fixture(scope="module")
def stories(tmp_path_factory: pytest.TempPathFactory) -> dict[str, ProgramReport]:
    """Of all programs, which run side by side: most of the time each of them waits."""
    present = [program for program in PROGRAMS if find_spec(program.needs)]

    async def tell() -> list[ProgramReport]:
        return await asyncio.gather(*(told(each, tmp_path_factory.mktemp("worker")) for each in present))

    return dict(zip((each.name for each in present), asyncio.run(tell()), strict=True))


@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.name)
def test_job_runs_on_one_worker_and_fails_over_when_worker_is_killed(
    program: Program, stories: dict[str, ProgramReport]
) -> None:
    if program.name not in stories:
        pytest.skip(f"{program.needs} is not installed: pip install -e '.[examples]'")

    story = stories[program.name]

    assert len([worker for worker, _ in groupby(story.workers)]) == 2, "".join(story.text)
