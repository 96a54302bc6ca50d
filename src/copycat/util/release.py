"""The version number of this release."""

from typing import Final

RELEASE: Final = "1.0.0rc1"
"""The version number, which must match the latest heading in CHANGELOG.md."""
