"""Tests that ARCHITECTURE.md and the import contracts list every package, and name only files that exist."""

import ast
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

import copycat
from tests.support.repository import ROOT

PACKAGE = Path(copycat.__file__).parent
PAGE = ROOT / "ARCHITECTURE.md"
SEPARATE_PAGES = {"Encoders and comparers": "encoders.md", "A local read": "local-reads.md"}


def section(heading: str) -> str:
    """The text below a heading of the page, or the page in internals/ that has this title."""
    if heading in SEPARATE_PAGES:
        return (ROOT / "internals" / SEPARATE_PAGES[heading]).read_text(encoding="utf-8")
    return PAGE.read_text(encoding="utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]


def first_cells(heading: str) -> set[str]:
    """What the first column of a section's table names."""
    rows = re.findall(r"^\| (`[^|]+) \|", section(heading), re.MULTILINE)
    return {name for row in rows for name in re.findall(r"`([\w/]+)`", row)}


def files_named(heading: str) -> set[str]:
    """The files that a section names. A name without a folder belongs to the folder of the one before it."""
    named, folder = set[str](), Path()
    for name in re.findall(r"(?<![\w/])[\w/]+\.py\b", section(heading)):
        path = next((path for path in (folder / name, Path(name)) if (PACKAGE / path).is_file()), None)
        assert path is not None, f"{heading}: {name} is neither in {folder} nor in the package"
        named.add(path.as_posix())
        folder = path.parent
    return named


@pytest.mark.parametrize(
    "heading",
    [
        "A put",
        "A command of your own",
        "An edited class",
        "A repair",
        "Encoders and comparers",
        "A blocking get",
        "A local read",
        "A lost lock",
        "Failover of a shared directory",
        "A rolled-back member",
        "A new option",
    ],
)
def test_walkthroughs_reference_existing_files(heading: str) -> None:
    assert files_named(heading)


def test_package_table_lists_every_package() -> None:
    inner = {"raft", "io"}  # whose parts have rows of their own
    names = {path.stem for path in PACKAGE.iterdir() if path.is_dir() or path.suffix == ".py"}
    names |= {f"{name}/{path.stem}" for name in inner for path in (PACKAGE / name).iterdir() if path.is_dir()}

    missing = {name for name in names - inner if not name.split("/")[-1].startswith("_")} - first_cells("The packages")

    assert not missing


def test_server_module_table_matches_server_package() -> None:
    server = PACKAGE / "raft" / "server"
    files = [each for each in server.rglob("*.py") if each.stem != "__init__"]
    modules = {each.relative_to(server).with_suffix("").as_posix() for each in files}

    assert first_cells("A server, module by module") == modules


def test_machine_module_table_matches_machine_package() -> None:
    modules = {each.stem for each in (PACKAGE / "raft" / "machine").glob("*.py")} - {"__init__"}

    assert first_cells("The layers of `raft/machine`") == modules


def io_contract() -> dict[str, Any]:
    """Return the import contract that orders the modules of `copycat.io`."""
    settings = tomllib.loads(PAGE.with_name("pyproject.toml").read_text(encoding="utf-8"))
    (found,) = (
        each for each in settings["tool"]["importlinter"]["contracts"] if each.get("containers") == ["copycat.io"]
    )
    return dict(found)


def test_io_contract_orders_every_module_and_allows_one_cycle() -> None:
    files = [*(PACKAGE / "io").glob("*.py"), *(PACKAGE / "io" / "exact").glob("*.py")]
    modules = {
        ".".join(each.relative_to(PACKAGE / "io").with_suffix("").parts) for each in files if each.stem != "__init__"
    }
    packages = {each.parent.name for each in (PACKAGE / "io").glob("*/__init__.py")} - {"exact"}
    layers = io_contract()["layers"]

    assert set(re.findall(r"[\w.]+", " ".join(layers))) == modules | packages
    assert [layer for layer in layers if ":" in layer] == ["values : models"]


def test_io_contract_ignores_only_imports_for_type_checking() -> None:
    for line in io_contract()["ignored_imports"]:
        importer, imported = line.split(" -> ")
        tree = ast.parse((PACKAGE.parent / f"{importer.replace('.', '/')}.py").read_text(encoding="utf-8"))
        at_run_time = [each for each in tree.body if not ast.unparse(each).startswith("if TYPE_CHECKING:")]
        imports = [node for each in at_run_time for node in ast.walk(each) if isinstance(node, ast.ImportFrom)]

        assert imported not in {each.module for each in imports}, line
