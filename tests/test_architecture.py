"""Tests that ARCHITECTURE.md lists every package, and names only files that exist."""

import re
from pathlib import Path

import pytest

import copycat

PACKAGE = Path(copycat.__file__).parent
PAGE = Path(__file__).parent.parent / "ARCHITECTURE.md"


def section(heading: str) -> str:
    """The text below a heading of the page."""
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
        "A blocking get",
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
    modules = {path.stem for path in (PACKAGE / "raft" / "server").glob("*.py")} - {"__init__"}

    assert first_cells("A server, module by module") == modules
