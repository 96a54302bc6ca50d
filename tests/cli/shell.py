"""A Copycat, and a function that runs the commands for its resources in this process."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from copycat import open as open_copycat
from copycat.cli.main import main
from copycat.handle import Copycat
from copycat.io.serializer import Serializer
from copycat.resource import StateMachine, command

Run = Callable[..., Awaitable[tuple[int, str, str]]]


@dataclass
class User:
    """A type that the command line does not know."""

    name: str


class Tally(StateMachine, name="test.tally"):
    """A state machine of one's own."""

    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


@pytest.fixture
async def cc(tmp_path: Path) -> AsyncIterator[Copycat]:
    """What programs see."""
    serializer = Serializer().register(User, id=7)
    async with open_copycat(tmp_path, shared=True, serializer=serializer, resources=[Tally]) as opened:
        yield opened


@pytest.fixture
def run(cc: Copycat, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Run:
    """Runs a command: its exit status, and what it wrote to stdout and stderr."""

    async def call(*arguments: str) -> tuple[int, str, str]:
        status = await asyncio.to_thread(main, [*arguments, "--members", str(tmp_path)])
        return status, *capfd.readouterr()

    return call
