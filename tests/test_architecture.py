"""Tests that ARCHITECTURE.md lists every package, and the files that the code really executes."""

import re
import sys
from pathlib import Path
from types import FrameType

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.testing.simulator.cluster import SimulatedCluster, simulate

PACKAGE = Path(copycat.__file__).parent
PAGE = Path(__file__).parent.parent / "ARCHITECTURE.md"

REPLACED = {"testing/simulator/disk.py": "io/storage/disk.py", "testing/simulator/loop.py": "util/clock.py"}
"""What the simulator puts in the place of files that real members use."""

SIMULATED = {"io/transport/local.py"}
"""What only members in the simulator use."""


def files_entered_by_a_put() -> set[str]:
    """The files of the package whose functions run from a put's call to its result, in a cluster of three."""
    entered = set[str]()

    def note(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            entered.add(frame.f_code.co_filename)

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        client = await cluster.client()
        users = await client.create("users", DistributedMap[str, int])
        for age in range(3):  # the first ones of a session also open what later ones use
            await users.put("ann", age)
        before = sys.getprofile()
        sys.setprofile(note)
        try:
            await users.put("ann", 41)
        finally:
            sys.setprofile(before)

    simulate(scenario)
    paths = (Path(name) for name in entered)
    names = {path.relative_to(PACKAGE).as_posix() for path in paths if path.is_relative_to(PACKAGE)}
    names = {REPLACED.get(name, name) for name in names}
    return {name for name in names if not name.startswith("testing/")} - SIMULATED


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


@pytest.mark.posix  # the page describes the path on Linux
def test_put_walkthrough_lists_exactly_the_files_that_put_executes() -> None:
    named, entered = files_named("A put"), files_entered_by_a_put()

    assert sorted(entered - named) == [], "entered, but not named"
    assert sorted(named - entered) == [], "named, but not entered"


def test_counter_resource_appears_in_the_six_documented_files() -> None:
    names = re.compile(r"\b(DistributedCounter|CounterAdapter|CounterWorkload)\b")
    source = PACKAGE.parent
    files = {path.relative_to(source).as_posix(): path for path in source.rglob("*.py")}
    found = {name for name, path in files.items() if names.search(path.read_text(encoding="utf-8"))}

    assert {name for name in found if not name.startswith("copycat/blocking/")} == {
        "copycat/atomic/counter.py",
        "copycat/atomic/__init__.py",
        "copycat/adapters/counter.py",
        "copycat/adapters/base.py",
        "copycat_trials/workload/counter.py",
        "copycat_trials/workload/workload.py",
    }
    assert len(re.findall(r"^\| .*`.+\|$", section("A new resource"), re.MULTILINE)) == 6


@pytest.mark.parametrize(
    "heading",
    [
        "A blocking get",
        "A lost lock",
        "Failover of a shared directory",
        "A rolled-back member",
    ],
)
def test_other_walkthroughs_reference_existing_files(heading: str) -> None:
    assert len(files_named(heading)) >= 8


def test_memory_limit_option_appears_only_in_documented_files() -> None:
    """What `make fix` writes does not count."""
    files = {path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py") if path.parent.name != "blocking"}

    found = {name for name in files if re.search(r"\bmemory_limit\b", (PACKAGE / name).read_text(encoding="utf-8"))}

    assert found == files_named("A new option") - {"raft/client/options.py"} | {"raft/server/memory.py"}


def test_package_table_lists_every_package() -> None:
    inner = {"raft", "io"}  # whose parts have rows of their own
    names = {path.stem for path in PACKAGE.iterdir() if path.is_dir() or path.suffix == ".py"}
    names |= {f"{name}/{path.stem}" for name in inner for path in (PACKAGE / name).iterdir() if path.is_dir()}

    missing = {name for name in names - inner if not name.split("/")[-1].startswith("_")} - first_cells("The packages")

    assert not missing


def test_server_module_table_matches_server_package() -> None:
    modules = {path.stem for path in (PACKAGE / "raft" / "server").glob("*.py")} - {"__init__"}

    assert first_cells("A server, module by module") == modules
