"""Edits of the state machine of a `RaftServer`, which has no resources."""

import shutil
from contextlib import asynccontextmanager

import pytest

from copycat.io.storage.storage import Storage
from copycat.io.transport.local import LocalTransport
from copycat.raft import RaftClient, RaftServer
from copycat.raft.machine.failures import EditedClassError
from tests.machines.edits.loading import load
from tests.machines.edits.releases import IMPORTS, edited

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_early_snapshots")]

FIRST = f"""{IMPORTS}
from dataclasses import dataclass

@dataclass
class Line:
    cents: int = 0

class Till(StateMachine):
    lines: list[Line] = []
    label: str = "first"

    @command
    def pay(self, price: int) -> None:
        self.lines.append(Line(price + 1))

    @query
    def prices(self) -> list[int]:
        return [each.cents for each in self.lines]
"""
DEARER = {"price + 1": "price + 2"}


@asynccontextmanager
async def serving(directory, factory):
    transport = LocalTransport()
    members = "a=127.0.0.1:1"  # a name in the local transport, and no socket
    options = {"storage": Storage(directory), "transport": transport, "level_after": 0}
    async with (
        RaftServer("a", members, factory, **options),
        RaftClient(members, transport=LocalTransport(transport.registry)) as client,
    ):
        yield client


async def prices(directory, changes):
    async with serving(directory, cls := load(edited(FIRST, changes)).Till) as client:
        return await client.submit(cls.prices())


@pytest.fixture
async def stored(tmp_path):
    """A folder with the directories of a server that was closed, and of one that was killed."""
    async with serving(tmp_path / "closed", cls := load(FIRST).Till) as client:
        await client.submit(cls.pay(100))
        shutil.copytree(tmp_path / "closed", tmp_path / "killed")
    return tmp_path


@pytest.mark.parametrize("name", ["closed", "killed"])
async def test_renamed_field_is_refused_until_it_is_declared(stored, name):
    renamed = {"cents": "amount"}
    with pytest.raises(EditedClassError, match="__renamed__"):
        await prices(stored / name, renamed)

    declared = {"class Line:": 'class Line:\n    __renamed__ = {"cents": "amount"}'}
    assert await prices(stored / name, renamed | declared) == [101]


async def test_edited_command_is_refused_until_the_earlier_code_has_closed(stored):
    with pytest.raises(EditedClassError, match=r"\(Till\.pay\).*Start it once more"):
        await prices(stored / "killed", DEARER)

    assert await prices(stored / "killed", {}) == [101]
    assert await prices(stored / "killed", DEARER) == [101]


async def test_initial_values_are_not_compared(stored):
    assert await prices(stored / "killed", {'"first"': '"second"'}) == [101]


JOURNAL = """
from dataclasses import dataclass
from copycat.resource import Command, StateMachine

@dataclass
class Append(Command[list[str]], id=1):
    line: str

class Journal(StateMachine, name="journal"):
    lines: list[str]

    def __init__(self):
        self.lines = []

    def configure(self, executor):
        executor.register(Append, self.append)

    def append(self, commit, command):
        self.lines.append(command.line)
        return self.lines

    def upgrade(self, version):
        self.lines.append("upgraded")
"""


@pytest.mark.parametrize("reuses_object", [False, True])
async def test_checks_apply_nothing_twice_to_the_served_object(tmp_path, monkeypatch, reuses_object):
    monkeypatch.setenv("COPYCAT_REPEAT_EDITED", "1")
    old = load(JOURNAL)
    new = load(
        edited(
            JOURNAL,
            {
                '"journal"': '"journal", version=2, upgrades=1',
                "command.line)": "str(command.line))",
                "lines: list[str]": "lines: list[str | None]",
            },
        )
    )
    async with serving(tmp_path / "closed", old.Journal) as client:
        await client.submit(old.Append("first"))
        shutil.copytree(tmp_path / "closed", tmp_path / "killed")

    journal = new.Journal()
    async with serving(tmp_path / "killed", (lambda: journal) if reuses_object else new.Journal) as client:
        assert await client.submit(new.Append("last")) == ["first", "upgraded", "last"]
