"""Tests of one directory that real processes on Linux and under Wine both open."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from copycat.testing.processes import free_ports
from tests.support.wine import Wine

pytestmark = pytest.mark.wine

RACES = int(os.environ.get("RACES", "10"))
COMMANDS = (
    "server --data DATA --id a --members a=127.0.0.1:PORT",
    "server --data DATA --shared",
    "get opens --members DATA",
    "backup DATA OUTPUT",
    "repair DATA --to OUTPUT",
    "restore BACKUP --data DATA --id a --members a=127.0.0.1:PORT",
)

PROGRAM = """
import contextlib, io, sys
from copycat import blocking, errors
print("ready", flush=True)
for line in sys.stdin:
    verb, *arguments = line.rstrip("\\n").split("|")
    try:
        if verb == "close":
            answer = cc.close()
        elif verb == "command":
            from copycat.cli.main import main
            messages = io.StringIO()
            with contextlib.redirect_stderr(messages), contextlib.redirect_stdout(messages):
                answer = main(arguments), messages.getvalue()
        else:
            cc = blocking.open(arguments[0], shared=verb == "shared")
            counter = cc.create("opens", blocking.DistributedCounter)
            counter.add()
            answer = counter.get()
    except errors.DirectoryInUseError as error:
        answer = error
    print(answer, flush=True)
"""


class Opener:
    """A process that opens and closes directories on request, and counts the opens in each."""

    def __init__(self, process: subprocess.Popen[str], name_path: Callable[[Path], str]) -> None:
        self.process = process
        self.name_path = name_path
        self.read()

    def send(self, *words: str | Path) -> None:
        line = "|".join(self.name_path(word) if isinstance(word, Path) else word for word in words)
        print(line, file=self.process.stdin, flush=True)

    def read(self) -> str:
        line = self.process.stdout.readline()
        assert line, self.process.stderr.read()
        return line.strip()

    def ask(self, *words: str | Path) -> str:
        self.send(*words)
        return self.read()


@pytest.fixture(params=["Linux first", "Windows first"])
def openers(request: pytest.FixtureRequest, wine: Wine) -> Iterator[list[Opener]]:
    with ExitStack() as stack:
        both = []
        for command, name_path in (([sys.executable, "-c", PROGRAM], str), (wine.command("-c", PROGRAM), wine.path)):
            pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            environment = os.environ | {"COPYCAT_KEEPER": "0"}
            process = stack.enter_context(subprocess.Popen(command, text=True, env=environment, **pipes))
            stack.callback(process.kill)
            both.append(Opener(process, name_path))
        yield both if request.param == "Linux first" else both[::-1]


def contents(directory: Path) -> dict[Path, object]:
    return {
        path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes())
        for path in (directory, *directory.rglob("*"))
    }


def test_systems_exclude_each_other_take_turns_and_exchange_directories(openers: list[Opener], wine: Wine) -> None:
    first, second = openers
    for mode in ("alone", "shared"):
        data = wine.directory / mode
        assert first.ask(mode, data) == "1"
        first.process.send_signal(signal.SIGSTOP)
        os.waitpid(first.process.pid, os.WUNTRACED)
        before = contents(data)
        for refusal in (second.ask("alone", data), second.ask("shared", data)):
            assert "is in use by pid" in refusal
            assert "only one system" in refusal
        assert contents(data) == before
        first.process.send_signal(signal.SIGCONT)
        first.ask("close")
        moved = shutil.copytree(data, wine.directory / f"{mode} moved", ignore=shutil.ignore_patterns("socket"))
        for directory in (data, moved):
            assert second.ask(mode, directory) == "2"
            second.ask("close")
    assert first.ask("shared", data) == "3"
    first.process.kill()
    first.process.wait()
    step = second.ask("shared", data).rpartition("delete ")[2]
    (data / step.replace("\\", "/").rpartition("/")[2]).unlink()
    assert second.ask("shared", data) == "4"
    second.ask("close")
    assert os.listdir(data / "clients") == [], "the killed client would keep the claim in force"


@pytest.mark.long
def test_commands_of_the_second_system_are_refused(openers: list[Opener], wine: Wine) -> None:
    first, second = openers
    data = wine.directory / "data"
    names = {"DATA": data, "BACKUP": wine.directory / "backup", "OUTPUT": wine.directory / "output"}
    assert first.ask("shared", data) == "1"
    first.ask("close")
    assert first.ask("command", "backup", data, names["BACKUP"]).startswith("(0,")
    assert first.ask("shared", data) == "2"
    first.process.send_signal(signal.SIGSTOP)
    os.waitpid(first.process.pid, os.WUNTRACED)
    before = contents(data)
    for command in COMMANDS:
        words = [names.get(word, word) for word in command.replace("PORT", str(free_ports(1)[0])).split()]
        assert "only one system" in second.ask("command", *words), command
    assert contents(data) == before


@pytest.mark.long
def test_exactly_one_of_two_simultaneous_openers_succeeds(openers: list[Opener], wine: Wine) -> None:
    for number in range(RACES):
        data = wine.directory / str(number // 2)  # new, and then used
        for opener in openers:
            opener.send(("alone", "shared")[number // 2 % 2], data)
        answers = {opener.read(): opener for opener in openers}
        winner = answers.pop(str(number % 2 + 1))
        assert ["only one system" in answer for answer in answers] == [True]
        winner.ask("close")
