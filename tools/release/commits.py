"""The releases against which the working tree is tested. See "A release" in CONTRIBUTING.md."""

from typing import Final

COMMITS: Final = {
    "d370359": "0.1.0",
    "32077873": "0.2.0",
    "8a7fa7a2": "0.8.0",
    "8ba5934e": "0.9.0",
    "9cfc85f5": "0.10.0",
    "b7900290": "0.11.0",
    "f7ab59c7": "0.12.0",
    "bbb74792": "0.13.0",
    "d6827e1a": "0.14.0",
    "3821c3ec": "0.15.0",
    "314cc68f": "0.16.0",
    "a0a01ab5": "0.17.0",
    "3db1fcf3": "0.18.0",
}
"""The version of each released commit, oldest first. Never remove an entry: its stored data must keep opening."""

PREVIOUS_COMMIT: Final = [*COMMITS][-1]
"""The latest release. Its programs keep working, and its processes work together with those of the working tree."""
