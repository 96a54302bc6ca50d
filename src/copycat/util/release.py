"""The number of this release."""

from typing import Final

RELEASE: Final = "0.10.0"
"""The latest heading of CHANGELOG.md."""
