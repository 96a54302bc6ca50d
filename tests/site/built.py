"""The built site, and a marker for the tests that need it."""

from pathlib import Path
from typing import Final

import pytest

HERE: Final = Path(__file__).parent
SITE: Final = HERE.parents[1] / "dist" / "manual" / "site"


def is_current() -> bool:
    """Whether the site was built after the last change of a page."""
    pages = (HERE.parents[1] / "docs").rglob("*.md")
    return (SITE / "search.json").exists() and (SITE / "search.json").stat().st_mtime > max(
        page.stat().st_mtime for page in pages
    )


needs_site = pytest.mark.skipif(not is_current(), reason="needs the site: make docs")
