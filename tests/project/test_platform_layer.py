"""Tests that only `copycat.util.system` knows which system it runs on, and that its two sides match."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.repository import ROOT

SOURCE = ROOT / "src"
LAYER = SOURCE / "copycat" / "util" / "system"

SYSTEM_MODULES = {
    *("fcntl", "grp", "posix", "pty", "pwd", "resource", "syslog", "termios", "tty"),
    *("_overlapped", "_winapi", "msvcrt", "nt", "winreg"),
}
SYSTEM_QUESTIONS = {"sys.platform", "os.name", "os.uname", "platform.system", "platform.uname", "sys.getwindowsversion"}
PROBED_MODULES = {"asyncio", "errno", "mmap", "os", "select", "signal", "socket", "_socket", "subprocess", "time"}
"""Asking whether one of these modules has a name is asking which system this is."""
SIDE_PREFIXES = ("copycat.util.system.posix", "copycat.util.system.windows")
SUSPECT = re.compile(
    rf"platform|os\.u?name|from os |windows|posix|attr\(\s*({'|'.join(PROBED_MODULES)}),"
    rf"|(import |import .*, |from )({'|'.join(SYSTEM_MODULES)})\b"
)
"""Selects the files that are worth parsing, which saves seconds."""


def find_system_questions(text: str) -> Iterator[str]:
    """Yield each place at which this source asks about the system, or imports a module that only some systems have."""
    for node in ast.walk(ast.parse(text)):
        names = []
        match node:
            case ast.Import(names=aliases):
                names = [alias.name for alias in aliases]
            case ast.ImportFrom(module=str(module), names=aliases):
                names = [module, *(f"{module}.{alias.name}" for alias in aliases)]
            case ast.Attribute(value=ast.Name(id=module), attr=name):
                names = [f"{module}.{name}"]
            case (
                ast.Call(func=ast.Name(id="hasattr"), args=[ast.Name(id=module), _])
                | ast.Call(func=ast.Name(id="getattr"), args=[ast.Name(id=module), _, _])
            ) if module in PROBED_MODULES:
                yield f"{node.lineno}: probes {module}"
        for name in names:
            if name in SYSTEM_MODULES or name in SYSTEM_QUESTIONS or name.startswith(SIDE_PREFIXES):
                yield f"{node.lineno}: {name}"


@pytest.mark.slow
def test_no_source_outside_the_layer_asks_which_system_it_runs_on() -> None:
    found = [
        f"{path.relative_to(SOURCE)}:{question}"
        for path in sorted(SOURCE.rglob("*.py"))
        if not path.is_relative_to(LAYER) and SUSPECT.search(text := path.read_text("utf-8"))
        for question in find_system_questions(text)
    ]
    assert found == []


@pytest.mark.parametrize(
    "text",
    [
        "if sys.platform == 'linux': pass",
        "from sys import argv, platform",
        "os.name",
        "platform.system()",
        "hasattr(os, 'fork')",
        "getattr(socket, 'AF_UNIX', None)",
        "def f():\n    import fcntl",
        "import os, resource",
        "from winreg import OpenKey",
        "from copycat.util.system import windows",
        "from copycat.util.system.posix_directory import PinnedDirectory",
    ],
)
def test_each_way_of_asking_is_detected(text: str) -> None:
    assert SUSPECT.search(text)
    assert list(find_system_questions(text))


def offered_names(path: Path) -> dict[str, list[str] | None]:
    """Return the names in a module's `__all__`, each with its parameters if the module defines it as a function."""
    body = ast.parse(path.read_text("utf-8")).body
    defined: dict[str, list[str] | None] = {}
    exported: list[str] = []
    for node in body:
        match node:
            case ast.Assign(targets=[ast.Name(id="__all__")]):
                exported = ast.literal_eval(node.value)
            case ast.FunctionDef(args=arguments) | ast.AsyncFunctionDef(args=arguments):
                defined[node.name] = [each.arg.lstrip("_") for each in (*arguments.args, *arguments.kwonlyargs)]
    return {name: defined.get(name) for name in exported}


@pytest.mark.parametrize("posix", sorted(LAYER.glob("posix*.py")), ids=lambda path: path.stem)
def test_both_sides_offer_the_same_names_and_parameters(posix: Path) -> None:
    ours = offered_names(posix)
    theirs = offered_names(posix.with_name(posix.name.replace("posix", "windows")))
    assert ours
    assert ours.keys() == theirs.keys()
    both = [name for name in ours if ours[name] is not None and theirs[name] is not None]
    assert {name: ours[name] for name in both} == {name: theirs[name] for name in both}
