"""Tests of `copycat replay`, which applies the log of one release with the code of the next."""

import asyncio
import importlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.cli.main import main
from copycat.raft.offline.replay_results import contrast_results

# On a slow host, an early snapshot would cover the commands that these tests replay.
pytestmark = pytest.mark.usefixtures("no_early_snapshots")

BANK = """
from copycat.resource import StateMachine, command, query


class Bank(StateMachine, name="acme.bank"):
    accounts: dict[str, int]

    def __init__(self) -> None:
        self.accounts = {}

    @command
    def deposit(self, name: str, cents: int) -> int:
        self.accounts[name] = self.accounts.get(name, 0) + cents
        return self.accounts[name]

    @command
    def close_all(self) -> None:
        self.accounts.clear()

    @command
    def refuse(self) -> None:
        raise ValueError("no")
"""
MODULE = "bank_to_be_replayed"


def release(folder: Path, *changes: tuple[str, str]) -> Path:
    """The module, changed."""
    text = BANK
    for old, new in changes:
        assert old in text
        text = text.replace(old, new)
    folder.mkdir()
    (folder / f"{MODULE}.py").write_text(text)
    return folder


@pytest.fixture
def use(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Makes a release that one which can be imported."""

    def use(folder: Path) -> Any:
        monkeypatch.chdir(folder)
        monkeypatch.syspath_prepend(str(folder))
        monkeypatch.delitem(sys.modules, MODULE, raising=False)
        return importlib.import_module(MODULE).Bank

    yield use
    sys.modules.pop(MODULE, None)


@pytest.fixture
async def first(tmp_path: Path, use: Any) -> Path:
    """The first release, which has written `data`."""
    folder = release(tmp_path / "first")
    async with copycat.open(tmp_path / "data", resources=[use(folder)]) as cc:
        bank: Any = await cc.create("bank", use(folder))
        for cents in (5, 500):
            await bank.deposit("ann", cents)
        with pytest.raises(copycat.errors.ApplicationError):
            await bank.refuse()
        await bank.close_all()
    return folder


OTHER_RESULT = ("+ cents", "+ min(cents, 100)")
OTHER_STATE = ("self.accounts.clear()", 'self.accounts = {"bob": 1}')
OTHER_WORDS = ('ValueError("no")', 'ValueError("not now")')


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "status", "said"),
    [
        ([OTHER_WORDS], 0, "4 commands of your own resources, and each answers as before"),
        ([OTHER_RESULT, OTHER_STATE], 1, "bank.deposit('ann', 500) returns 105; before, it returns 505"),
        ([OTHER_STATE], 1, "every command answers as before, but the state differs: 'accounts' of resource 'bank'"),
    ],
)
def test_replay_reports_the_first_difference_between_two_releases(
    first: Path, use: Any, capsys: pytest.CaptureFixture[str], changes: Any, status: int, said: str
) -> None:
    use(release(first.parent / "second", *changes))

    assert main(["replay", "../data", "--resources", f"{MODULE}:Bank", "--old", "../first"]) == status
    assert said in capsys.readouterr().out


@pytest.mark.slow
def test_replay_shows_where_long_results_differ(tmp_path: Path, first: Path, use: Any, capsys: Any) -> None:
    for name, fee in (("cheap", 1), ("dear", 2)):
        record = f'dict(head="h" * 500, fee={fee}, tail="t" * 500)'
        use(release(tmp_path / name, ("-> int", "-> dict"), ("return self.accounts[name]", f"return {record}")))

    assert main(["replay", "../data", "--resources", f"{MODULE}:Bank", "--old", "../cheap"]) == 1
    new, old = capsys.readouterr().out.split("; before, it ")
    assert "'fee': 2" in new
    assert "'fee': 1" in old
    assert len(new + old) < 600


def test_long_result_that_only_grows_shows_its_addition() -> None:
    old = f"returns {'x' * 300}"
    assert contrast_results(f"{old}y", old) == f"returns ...{'x' * 60}y; before, it returns ...{'x' * 60}"
    assert contrast_results(old, old).endswith("looks the same, but is encoded differently")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "status", "said"),
    [
        (OTHER_RESULT, 0, "all is well: from index 1 to "),
        (("def close_all", "def close_accounts"), 1, "the log calls 'close_all'"),
        (("cents: int", "cents: str"), 1, "bank.deposit('ann', 5) gets arguments of another type: Bank.deposit: cents"),
    ],
)
def test_replay_without_the_old_release_detects_incompatible_commands(
    first: Path, use: Any, capsys: pytest.CaptureFixture[str], change: tuple[str, str], status: int, said: str
) -> None:
    use(release(first.parent / "second", change))

    assert main(["replay", "../data", "--resources", f"{MODULE}:Bank"]) == status
    printed = capsys.readouterr()
    assert said in printed.out + printed.err


@pytest.mark.slow
def test_replay_supports_json_output(first: Path, use: Any, capsys: pytest.CaptureFixture[str]) -> None:
    use(first)

    assert main(["replay", "../data", "--resources", f"{MODULE}:Bank", "--json"]) == 0
    seen = json.loads(capsys.readouterr().out)
    assert (seen["first_index"], seen["commands"], seen["difference"]) == (1, 4, None)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [([], "--resources is needed"), (["--resources", f"{MODULE}:Bank", "--old", "nowhere"], "there is no such folder")],
)
def test_replay_with_missing_arguments_is_a_usage_error(
    first: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], said: str
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["replay", "../data", *arguments])
    assert said in capsys.readouterr().err


@pytest.mark.slow
def test_inspect_records_shows_method_calls_and_their_results(
    first: Path, use: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    use(first)

    assert main(["inspect", "../data", "--records", "--resources", f"{MODULE}:Bank"]) == 0
    said = capsys.readouterr().out
    assert ": bank.deposit('ann', 500) returns 505\n" in said
    assert ": bank.refuse() raises ValueError: no\n" in said
    assert "; commands: acme.bank 1: close_all(), acme.bank 1: deposit(), acme.bank 1: refuse()\n" in said
    assert main(["inspect", "../data", "--records", "1:2", "--resources", f"{MODULE}:Bank", "--json"]) == 0
    assert all(json.loads(line)["calls"] == [] for line in capsys.readouterr().out.splitlines())


@pytest.mark.slow
def test_inspect_records_shows_calls_on_both_sides_of_skipped_indices(
    first: Path, use: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    async def restart_and_deposit() -> None:
        bank_class = use(first)
        async with copycat.open("../data", resources=[bank_class]) as cc:
            await (await cc.get("bank", bank_class)).deposit("bob", 7)

    asyncio.run(restart_and_deposit())

    assert main(["inspect", "../data", "--records", "--resources", f"{MODULE}:Bank"]) == 0
    before, _, after = capsys.readouterr().out.partition(": SKIP, ")
    assert ": bank.deposit('ann', 500) returns 505\n" in before
    assert ": bank.deposit('bob', 7) returns 7\n" in after


COMPARE = ["replay", "../data", "--resources", f"{MODULE}:Bank", "--old"]
PICKLES = ('"acme.bank"', '"acme.bank", pickle=True')
NOTES = ("self.accounts = {}", "self.accounts = {}; self.notes = []")
NOTE_CLASS = ("class Bank", "class Note:\n    pass\n\n\nclass Bank")


@pytest.mark.long
@pytest.mark.parametrize("folder", ["../data", ".."])
def test_replay_fails_if_the_old_folder_supplies_no_module(
    first: Path, use: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, folder: str
) -> None:
    use(second := release(first.parent / "second", OTHER_RESULT))
    monkeypatch.setenv("PYTHONPATH", str(second))

    assert main([*COMPARE, folder]) == 1
    assert "no module was imported from" in capsys.readouterr().err


@pytest.mark.long
def test_replay_accepts_old_modules_on_a_relative_search_path(
    first: Path, use: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (first.parent / "checkout").mkdir()
    release(first.parent / "checkout" / "src", PICKLES)
    use(release(first.parent / "second", PICKLES))
    monkeypatch.setenv("PYTHONPATH", "src")

    assert main([*COMPARE, "../checkout"]) == 0
    assert "not compared" not in "".join(capsys.readouterr())  # although the class has pickle=True


@pytest.mark.long
def test_replay_warns_if_both_releases_import_the_same_file(first: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*COMPARE, "."]) == 0
    assert f"{MODULE}.py, because both releases import that file" in capsys.readouterr().err


@pytest.mark.long
def test_replay_names_what_it_has_skipped_in_either_release(
    first: Path, use: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    common = [PICKLES, NOTES, NOTE_CLASS, (".clear()", ".clear(); self.notes.append(Note()); pass")]
    timer = "; self.executor.schedule(86_400_000, self.lapse)\n\n    def lapse(self) -> None: ..."
    release(first.parent / "old", *common, ("; pass", timer))
    use(release(first.parent / "new", *common, ("; pass", "; self.closed = True")))

    assert main([*COMPARE, "../old"]) == 0
    printed = capsys.readouterr()
    assert "what was not compared" in printed.out
    assert [line.partition(" of resource 'bank'")[0] for line in printed.err.splitlines() if "compared" in line] == [
        "warning: not compared: skipped data, such as plain objects, in 'notes'",
        "warning: not compared: the undeclared attribute 'closed'",
        "warning: not compared: the pending timers that call 'lapse'",
    ]


@pytest.mark.long
def test_output_of_the_users_code_disturbs_neither_the_comparison_nor_the_json(first: Path) -> None:
    at_import = ("class Bank", "import os\nprint('{\"error\": 1}')\nclass Bank")
    in_command = (".clear()", r""".clear(); print('closed', end=''); os.write(1, b'[1, "\xff')""")
    old = release(first.parent / "old", at_import, in_command)
    (old / "sitecustomize.py").write_text("print('starting\\nstarted', end='', flush=True)")
    new = release(first.parent / "new", at_import, in_command)

    command = [sys.executable, "-m", "copycat", *COMPARE, "../old", "--json"]
    done = subprocess.run(command, cwd=new, capture_output=True, check=True)

    assert json.loads(done.stdout)["commands"] == 4
    assert b"closed" in done.stderr
