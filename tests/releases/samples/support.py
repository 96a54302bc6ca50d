"""What the samples have in common. Every release runs this module."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from copycat import Copycat

HOUR: Final = 3600.0
DECADES: Final = 30 * 365 * 86400
"""A lifetime in seconds for data whose expiry is judged by a clock that the tests do not set."""

LARGE: Final = "é" + "".join(f"{number:<1000}" for number in range(1100))
"""A text that is larger than a command may be, so that plug-ins store it in parts. No two parts are equal."""

OPEN: Final = {"session_timeout": HOUR, "timeout": 120}
"""The options of every client. With these, no session ends during a test."""


@dataclass(frozen=True)
class Site:
    """An open directory of samples.

    Attributes:
        version: The version of the release that writes the samples, or has written them.
    """

    cc: Copycat
    directory: Path
    version: str

    @property
    def url(self) -> str:
        return f"copycat://{self.directory}"

    def since(self, version: str) -> bool:
        """Return whether the writing release is `version` or later."""
        return is_at_least(self.version, version)


def is_at_least(version: str, lowest: str) -> bool:
    return [*map(int, version.split("."))] >= [*map(int, lowest.split("."))]


def shown(value: Any) -> str:
    """Return the `repr` of a value, with `LARGE` abbreviated if it is whole."""
    return repr(value).replace(repr(LARGE), "LARGE")[:2000]
