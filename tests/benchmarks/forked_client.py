"""Client processes of benchmarks that are forked, like the servers, where nothing is learned from their figures."""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any, Self

from copycat.testing.processes import clean_environment
from tests.support import forked


class ForkedClient:
    """A forked process, with what benchmarks use of `asyncio.subprocess.Process`; its own stdin and stdout."""

    def __init__(self, process: "subprocess.Popen[Any]") -> None:
        self._process = process
        self.pid = process.pid

    @property
    def stdin(self) -> Self:
        return self

    @property
    def stdout(self) -> Self:
        return self

    @property
    def returncode(self) -> int | None:
        return self._process.poll()

    def write(self, data: bytes) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(data)
        self._process.stdin.flush()

    async def readline(self) -> bytes:
        assert self._process.stdout is not None
        return bytes(await asyncio.to_thread(self._process.stdout.readline))

    def kill(self) -> None:
        self._process.kill()

    async def wait(self) -> int:
        return await asyncio.to_thread(self._process.wait)

    def __del__(self) -> None:
        """Close its pipes, as asyncio does: a benchmark need not wait for a client that has ended."""
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()


async def spawn(module: str, *arguments: str, cwd: Path | None = None) -> ForkedClient:
    """Start a client as `copycat.cli.measuring.spawn` does."""
    process = forked.Popen(
        [sys.executable, "-m", module, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=clean_environment(),
        cwd=cwd,
        start_new_session=True,
    )
    return ForkedClient(process)
