"""The phrases that STYLE.md replaces by plainer ones, and where a text has them."""

import re
from functools import cache
from pathlib import Path
from typing import Final

STYLE: Final = Path(__file__).parent.parent / "STYLE.md"
BEGINS_WITH_SO: Final = r"(?<=[\w`)*][.:] )(?-i:So)\b(?! far)"
OLD_HABITS: Final = (
    *("leads no longer", "stand again", "stands again", "in the order of asking", "for want of", "for lack of"),
    *("lie aside", "lies aside", "of no more use"),
)
"""Phrases that a new contributor would not write, so STYLE.md does not list them."""


@cache
def phrases() -> re.Pattern[str]:
    """Finds what the first column of the table names, and the old habits."""
    table = STYLE.read_text(encoding="utf-8").partition("| Instead of | Write |")[2].partition("\n\n")[0]
    named = [phrase for row in table.splitlines() for phrase in re.findall(r"`([^`]+)`", row.partition(" | ")[0])]
    return re.compile(rf"\b(?:{'|'.join([*named, *OLD_HABITS])})\b|{BEGINS_WITH_SO}", re.IGNORECASE)


def decoded(text: str) -> list[str]:
    """Each such phrase in a text, with what stands around it. Programs and code are passed over."""
    prose = " ".join(re.sub(r"^```.*?^```|`[^`\n]*`", "``", text, flags=re.MULTILINE | re.DOTALL).split())
    return [prose[max(0, found.start() - 40) : found.end() + 40] for found in phrases().finditer(prose)]
