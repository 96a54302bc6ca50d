"""Processes that share a directory, and their keeper."""

import asyncio
import contextlib
import os
import re
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import copycat
from copycat.shared.copycat import SharedCopycat
from tests.process.shared.sharer import SESSION_SECONDS
from tests.support.waiting import wait_until


async def keeper_of(cc: SharedCopycat) -> int:
    """The process that keeps the directory, once one does."""
    found = await wait_until(lambda: re.match(r"pid (\d+) \(keeper\.py\)", cc.serving_process), interval=0.01)
    return int(found[1])


async def end_of(process: int) -> None:
    """Wait for it."""
    try:
        while True:
            os.kill(process, 0)
            await asyncio.sleep(0.01)
    except ProcessLookupError:
        pass


SHARER = Path(__file__).parent / "sharer.py"
PATIENCE_SECONDS = 150.0


@asynccontextmanager
async def sharer(directory: Path, *wishes: str, holds: bool = True) -> AsyncIterator["Sharer"]:
    """Another process that shares, which has begun."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        str(SHARER),
        str(directory),
        *wishes,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    sharer = Sharer(process)
    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            await sharer.begun(holds)
            yield sharer
    finally:
        await sharer.end()


class Sharer:
    """A process of `sharer.py`."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.child = 0

    async def begun(self, holds: bool) -> None:
        assert self.process.stdout is not None
        state, child = (await self.process.stdout.readline()).split()
        self.child = int(child)
        assert (state == b"holds") is holds

    async def kill(self) -> None:
        self.process.kill()
        # `wait` also waits for the pipes. A natively forked child keeps them if it deadlocks on the inherited GIL.
        await wait_until(lambda: self.process.returncode is not None, interval=0.01)

    async def pause(self) -> None:
        """Send SIGSTOP, and wait until all threads have stopped.

        The signal takes effect only when one thread is scheduled to handle it. Until then, the other threads serve on.
        """
        os.kill(self.process.pid, signal.SIGSTOP)
        await wait_until(lambda: os.waitpid(self.process.pid, os.WUNTRACED | os.WNOHANG)[0], interval=0.01)

    async def close(self) -> int:
        """Let it end in order; returns the exit status."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        return await self.process.wait()

    async def end(self) -> None:
        for number in filter(None, (self.child, self.process.pid if self.process.returncode is None else 0)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(number, signal.SIGKILL)
        await self.process.wait()


def shared(directory: Path, **options: Any) -> Any:
    return copycat.open(directory, shared=True, **{"session_timeout": SESSION_SECONDS, **options})
