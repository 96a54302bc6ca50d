"""Tests that tests stay easy to find and to move. See "Where a test belongs" in CONTRIBUTING.md."""

import re
from collections import Counter

import pytest
from tools import arm

from tests.support.repository import ROOT

pytestmark = pytest.mark.slow

FOLDER_MODULES_MAX = 40

# Also finds the imports inside functions, and inside the programs that tests start.
IMPORT = re.compile(r"^\s*(?:from (tests[\w.]*) import (\([^)]*\)|.*)|import (tests[\w.]*))", re.MULTILINE)


def imports_from_tests(*folders):
    """Yield each file of these folders with each module or name that it imports from `tests`."""
    for path in sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py")):
        file = path.relative_to(ROOT).as_posix()
        for module, names, whole in IMPORT.findall(path.read_text(encoding="utf-8")):
            for name in [whole] if whole else [f"{module}.{each}" for each in re.findall(r"\w+", names)]:
                yield file, name


def test_no_module_imports_a_test_module():
    assert [(file, name) for file, name in imports_from_tests("tests", "benchmarks") if ".test_" in name] == []


def test_tools_import_nothing_from_tests():
    assert list(imports_from_tests("tools")) == []


def test_shared_helpers_depend_on_no_folder_of_tests():
    imported = {name.split(".")[1] for _, name in imports_from_tests("tests/support")}
    assert imported == {"support", "platforms"}


@pytest.mark.parametrize("top", ["src", "tests"])
def test_no_folder_has_too_many_modules(top):
    counts = Counter(path.parent for path in (ROOT / top).rglob("*.py"))
    assert {folder: count for folder, count in counts.items() if count > FOLDER_MODULES_MAX} == {}


def test_tests_of_make_arm_exist():
    paths = [ROOT / arm.MIXED_TESTS, *(ROOT / "tests" / each for each in arm.TESTS)]
    assert [path for path in paths if not path.exists()] == []
