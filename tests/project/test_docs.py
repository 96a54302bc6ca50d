"""Tests that the programs in the manual and the examples run, and that REPL transcripts show the real output."""

import ast
import asyncio
import re
import runpy
import shlex
import subprocess
import sys
from collections import Counter
from datetime import UTC, datetime
from importlib import import_module
from importlib.metadata import entry_points
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tools.release.build import run_readme_programs

from copycat.cli.main import NAMES, load, make_parsers
from copycat.errors import ClosedError
from tests.support.locations import close_plugin_locations
from tests.support.manual import (
    CHANGE_MEMBERS_PAGE,
    EXAMPLES,
    EXAMPLES_TEXT,
    INTERNAL,
    PAGES,
    PROGRAMS,
    TESTS,
    blocks,
    page_name,
    three_members,
)
from tests.support.repository import ROOT

PROMPT = ">>> "
PLUGIN = "copycat_pytest"
EXPECTED = (
    "copycat.open() is private to this process",
    "the member list given is not the cluster's own",  # of a cluster that grows, as the line goes on
    *("no leader: ", "leader back"),  # these tell of a busy host
    "slow event loop: ",
    "event loop free again",
    "the event loop was blocked",
    "no command was applied meanwhile",
)


def commands(text: str) -> list[str]:
    """What a page tells its reader to type that begins with copycat, in lines of their own and in sentences."""
    blocks = re.findall(r"^ *```\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL)
    lines = [line.strip() for line in "\n".join(blocks).replace("\\\n", " ").splitlines()]
    rest = re.sub(r"^ *```.*?^ *```$", "", text, flags=re.MULTILINE | re.DOTALL)
    typed = [*lines, *(" ".join(each.split()) for each in re.findall(r"`([^`]+)`", rest))]
    return [found[1] for found in (re.search(r"(?:^|-- )copycat (.+?)(?:  +#.*)?$", line) for line in typed) if found]


def run(*arguments: str, cwd: Path, text: str | None = None) -> str:
    """Run Python, which must succeed; returns what it printed."""
    done = subprocess.run(
        [sys.executable, *arguments], cwd=cwd, input=text, capture_output=True, text=True, timeout=150, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def unexpected_lines(stderr: str) -> list[str]:
    """What a reader would wonder at, who did what the page says."""
    return [line for line in stderr.splitlines() if line and not any(each in line for each in EXPECTED)]


class Reader:
    """Someone who saves each program in the same folder, and runs it there."""

    def __init__(self, folder: Path, capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture) -> None:
        self._folder, self._capfd, self._caplog = folder, capfd, caplog

    def run(self, program: str) -> str:
        """Run a program, which must succeed without a warning; returns what it printed."""
        file = self._folder / "program.py"
        file.write_text(program, encoding="utf-8")
        try:
            runpy.run_path(str(file), run_name="__main__")
        finally:
            close_plugin_locations()
        shown, said = self._capfd.readouterr()
        assert unexpected_lines("\n".join([said, *self._caplog.messages])) == []
        return shown


def test_figures_in_prose_match_benchmark_results() -> None:
    """The README rounds the figures of one run of `peers`."""
    page = (ROOT / "benchmarks" / "results" / "README.md").read_text(encoding="utf-8")
    section = page.split("\n## peers\n")[1].split("\n## ")[0].replace(",", "")
    found = re.findall(r"^\| (\w+): put (\d+) \| (\d+) \| ([\d.]+) \|", section, re.M)
    rows = {(system, int(in_flight)): (int(rate), float(ms)) for system, in_flight, rate, ms in found}
    (ours, _), (theirs, _) = rows["Copycat", 1024], rows["etcd", 1024]
    readme = (ROOT / "README.md").read_text(encoding="utf-8")

    assert f"about {rows['Copycat', 1][1]:.1f} ms" in readme
    assert f"{round(ours, -3):,} a second, {ours / theirs:.0f} times the rate of etcd" in readme


def test_machine_sizing_table_matches_benchmark_results() -> None:
    """Each row has ten times the data of the one before. Memory is twice what is in use, within a server's limit."""
    measured = (ROOT / "benchmarks" / "results" / "README.md").read_text(encoding="utf-8")
    (found,) = re.findall(r"^\| a server with 1,000,000 keys, .+? \| ([\d,.]+) \|.* ([\d.]+) \|$", measured, re.M)
    seconds, gibibytes = (
        float(f"{float(each.replace(',', '')) / unit:.0e}") for each, unit in zip(found, (1000, 1024), strict=True)
    )
    page = (ROOT / "docs" / "how-to" / "deploy.md").read_text(encoding="utf-8")

    shown = re.findall(r"^\| \d+ [MG]B \| ([\d.]+) GiB \| ([\d.]+) GiB \| \d+ GB \| (\d+) s \|$", page, re.M)

    assert shown == [
        (f"{gibibytes * times:g}", f"{gibibytes * times * 2 / 0.8:g}", f"{seconds * times:g}") for times in (1, 10, 100)
    ]


def test_modules_named_in_protocol_reference_exist() -> None:
    named = re.findall(r"`([\w/]+/\w+\.py)`", (ROOT / "docs" / "reference" / "protocol.md").read_text(encoding="utf-8"))

    assert named
    assert [
        name for name in named if not any((each / name).exists() for each in (ROOT, ROOT / "src" / "copycat"))
    ] == []


def test_raft_mechanisms_in_architecture_name_existing_definitions() -> None:
    table = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").split("| Mechanism |")[1].split("\n\n")[0]
    named = re.findall(r"`([a-z_]+)\.(\w+)", table)

    assert named
    for module, definition in named:
        assert hasattr(import_module(f"copycat.raft.core.{module}"), definition)


@pytest.mark.slow
def test_private_interfaces_list_exactly_the_modules_that_read_bytecode() -> None:
    source = ROOT / "src" / "copycat"
    use = re.compile(r"^ *(?:import|from) (?:dis|opcode)\b|co_(?:code|names|consts)\b", re.MULTILINE)
    readers = {path for path in source.rglob("*.py") if use.search(path.read_text(encoding="utf-8"))}
    text = (ROOT / "internals" / "private-interfaces.md").read_text(encoding="utf-8")
    page = text.partition("## Code that reads bytecode")[2]

    assert {source / module for module in re.findall(r"^\| `(\S+\.py)` \|", page, re.MULTILINE)} == readers


@pytest.mark.slow
def test_documented_commands_are_accepted_by_cli_parser() -> None:
    """`…` stands for what the reader puts there."""
    parser, _ = make_parsers(map(load, NAMES))
    typed = {
        re.split(r" -- | [<>|&]", command)[0]
        for page in PAGES
        if not page_name(page).startswith(INTERNAL)
        for command in commands(page.read_text(encoding="utf-8"))
        if not re.search(r"…|\.\.\.|--help|--version", command)
    }
    whole = [command for command in sorted(typed) if not set(command.split()) <= set(NAMES)]  # not only named

    assert len(whole) > 40
    for command in whole:
        parser.parse_args(shlex.split(command))


@pytest.mark.long
@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_python_blocks_in_docs_compile(page: Path) -> None:
    """What imports Copycat looks like a file that can be saved and run, unless the page is for the prompt."""
    for block in blocks(page):
        is_file = re.search(r"^import copycat$", block, re.MULTILINE) and page.stem != "recipes"
        compile(block, page_name(page), "exec", flags=0 if is_file else ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where a reader tries one page after the other: what one program leaves in `data/`, the next one finds."""
    return tmp_path_factory.mktemp("reader")


@pytest.fixture
def reader(
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> Reader:
    monkeypatch.chdir(folder)
    return Reader(folder, capfd, caplog)


@pytest.mark.long
@pytest.mark.parametrize("program", PROGRAMS)
def test_documented_programs_run_in_sequence_in_one_directory(program: str, reader: Reader) -> None:
    assert reader.run(program)


@pytest.mark.long
def test_readme_programs_run_twice_and_continue_after_documented_restore(tmp_path: Path) -> None:
    run_readme_programs(Path(sys.executable), tmp_path)

    page = (ROOT / "docs" / "how-to" / "back-up-and-restore.md").read_text(encoding="utf-8")
    for command in commands(page):
        if "tickets:Tickets" in command:
            run("-m", "copycat", *shlex.split(command), cwd=tmp_path)
    (tmp_path / "shop").rename(tmp_path / "old-shop")
    (tmp_path / "new-shop").rename(tmp_path / "shop")

    assert run("tickets.py", cwd=tmp_path) == "ticket 3\n"


@pytest.mark.long
def test_documented_example_keeps_data_when_growing_to_three_replicas(reader: Reader) -> None:
    (program,) = blocks(CHANGE_MEMBERS_PAGE)

    assert reader.run(program) == "ann is 41\n"


async def at_the_prompt(text: str) -> dict[str, Any]:
    """Type Python as at the prompt of `python -m asyncio`, which prints what comes of it; returns all names."""
    names: dict[str, Any] = {}
    for statement in ast.parse(text).body:
        code = compile(ast.Interactive([statement]), "<stdin>", "single", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        waiting = eval(code, names)
        if waiting is not None:
            await waiting
    return names


async def test_recipes_run_in_order_in_the_repl(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "displayhook", display)
    names = await at_the_prompt("\n".join(blocks(ROOT / "docs" / "how-to" / "recipes.md")))
    await names["cc"].close()

    assert [line for line in capsys.readouterr().out.splitlines() if line != "True"] == [
        *["[None, None, None]"] * 2,  # the latch and the barrier
        "0 1",
        "['555-0100', '555-0199']",
        "reload",
        str([True] * 10 + [False]),
        "indexing home",
        "[None, None, None]",
        "[(1300, 'ann'), (1200, 'bob')]",
        "serving at 10.0.0.1:8000",
    ]


@pytest.mark.slow
async def test_tutorial_repl_output_matches_page(
    reader: Reader, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "displayhook", display)
    text = (ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8")
    lines = [line for block in re.findall(r"^```\n(>>> .*?)^```", text, re.M | re.S) for line in block.splitlines()]

    await at_the_prompt("\n".join(line.removeprefix(PROMPT) for line in lines if line.startswith(PROMPT)))

    assert len(lines) > 10
    assert capfd.readouterr().out.splitlines() == [line for line in lines if not line.startswith(PROMPT)]


def display(value: object) -> None:
    """As Python's own, but it keeps nothing in `_`."""
    if value is not None:
        sys.stdout.write(f"{value!r}\n")


@pytest.fixture(scope="module")
def passed(tmp_path_factory: pytest.TempPathFactory) -> Counter[str]:
    """How often the tests of each page pass, all in one run."""
    folder = tmp_path_factory.mktemp("tests")
    for page, test in TESTS:
        (folder / f"test_{page.stem.replace('-', '_')}.py").write_text(test, encoding="utf-8")
    is_found = any(each.name == "copycat" for each in entry_points(group="pytest11"))

    shown = run("-m", "pytest", "-v", *(() if is_found else ("-p", PLUGIN)), cwd=folder)

    return Counter(re.findall(r"^test_(\w+)\.py::.+ PASSED ", shown, re.MULTILINE))


@pytest.mark.long
@pytest.mark.parametrize("page", [page for page, _ in TESTS], ids=page_name)
def test_example_tests_pass_with_documented_pass_count(page: Path, passed: Counter[str]) -> None:
    assert f"\n{passed[page.stem.replace('-', '_')]} passed " in page.read_text(encoding="utf-8")


def test_examples_in_docs_match_example_files() -> None:
    shown = {block: page_name(page) for page in PAGES for block in blocks(page) if block.startswith('"""')}

    assert not [page for block, page in shown.items() if block not in EXAMPLES_TEXT.values()], "copy the example again"


def test_each_framework_example_is_shown_or_linked_in_docs() -> None:
    manual = "".join(page.read_text(encoding="utf-8") for page in PAGES)

    for file, text in EXAMPLES_TEXT.items():
        if file.startswith(("one_of_us", "once_", "with_")):
            assert text in manual or f"/examples/{file})" in manual, file


def test_custom_resource_example_prints_expected_output(reader: Reader) -> None:
    for program in (EXAMPLES_TEXT["custom_resource.py"], blocks(ROOT / "docs" / "how-to" / "write-a-resource.md")[0]):
        assert reader.run(program) == "balance: 50\nrefused: only 50 left\n"


@pytest.mark.long
@pytest.mark.usefixtures("home")
def test_nightly_job_example_runs_once_across_leader_change(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three leaders follow each other: one before 03:00 in Rome, and two after it. Each stops when it has to wait."""

    async def stop_instead_of_waiting(_seconds: float) -> None:
        raise ClosedError("the test has seen enough")

    patched = SimpleNamespace(**vars(asyncio) | {"sleep": stop_instead_of_waiting})
    monkeypatch.setattr("copycat.periodic.worker.asyncio", patched)
    shown = []
    for hour in (1, 2, 3):
        now = datetime(2026, 12, 25, hour, 30, tzinfo=UTC)
        monkeypatch.setattr("copycat.periodic.worker.PeriodicWorker._now", lambda _, now=now: now)
        shown.append(reader.run(EXAMPLES_TEXT["once_a_night.py"]))

    assert shown == ["", "sending the invoices of 2026-12-25\n", ""]


@pytest.mark.long
def test_raft_only_example_survives_leader_failure(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["raft_only.py", three_members()])

    shown = reader.run(EXAMPLES_TEXT["raft_only.py"])

    assert [line.partition(": ")[2] for line in ast.literal_eval(shown)] == ["one", "two", "three"]


@pytest.mark.long
async def test_workers_example_runs_each_job_exactly_once(reader: Reader, capfd: pytest.CaptureFixture[str]) -> None:
    main, members = runpy.run_path(str(EXAMPLES / "workers.py"))["main"], three_members()

    await asyncio.gather(*(main(worker, members) for worker in ("a", "b", "c")))

    shown = capfd.readouterr().out.splitlines()
    done = [job for line in shown for job in ast.literal_eval(line.partition("its own: ")[2])]
    assert sorted(done) == [f"report {number}" for number in range(1, 7)]
