"""The version number of this release."""

from typing import Final

RELEASE: Final = "0.18.0"
"""The version number, which must match the latest heading in CHANGELOG.md."""
