"""Tests that `raft.core` and `raft.machine` import nothing that uses clocks, sockets, files or randomness.

Import contracts check only which package imports which. This test also checks the standard library, through all
transitive imports. It parses the source without running it, so an import inside a function or under TYPE_CHECKING
counts like any other.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.repository import ROOT

SOURCE = ROOT / "src"

PURE_PACKAGES = ("copycat.raft.core", "copycat.raft.machine")
REACHABLE = (
    *PURE_PACKAGES,
    "copycat.raft.protocol",
    "copycat.errors",
    "copycat.util.class_edits",
    "copycat.util.long_steps",
    "copycat.util.loss_rules",
    "copycat.util.renames",
    "copycat.util.typedefs",
)
BARRED_WITHIN_REACHABLE = ("copycat.raft.protocol.wire", "copycat.raft.protocol.message_wire")  # msgspec lives there
# Importing a module also runs the `__init__` of its parents; these two hold names for users, not the heart's needs.
PARENTS_NOT_FOLLOWED = ("copycat", "copycat.raft")

PURE_STANDARD_LIBRARY = {
    "__future__", "abc", "array", "bisect", "collections", "collections.abc", "dataclasses", "enum", "functools",
    "contextlib", "hashlib", "heapq", "itertools", "math", "operator", "re", "struct", "types", "typing", "zlib",
}  # fmt: skip
PURE_NAMES = {
    "copy.deepcopy", "datetime.timedelta", "decimal.Decimal", "msgspec.Struct", "msgspec.field",
    "decimal.Context", "decimal.Rounded", "inspect.signature", "numbers.Number", "typing_extensions.TypeForm",
}  # fmt: skip
"""Structs are records, like dataclasses, but are much faster to define. Only the type checker imports TypeForm."""


@pytest.mark.slow
def test_core_and_machine_packages_import_only_pure_modules() -> None:
    assert find_impurities(SOURCE, PURE_PACKAGES) == []


def test_purity_check_reports_import_chain_to_forbidden_module(tmp_path: Path) -> None:
    write(tmp_path, "copycat/raft/core/raft.py", "from copycat.raft.protocol.members import Member")
    write(tmp_path, "copycat/raft/protocol/members.py", "def now():\n    import time\n    return time.time()")

    assert find_impurities(tmp_path, PURE_PACKAGES) == [
        "copycat.raft.core.raft → copycat.raft.protocol.members → time: not a pure standard-library module"
    ]


def test_purity_check_detects_every_form_of_import(tmp_path: Path) -> None:
    for statement, culprit in (
        ("import asyncio", "asyncio"),
        ("import os.path", "os.path"),
        ("import random as chance", "random"),
        ("from socket import socket", "socket"),
        ("from logging import getLogger", "logging"),
        ("import threading", "threading"),
        ("import msgspec", "msgspec"),
        ("from msgspec import Struct, msgpack", "msgspec"),
        ("from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import asyncio", "asyncio"),
        ("from copycat.raft.protocol import wire", "copycat.raft.protocol.wire"),
        ("from copycat.io.storage.log import Log", "copycat.io.storage.log"),
        ("from . import neighbour", "a relative import"),
    ):
        write(tmp_path, "copycat/raft/protocol/wire.py", "")
        write(tmp_path, "copycat/io/storage/log.py", "class Log: ...")
        write(tmp_path, "copycat/raft/machine/bad.py", statement)

        (impurity,) = find_impurities(tmp_path, PURE_PACKAGES)

        assert impurity.startswith(f"copycat.raft.machine.bad → {culprit}: ")


def test_purity_check_detects_impure_reexport_from_package(tmp_path: Path) -> None:
    write(tmp_path, "copycat/raft/protocol/__init__.py", "from copycat.raft.protocol.wire import encode")
    write(tmp_path, "copycat/raft/protocol/wire.py", "import msgspec\ndef encode(): ...")
    write(tmp_path, "copycat/raft/protocol/members.py", "")
    write(tmp_path, "copycat/raft/core/raft.py", "import copycat.raft.protocol.members")

    assert find_impurities(tmp_path, PURE_PACKAGES) == [
        "copycat.raft.core.raft → copycat.raft.protocol → copycat.raft.protocol.wire: outside what the heart may know"
    ]


def test_purity_check_accepts_pure_imports(tmp_path: Path) -> None:
    write(tmp_path, "copycat/__init__.py", "import asyncio")
    write(tmp_path, "copycat/errors.py", "import enum")
    write(tmp_path, "copycat/raft/core/raft.py", "import zlib\nfrom collections.abc import Callable\n")
    write(tmp_path, "copycat/raft/core/events.py", "from msgspec import Struct, field")
    write(tmp_path, "copycat/raft/core/leader.py", "from copycat import errors\nfrom copycat.raft.core import raft")

    assert find_impurities(tmp_path, PURE_PACKAGES) == []


def find_impurities(source: Path, packages: tuple[str, ...]) -> list[str]:
    """Name, for every impure import reachable from `packages`, the shortest chain of imports that leads to it."""
    impurities = []
    chains: dict[str, tuple[str, ...]] = {module: (module,) for module in modules_within(source, packages)}
    waiting = list(chains)
    while waiting:
        importer = waiting.pop(0)
        for target in imports_of(source, importer):
            chain = (*chains[importer], target)
            if objection := objection_to(target):
                impurities.append(f"{' → '.join(chain)}: {objection}")
            elif target.startswith("copycat.") and target not in chains:
                chains[target] = chain
                waiting.append(target)
    return sorted(impurities)


def objection_to(module: str) -> str | None:
    """Say why the heart may not import `module`; None when it may."""
    if module == "a relative import":
        return "imports are absolute here"
    if module.split(".")[0] == "copycat":
        reachable = is_within(module, REACHABLE) and not is_within(module, BARRED_WITHIN_REACHABLE)
        return None if reachable else "outside what the heart may know"
    return None if module in PURE_STANDARD_LIBRARY else "not a pure standard-library module"


def imports_of(source: Path, importer: str) -> Iterator[str]:
    """Yield every module that `importer` imports, with the packages whose `__init__` runs on the way."""
    for node in ast.walk(ast.parse(path_of(source, importer).read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            named = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.level:
            named = ["a relative import"]
        elif isinstance(node, ast.ImportFrom) and node.module:
            # `from package import name`: the name may itself be a module.
            submodules = [f"{node.module}.{alias.name}" for alias in node.names]
            if PURE_NAMES.issuperset(submodules):
                continue
            found = [name for name in submodules if exists(source, name)]
            named = found if len(found) == len(submodules) else [node.module, *found]
        else:
            continue
        for name in named:
            yield from parents_that_run(source, name)
            yield name


def parents_that_run(source: Path, module: str) -> Iterator[str]:
    """Yield the packages above `module`, within the reachable packages, that have an `__init__` to run."""
    parts = module.split(".")
    for length in range(1, len(parts)):
        package = ".".join(parts[:length])
        if package not in PARENTS_NOT_FOLLOWED and is_within(package, REACHABLE) and exists(source, package):
            yield package


def modules_within(source: Path, packages: tuple[str, ...]) -> list[str]:
    """List the modules found on disk inside `packages`, in order of name."""
    found = []
    for package in packages:
        for path in sorted((source / package.replace(".", "/")).rglob("*.py")):
            parts = path.relative_to(source).with_suffix("").parts
            found.append(".".join(parts[:-1] if parts[-1] == "__init__" else parts))
    return found


def is_within(module: str, packages: tuple[str, ...]) -> bool:
    """Whether `module` is one of `packages` or lies inside one."""
    return any(module == package or module.startswith(f"{package}.") for package in packages)


def exists(source: Path, module: str) -> bool:
    """Whether `module` is a file, or a package with an `__init__`, below `source`."""
    return path_of(source, module).exists()


def path_of(source: Path, module: str) -> Path:
    """Where `module` is kept: `a/b.py`, else `a/b/__init__.py`."""
    path = source / module.replace(".", "/")
    file = path.with_suffix(".py")
    return file if file.exists() else path / "__init__.py"


def write(source: Path, name: str, text: str) -> None:
    """Write a made-up module below `source`."""
    path = source / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
