"""The pages of the manual, their code blocks, and a member list with which they run."""

import re
from pathlib import Path

import pytest

from copycat.testing.processes import free_ports
from tests.support.repository import ROOT

EXAMPLES = ROOT / "examples"
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
EXAMPLES_TEXT = {
    path.relative_to(EXAMPLES).as_posix(): path.read_text(encoding="utf-8") for path in sorted(EXAMPLES.rglob("*.py"))
}
INTERNAL = ("docs/decisions/", "docs/reference/protocol.md")

CHANGE_MEMBERS_PAGE = ROOT / "docs" / "how-to" / "change-members.md"
PROGRAM_MARKERS = ("asyncio.run(", "with blocking.open(")  # what a block calls that is a program


def blocks(page: Path) -> list[str]:
    """The Python of a page."""
    return re.findall(r"^```python\n(.*?)^```", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)


def page_name(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


TESTS = [
    (page, block)
    for page in PAGES
    for block in blocks(page)
    if "def test_" in block and "import " in block  # which is a whole file
    if "from shop import" not in block  # which needs its site: tests/fragments/test_web.py
]
PROGRAMS = [
    pytest.param(block, id=f"{page_name(page)}-{number}")
    for page in PAGES
    for number, block in enumerate(blocks(page), 1)
    if any(start in block for start in PROGRAM_MARKERS)
    and "def test_" not in block
    and page != CHANGE_MEMBERS_PAGE  # which has a test of its own, too
    and page.stem != "first-hour"  # tests/fragments/test_first_hour.py
    and "Event().wait()" not in block  # which serves until it is stopped: tests/etcd/test_page.py
    and block not in EXAMPLES_TEXT.values()  # which have tests of their own
]


def three_members() -> str:
    return ",".join(f"{member}=127.0.0.1:{port}" for member, port in zip("abc", free_ports(3), strict=True))
