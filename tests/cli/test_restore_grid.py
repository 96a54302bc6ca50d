"""The data of each kind of program survives `restore` and `repair`, or the command says which option it needs."""

import asyncio
import re
import shutil
import subprocess
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat import StateMachine, Storage, open_all
from copycat.cli.main import main
from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.io.serializer import Serializer
from copycat.raft import RaftClient, RaftServer
from copycat.raft.server.storage.snapshots import SnapshotTaker
from copycat.resource import command, query
from copycat.testing.processes import free_ports

# A second snapshot would delete the start of the log, which the tests replay.
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("no_early_snapshots")]


@dataclass
class Money:
    cents: int


class Colour:
    """A plain class, which needs a TypeSerializer or a pickle."""

    def __init__(self, name):
        self.name = name

    def __eq__(self, other):
        return type(other) is Colour and self.name == other.name

    def __hash__(self):
        return hash(self.name)


class ColourSerializer:
    def write(self, obj, writer, serializer):
        serializer.write_object(obj.name, writer)

    def read(self, type, reader, serializer):
        return Colour(serializer.read_object(reader))


class Shelf(StateMachine, name="test.shelf"):
    items: list[Any]

    def __init__(self):
        self.items = []

    @command
    def put(self, key: int, item: Any) -> None:
        self.items.insert(key, self.convert(item))

    @query
    def get(self, key: int) -> Any:
        return self.items[key]

    def convert(self, item):
        return item


class Scaled(Shelf, name="test.scaled"):
    factor: int

    def __init__(self, factor):
        super().__init__()
        self.factor = factor

    def convert(self, item):
        return item * self.factor


class ScaledByDefault(Scaled, name="test.scaled_by_default"):
    def __init__(self, factor=1):
        super().__init__(factor)


class Pickled(Shelf, name="test.pickled", pickle=True):
    def convert(self, item):
        return Colour(item)

    @query
    def get(self, key: int) -> Any:
        return self.items[key].name


class Unrelated(StateMachine, name="test.unrelated"):
    pass


def make_without_settings():
    raise KeyError("SHOP_FACTOR")


make_scaled = partial(Scaled, 3)
make_scaled_by_default = partial(ScaledByDefault, 3)
records = Serializer().register(Money, id=2000)
records_by_name = Serializer().register(Money)
colours = Serializer().register(Colour, ColourSerializer(), id=2001)
deep = Serializer(max_depth=100)
NESTED = reduce(lambda inner, _: [inner], range(80), [])


@dataclass
class Program:
    """A program that stores `value`, in a RaftServer's `machine` if it has one, and otherwise in a `resource`."""

    value: Any
    flags: str = ""
    machine: Any = None
    resource: Any = DistributedMap
    serializer: Serializer | None = None
    options: dict[str, Any] = field(default_factory=dict)
    ids: str = "a"
    is_script: bool = False  # whether its classes are in the module `__main__`, unlike those that a command imports
    old_level_max: int = 0  # if set, release 0.18 writes the data, with this `level_max`
    repair_error: str = ""  # why its log cannot be replayed
    members: str = ""

    def choose_ports(self):
        ports = free_ports(len(self.ids))
        self.members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip(self.ids, ports, strict=True))

    @asynccontextmanager
    async def open(self, root):
        """Start the members, and yield a client and a function that calls an operation by its name."""
        options = {"serializer": self.serializer, **self.options}
        if self.old_level_max and root == "old":
            options["level_max"] = self.old_level_max
        if self.machine is None:
            own = [] if self.resource is DistributedMap else [self.resource]
            async with copycat.open(f"{root}/a", id="a", members=self.members, resources=own, **options) as cc:
                handle = await cc.create("shelf", self.resource)
                yield cc, lambda name, *arguments: getattr(handle, name)(*arguments)
            return
        servers = [
            RaftServer(each, self.members, self.machine, storage=Storage(f"{root}/{each}"), **options)
            for each in self.ids
        ]
        async with open_all(*servers), RaftClient(self.members, serializer=self.serializer) as client:
            yield client, lambda name, *arguments: client.submit(getattr(Shelf, name)(*arguments))

    def run(self, root, *, writes=False):
        """Return the stored value. With `writes`, first store it, and take a backup."""

        async def run():
            async with self.open(root) as (client, call):
                if writes:
                    await call("put", 0, self.value)
                    await client.backup("backup")
                return await call("get", 0)

        if (self.is_script or self.old_level_max) and __name__ != "__main__":
            # The script cannot import these packages.
            from tools.release.released import HERE, released

            from tests.support import forked

            name = next(name for name, each in PROGRAMS.items() if each is self)
            script = [sys.executable, __file__, name, self.members, root]
            release = released("3db1fcf3") if writes and self.old_level_max else HERE
            return forked.run(script, env=release.environment(), stdout=subprocess.PIPE, text=True, check=True).stdout
        return asyncio.run(run())

    def write(self):
        """Create `backup`, the directories in `old`, and their copies without snapshots in `logs`."""
        self.choose_ports()
        stored = self.run("old", writes=True)
        shutil.copytree("old", "logs", ignore=shutil.ignore_patterns("*.snapshot"))
        return stored


PROGRAMS = {
    "map with a record": Program(Money(5), serializer=records),
    "map with a TypeSerializer": Program(Colour("red"), serializer=colours),
    "map with max_depth": Program(NESTED, serializer=deep),
    "map in a namespace": Program(5, options={"namespace": "shop"}),
    "resource in a namespace": Program(5, "--resources :Shelf", resource=Shelf, options={"namespace": "shop"}),
    "pickled resource": Program("red", "--resources :Pickled", resource=Pickled),
    "plain machine": Program(5, "--machine :Shelf", Shelf),
    "record": Program(Money(5), "--machine :Shelf --serializer :records", Shelf, serializer=records),
    "max_depth": Program(NESTED, "--machine :Shelf --serializer :deep", Shelf, serializer=deep),
    "TypeSerializer": Program(Colour("red"), "--machine :Shelf --serializer :colours", Shelf, serializer=colours),
    "argument": Program(5, "--machine :make_scaled", make_scaled),
    "argument with a default": Program(5, "--machine :make_scaled_by_default", make_scaled_by_default),
}
PROGRAMS["pickled resource of a script"] = replace(PROGRAMS["pickled resource"], is_script=True)
PROGRAMS["record of a script without an id"] = Program(
    Money(5),
    "--machine :Shelf --serializer :records_by_name",
    Shelf,
    serializer=records_by_name,
    is_script=True,
    repair_error="no type is registered as '__main__.Money'.*--serializer",
)
PROGRAMS["three members"] = replace(PROGRAMS["TypeSerializer"], ids="abc")
PROGRAMS["log without verdicts"] = replace(PROGRAMS["record"], old_level_max=10)


@pytest.fixture(autouse=True)
def work_in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # otherwise the commands would add it for good


def type_command(text):
    """Run a `copycat` command, in which `:name` is a name in this module, and return its exit status."""
    return main(text.replace(" :", f" {__name__}:").split())


@pytest.mark.nightly_after(5)
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.nightly] if each.is_script else []) for name, each in PROGRAMS.items()],
)
def test_restore_and_repair_keep_the_data(name, capsys):
    program = PROGRAMS[name]
    stored = program.write()
    logs = " ".join(f"logs/{each}" for each in program.ids)
    restore = f"restore --all --members {program.members} {program.flags}"

    assert type_command(f"restore backup --check {program.flags}") == 0
    assert type_command(f"{restore} backup --data restored") == 0
    assert program.run("restored") == stored

    for text in ("inspect logs/a --at end", f"repair {logs} --to saved"):
        assert type_command(f"{text} {program.flags}") == (1 if program.repair_error else 0)
    if program.repair_error:
        assert re.search(program.repair_error, capsys.readouterr().err)
        return
    assert type_command(f"{restore} saved --data repaired") == 0
    assert program.run("repaired") == stored
    assert "warning" not in capsys.readouterr().err


def test_pickled_machine_says_why_it_has_no_backup():
    with pytest.raises(CopycatError, match="A RaftServer with machine= cannot use it"):
        Program("red", machine=Pickled).write()


def read_files():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


@pytest.mark.parametrize(
    ("name", "flags", "message"),
    [
        ("TypeSerializer", "--machine :Shelf", "--serializer their serializer"),
        ("TypeSerializer", "--machine :Shelf --serializer :Colour", "--serializer .* is not a Serializer"),
        ("TypeSerializer", "--machine :Shelf --serializer :absent", "--serializer .* has no absent"),
        ("argument", "", "with --machine"),
        ("argument", "--machine :Scaled", "--machine .*'factor'"),
        ("argument", "--machine :make_without_settings", "--machine .*SHOP_FACTOR"),
        ("argument", "--machine :ColourSerializer", "--machine .* is not a StateMachine"),
        ("argument", "--machine absent:make", "--machine .*No module named 'absent'"),
    ],
)
def test_wrong_option_is_named_and_nothing_is_written(name, flags, message, capsys):
    PROGRAMS[name].write()
    before = read_files()

    for text in (
        "restore backup --data new",
        "repair old/a --to new",
        "repair logs/a --to new",
        "inspect logs/a --at end",
    ):
        assert type_command(f"{text} {flags}") == 1
        error = capsys.readouterr().err
        assert re.search(message, error), error
        assert "--resources" not in error

    assert read_files() == before


def test_serializer_needs_machine(capsys):
    PROGRAMS["map with a record"].write()
    with pytest.raises(SystemExit, match="2"):
        type_command("restore backup --check --serializer :records")
    assert "--serializer needs --machine" in capsys.readouterr().err


@pytest.mark.parametrize(("name", "machine"), [("plain machine", "Unrelated"), ("log without verdicts", "Shelf")])
def test_repair_skips_commands_only_with_accept_loss(name, machine, capsys):
    PROGRAMS[name].write()
    repair = f"repair logs/a --to saved --machine :{machine}"

    assert type_command(repair) == 1
    assert re.match("copycat repair: .*Check that --machine", capsys.readouterr().err)
    assert not Path("saved").exists()

    assert type_command(f"{repair} --accept-loss") == 0
    assert "may be lost:\n- the replay skips commands" in capsys.readouterr().out


def test_repair_accepts_commands_that_the_servers_refused_too():
    async def call_in_vain(program):
        async with program.open(program.machine.__name__), RaftClient(program.members, serializer=colours) as client:
            with pytest.raises(CopycatError):
                await client.submit(Shelf.put(0, Colour("red")))

    for machine in (Unrelated, Shelf):  # the first lacks the command, and the second cannot decode it
        program = Program(None, machine=machine)
        program.choose_ports()
        asyncio.run(call_in_vain(program))
        for path in Path().rglob("*.snapshot"):
            path.unlink()

        assert type_command(f"repair {machine.__name__}/a --to saved --force --machine :{machine.__name__}") == 0


@pytest.mark.parametrize(("root", "count"), [("logs", 1), ("old", 0)])
def test_repair_warns_before_it_runs_commands_with_default_arguments(root, count, capsys):
    PROGRAMS["argument with a default"].write()

    assert type_command(f"repair {root}/a --to saved --machine :ScaledByDefault") == 0
    assert capsys.readouterr().err.count("with the defaults of factor") == count


if __name__ == "__main__":
    SnapshotTaker.may_snapshot_early = lambda *_: False  # the fixture does not reach this process
    row, members, directory = sys.argv[1:]
    sys.stdout.write(repr(replace(PROGRAMS[row], members=members).run(directory, writes=directory == "old")))
