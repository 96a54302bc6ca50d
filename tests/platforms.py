"""Decides which tests apply to this system.

A test marked `posix` does not run on Windows, a test marked `windows` runs only there, and a test marked `wine` runs
only on Linux under `make windows`. A module whose `pytestmark` has one of these markers is not even imported elsewhere.
"""

import os
import re
import sys
from pathlib import Path
from typing import Final

WINDOWS: Final = sys.platform == "win32"
TESTS: Final = Path(__file__).parent

ABSENT: Final = {"posix", "wine"} if WINDOWS else {"windows"} if "WINE_PYTHON" in os.environ else {"windows", "wine"}
"""The markers of the tests that do not apply here."""

FOLDER_MARKERS: Final = {
    # These folders test development tools and deployments, which need Linux.
    "benchmarks": "posix",
    "canaries": "posix",
    "chaos": "posix",
    "deploy": "posix",
    "fuzz": "posix",
    "site": "posix",
    # The releases before 0.10 cannot be imported on Windows.
    "releases": "posix",
}
"""Folders in `tests` whose modules all count as marked."""

_PYTESTMARK: Final = re.compile(rb"^pytestmark = (?:\[\r?\n.*?^\]|[^\n]*)", re.MULTILINE | re.DOTALL)
_MARKER: Final = re.compile(r"\bmark\.(\w+)")


def applies_here(path: Path) -> bool:
    """Return whether this folder or module may hold tests for this system, without importing it."""
    if path.is_relative_to(TESTS) and path != TESTS and FOLDER_MARKERS.get(path.relative_to(TESTS).parts[0]) in ABSENT:
        return False
    found = None if path.is_dir() else _PYTESTMARK.search(path.read_bytes())
    return found is None or ABSENT.isdisjoint(_MARKER.findall(found[0].decode()))


def peak_memory_kib() -> int:
    """Return the most memory that this process has used so far."""
    if sys.platform == "win32":
        import psutil

        return psutil.Process().memory_info().peak_wset // 1024
    from resource import RUSAGE_SELF, getrusage

    return getrusage(RUSAGE_SELF).ru_maxrss
