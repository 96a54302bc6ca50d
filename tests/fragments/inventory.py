"""Finds everything that a reader copies: the manual's code blocks, the rows of `coming-from`, and the examples."""

import re
from collections import Counter
from dataclasses import dataclass
from textwrap import dedent

from tests.support.repository import ROOT

DOCS = ROOT / "docs"
TRANSLATIONS = DOCS / "reference" / "coming-from.md"

_HEADING_OR_BLOCK = re.compile(r"^#+ ([^\n]+)$|^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_HEADING_OR_TABLE = re.compile(r"^#+ (.+)$|^\|.*\n\|[-| ]+\n((?:\|.*\n)+)", re.MULTILINE)


@dataclass(frozen=True)
class Fragment:
    """A piece of the manual, or an example.

    Attributes:
        key: For a code block, the page, the section and the block's position there, as in "map#watching/2". For an
            example, its path. For a row of `coming-from`, the section and the row's first cell.
        language: The code block's language, "" if it has none, or "row".
    """

    key: str
    language: str
    text: str


def pages():
    guides = [page for folder in ("resources", "how-to", "topics") for page in sorted((DOCS / folder).glob("*.md"))]
    return [ROOT / "README.md", *sorted(DOCS.glob("*.md")), *guides, TRANSLATIONS]


def anchor(heading):
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def blocks_of(page, text):
    section, counts = None, Counter()
    for heading, language, block in _HEADING_OR_BLOCK.findall(text):
        if heading:
            section = page if section is None else f"{page}#{anchor(heading)}"
        else:
            counts[section] += 1
            yield Fragment(f"{section}/{counts[section]}", language, dedent(block))


def translations_of(text):
    section = ""
    for heading, rows in _HEADING_OR_TABLE.findall(text):
        section = anchor(heading) or section
        for row in rows.splitlines():
            yield Fragment(f"coming-from#{section}/{row.split(' | ')[0].removeprefix('| ')}", "row", row)


def find_fragments():
    found = [block for page in pages() for block in blocks_of(page.stem, page.read_text("utf-8"))]
    found += translations_of(TRANSLATIONS.read_text("utf-8"))
    found += [
        Fragment(path.relative_to(ROOT).as_posix(), "python", path.read_text("utf-8"))
        for path in sorted((ROOT / "examples").rglob("*.py"))
    ]
    repeated = [key for key, count in Counter(each.key for each in found).items() if count > 1]
    assert not repeated, f"these fragments cannot be told apart: {repeated}"
    return {each.key: each for each in found}


FRAGMENTS = find_fragments()
