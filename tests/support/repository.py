"""The repository's folders, and what its source and its pages contain."""

import ast
import re
from functools import cache, lru_cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "src"
PACKAGE = SOURCE / "copycat"


def logged_lines(page: str) -> list[str]:
    """Return the constant parts of the log lines that the page of messages marks as kept in every release."""
    return [part for line in re.findall(r"`([^`]+)`†", page) for part in line.split("…")]


def unlogged(quoted: list[str]) -> list[str]:
    """Those of them that no module logs."""
    texts = "\n".join(
        re.sub(r"%\w+", "", node.value)
        for path in PACKAGE.rglob("*.py")
        if "getLogger" in (text := path.read_text(encoding="utf-8"))
        for node in nodes(text)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    return [part for part in quoted if part.strip(" :,.;") not in texts]


@lru_cache(1)
def nodes(text: str) -> list[ast.AST]:
    """Every node of a module's tree."""
    return list(ast.walk(module_of(text)))


@lru_cache(1)
def module_of(text: str) -> ast.Module:
    """A module's tree."""
    return ast.parse(text)


@cache
def anchors(page: Path) -> frozenset[str]:
    """Return what links may name behind `#`: the headings as forges spell them, and the anchors of moved sections."""
    found = map("".join, re.findall(r'^#+ (.+)$|<a id="([^"]+)">', page.read_text(encoding="utf-8"), re.MULTILINE))
    return frozenset(re.sub(r"[^\w\- ]", "", heading).strip().lower().replace(" ", "-") for heading in found)
