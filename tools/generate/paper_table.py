"""Generate tests/paper/README.md, which lists the tests for each section of the Raft dissertation.

`make fix` writes the page, and a test fails if the page is out of date.
"""

import ast
import re
import textwrap
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
TESTS = ROOT / "tests"
PAGE = TESTS / "paper" / "README.md"

SECTIONS = {
    "3.2": "Overview",
    "3.3": "Terms",
    "3.4": "Leader election",
    "3.5": "Log replication",
    "3.6.1": "Election restriction",
    "3.6.2": "Entries from previous terms",
    "3.6.3": "Safety argument",
    "3.7": "Follower and candidate crashes",
    "3.8": "Persisted state and restarts",
    "3.9": "Timing and availability",
    "3.10": "Leadership transfer",
    "4.1": "Membership changes",
    "4.2": "Availability while members change",
    "4.2.1": "Catching up new servers",
    "4.2.2": "Removing the leader",
    "4.2.3": "Disruptive servers",
    "5.3": "Installing snapshots",
    "6.2": "Routing requests",
    "6.3": "Linearizable semantics",
    "6.4": "Read-only queries",
    "6.4.1": "Clocks instead of messages",
    "9.6": "Servers that rejoin",
    "10.2.1": "The leader's disk in parallel",
    "10.2.2": "Batching and pipelining",
}

PAGE_HEADER = """\
# The paper and the tests

The rules of Raft by the sections of Ongaro's dissertation, *Consensus: Bridging Theory and Practice* (2014), as names
of tests and [scenarios](../scenarios/README.md). [The
protocol](../../docs/reference/protocol.md#3-elections-leases-reads) says where we differ. Not built: joint consensus
(§4.3), and compaction other than by snapshots (§5.2 to §5.4).
"""


@dataclass(frozen=True, slots=True, order=True)
class MarkedTest:
    """The location and name of a test that covers a section of the dissertation."""

    file: str
    line: int
    name: str


def marked_tests() -> dict[str, list[MarkedTest]]:
    """Return the tests that are marked with `pytest.mark.paper(section)`, by section."""
    found: dict[str, list[MarkedTest]] = defaultdict(list)
    for path in sorted(TESTS.rglob("test_*.py")):
        text = path.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(text)) if "mark.paper(" in text else ():
            if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            for mark in node.decorator_list:
                if isinstance(mark, ast.Call) and ast.unparse(mark.func) == "pytest.mark.paper":
                    (section,) = map(ast.literal_eval, mark.args)
                    found[section].append(MarkedTest(path.relative_to(ROOT).as_posix(), node.lineno, node.name))
    return found


def scenarios_by_section() -> dict[str, list[str]]:
    """Return the names of the scenario files whose header cites the dissertation, by cited section."""
    found: dict[str, list[str]] = defaultdict(list)
    for path in sorted((TESTS / "scenarios").glob("*.txt")):
        head = " ".join(
            line.removeprefix("# ") for line in path.read_text(encoding="utf-8").split("\n\n")[0].split("\n")
        )
        for cited in re.findall(r"dissertation (§[\d.]+(?:, §[\d.]+)*)", head):
            for section in re.findall(r"\d+(?:\.\d+)*", cited):
                found[section].append(path.stem)
    return found


def render_page() -> str:
    """Return the generated Markdown of the page."""
    tests = marked_tests()
    scripts = scenarios_by_section()
    parts = [PAGE_HEADER]
    for section, title in SECTIONS.items():
        parts.append(f"## {section} {title}\n")
        lines = [f"- `{each.name}`" for each in sorted(tests[section])]
        if scripts[section]:
            shown = ", ".join(f"`{each}.txt`" for each in scripts[section])
            lines.append(textwrap.fill(f"- {shown}", 120, subsequent_indent="  ", break_on_hyphens=False))
        parts.append("\n".join(lines) + "\n")
    return "\n".join(parts)


if __name__ == "__main__":
    PAGE.write_text(render_page(), encoding="utf-8")
