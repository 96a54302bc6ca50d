"""Tests that every problem has a runbook, and that each runbook begins with a "Do not" warning."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from copycat.raft.server.status import KINDS, RUNBOOKS_PATH
from tests.support.repository import ROOT

PAGE = ROOT / RUNBOOKS_PATH
OTHERS = [
    "Nothing is wrong, and a program waits",
    "A job is overdue or failing",
    "Items are set aside",
    "A member does not answer",
    "Exit status 71",
    "A command halts members",
    "Undo an edited command",
    "Return to the earlier version",
    "A stray machine",
    "Majority lost",
    "Member replaced",
    "Restore",
]


def test_every_problem_has_a_runbook_in_order_of_severity() -> None:
    text = PAGE.read_text(encoding="utf-8")
    headings = re.findall(r"^## (.+)$", text, re.MULTILINE)
    assert headings == [*KINDS, *OTHERS]


def test_each_runbook_has_a_do_not_warning_before_its_steps() -> None:
    _, *runbooks = PAGE.read_text(encoding="utf-8").split("\n## ")
    for runbook in runbooks:
        name, _, text = runbook.partition("\n")
        first = re.search(r"^\*\*Do not\*\* .+?\n\n(.+)", text, re.MULTILINE | re.DOTALL)
        assert first, f"{name} does not say what not to do, and then what to do"


# -- the causes of exit status 71 --------------------------------------------------------------------------------------

PACKAGE = ROOT / "src" / "copycat"
SERVER = (
    "raft/server",
    "raft/core",
    "raft/machine",
    "raft/protocol",
    "io/storage",
    "resource/manager.py",
    "resource/catalog.py",
)

HALTING = {"ForeignDirectoryError", "RecordVersionError", "DivergenceError", "MissingTypeError", "MissingCommandError"}
"""Errors that exist to end a server. An InvariantError is a bug, unless it blames a newer release."""

FAILING = {"driver", "disk", "membership", "metadata_writer", "server", "snapshots", "state_checks"}
"""The modules of `raft/server` that can halt a member directly. The table has their causes."""


def listed_messages() -> list[str]:
    """Return the parts of messages that the table of causes quotes."""
    table = PAGE.read_text(encoding="utf-8").split("\n## Exit status 71\n")[1].split("\n## ")[0]
    cells = [row.split(" | ")[1] for row in table.splitlines() if row.startswith("| ")]
    return [quoted for cell in cells for quoted in re.findall(r"`([^`]+)`", cell) if not quoted.endswith("Error")]


def server_modules() -> Iterator[tuple[Path, ast.Module]]:
    for part in SERVER:
        for path in [PACKAGE / part] if part.endswith(".py") else sorted((PACKAGE / part).rglob("*.py")):
            yield path, ast.parse(path.read_text(encoding="utf-8"))


def text_in(node: ast.AST) -> str:
    """Return the string constants below a node, with a gap for whatever is between them."""
    constants = (each.value for each in ast.walk(node) if isinstance(each, ast.Constant))
    return "…".join(each for each in constants if isinstance(each, str))


@pytest.mark.long
def test_runbook_table_lists_every_error_message_that_halts_a_member() -> None:
    listed = listed_messages()
    missing = []
    for path, module in server_modules():
        for node in ast.walk(module):
            if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Name):
                continue
            text = text_in(node)
            is_halting = node.func.id in HALTING or (node.func.id == "InvariantError" and "newer" in text)
            has_own_words = re.search(r"\w+ \w+", text)  # others pass on a message that is made elsewhere
            if is_halting and has_own_words and not any(each in text for each in listed):
                missing.append(f"{path.name}:{node.lineno}")

    assert missing == [], "add the cause to the table, and make sure that it cannot halt a working cluster"


@pytest.mark.long
def test_every_error_message_in_the_runbook_table_exists_in_the_source() -> None:
    source = "…".join(text_in(module) for _, module in server_modules())

    assert [each for each in listed_messages() if each not in source] == []


@pytest.mark.long
def test_only_the_known_modules_can_halt_a_member() -> None:
    found = {
        path.stem
        for path, module in server_modules()
        for node in ast.walk(module)
        if isinstance(node, ast.Attribute) and node.attr in ("fail", "_fail")
    }

    assert found == FAILING, "add the new causes to the table"
