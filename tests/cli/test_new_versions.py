"""No command begins a new version of a user's class, because that would end the program's time for a rollback."""

import asyncio
import subprocess
import sys

import pytest

import copycat
from copycat.errors import NotYetSupportedError
from copycat.resource import StateMachine, command

# The command's default wait of ten minutes becomes no wait.
IMPATIENT_COMMAND = """
from copycat.cli import main, shared_directory
real = shared_directory.open
shared_directory.open = lambda *args, level_after, **options: real(*args, level_after=level_after or 0, **options)
raise SystemExit(main.main())
"""


class First(StateMachine, name="test.diary"):
    @command
    def write(self) -> None: ...


class Second(StateMachine, name="test.diary", version=2, upgrades=1):
    @command
    def write(self) -> None: ...

    @command(since=2)
    def erase(self) -> None: ...


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.posix
@pytest.mark.parametrize("name", ["lock", "resources"])
async def test_command_leaves_a_new_version_to_the_program(tmp_path, name):
    async with copycat.open(tmp_path, shared=True, resources=[First]) as cc:
        await cc.create("diary", First)
    arguments = [name, "--members", str(tmp_path), "--resources", f"{__name__}:Second"]
    arguments += ["job", "--", "sleep", "2"] if name == "lock" else []
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", IMPATIENT_COMMAND, *arguments], check=True)

    async with copycat.open(tmp_path, shared=True, resources=[Second], level_after=3600) as cc:
        diary = await cc.get("diary", Second)
        with pytest.raises(NotYetSupportedError):
            await diary.erase()
