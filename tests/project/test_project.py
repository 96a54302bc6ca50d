"""Tests of the STYLE.md rules that no linter checks, and of the consistency of the docs with the code.

Every source file follows the rules. Citations in the source, link targets in the docs, and tests named in the docs all
exist. The binary layouts in the reference match the code.
"""

import ast
import re
from collections.abc import Callable
from functools import cache
from pathlib import Path
from struct import Struct
from types import ModuleType

import pytest
from tools.site.build import SITE_PATHS, site_path_of
from tools.site.menu import MENU, pages_in

from copycat.io import keys, msgpack
from copycat.io.storage import metadata, record, segment, snapshot_file
from copycat.io.transport import frame
from copycat.raft.protocol import entries, wire
from tests.support.repository import PACKAGE, ROOT, SOURCE, anchors, nodes

pytestmark = pytest.mark.posix  # one system suffices, and Wine shows the links in .venv as endless folders

TESTS = ROOT / "tests"
REFERENCE = ROOT / "docs" / "reference"
CITED = {"protocol": REFERENCE / "protocol.md", "reliability": TESTS / "reliability.md"}
LINES_MAX = 800  # past this a reader looks for a second question to split by
PYTHON_SAYS = {
    "cannot import name 'blocking' from 'copycat'",
    "No module named 'copycat.collections'",
    "'coroutine' object has no attribute …",
}
TASKS = "copycat/util/tasks.py"  # the only owner of tasks that no TaskGroup holds
PICKLED = {"copycat/django/cache.py", "copycat/io/exact/pickles.py"}  # as every cache of Django is; for pickle=True
BARRED_MODULES = {"pickle", "cPickle", "_pickle", "marshal", "shelve", "dill", "cloudpickle"}

Rule = Callable[[str, str], list[str]]


def too_long(name: str, text: str) -> list[str]:
    """Limit the lines of code in a file. Docstrings, comments and blank lines do not count."""
    docstring_lines = {
        number
        for node in nodes(text)
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
        for number in range(node.lineno, node.end_lineno + 1)
    }
    count = sum(
        number not in docstring_lines and line.strip()[:1] not in ("", "#")
        for number, line in enumerate(text.splitlines(), 1)
    )
    return [f"{name}: {count} lines of code; split it ({LINES_MAX} at most)"] if count > LINES_MAX else []


def bare_tasks(name: str, text: str) -> list[str]:
    """Every task has an owner: a TaskGroup, or util/tasks.py, which sees it fail."""
    if name == TASKS:
        return []
    return [
        f"{name}:{node.lineno}: asyncio.{node.func.attr} without an owner; use a TaskGroup or copycat.util.tasks"
        for node in nodes(text)
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr in {"create_task", "ensure_future"}
        and isinstance(node.func.value, ast.Name)
        and node.func.value.id == "asyncio"
    ]


def pickles(name: str, text: str) -> list[str]:
    """Bytes are decoded by schema, with limits: never by anything that runs code."""
    if name in PICKLED:
        return []
    found = []
    for node in nodes(text):
        if isinstance(node, ast.Import):
            modules = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            modules = [node.module or ""]
        else:
            continue
        found += [
            f"{name}:{node.lineno}: {module} runs code from bytes; decode by schema"
            for module in modules
            if module.split(".")[0] in BARRED_MODULES
        ]
    return found


def asserts(name: str, text: str) -> list[str]:
    """A safety check survives `python -O`. An assertion about the platform checks nothing: it is a note for mypy."""
    return [
        f"{name}:{node.lineno}: assert vanishes under python -O; use copycat.errors.check"
        for node in nodes(text)
        if isinstance(node, ast.Assert) and not ast.unparse(node.test).startswith("sys.platform ")
    ]


def hidden_types(name: str, text: str) -> list[str]:
    """Python looks at annotations when it is asked for them: in a class, `list` may be its method by then."""
    found = list[str]()
    for kind in nodes(text):
        if isinstance(kind, ast.ClassDef):
            methods = [each for each in kind.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
            names = {each.name for each in methods}
            annotations = [each.returns for each in methods]
            arguments = [each for method in methods for each in ast.walk(method.args) if isinstance(each, ast.arg)]
            annotations += [each.annotation for each in arguments]
            annotations += [each.annotation for each in kind.body if isinstance(each, ast.AnnAssign)]
            found += [
                f"{name}:{node.lineno}: {node.id} is a method of {kind.name} too; quote the annotation"
                for annotation in annotations
                if annotation is not None
                for node in ast.walk(annotation)
                if isinstance(node, ast.Name) and node.id in names
            ]
    return found


def dangling_citations(name: str, text: str) -> list[str]:
    """What a source line cites can be looked up: a section or an item of CITED, or a page."""
    text = re.sub(r"\s+(?:# )?", " ", text)  # a citation may be cut by the end of a line
    cited = [
        (f"{page} §{section}", section in headings(page))
        for page, sections in re.findall(r"\b(protocol|reliability) (§[\d.]+(?:(?:,| and| to) §[\d.]+)*)", text)
        for section in re.findall(r"\d+(?:\.\d+)*", sections)
    ]
    cited += [
        (f'{page} "{heading}"', heading in headings(page))
        for page, heading in re.findall(r'\b(protocol|reliability) §[\d.]+ "([^"]+)"', text)
    ]
    for page, section, items in re.findall(r"\b(protocol|reliability) §(\d+) (\(\d[\d, -]*\)(?: to \(\d+\))?)", text):
        numbers = [int(number) for number in re.findall(r"\d+", items)]
        wanted = range(numbers[0], numbers[-1] + 1) if " to " in items else numbers
        cited += [(f"{page} §{section} ({number})", number in items_of(page, section)) for number in wanted]
    cited += [(path, (ROOT / path).is_file()) for path in re.findall(r"\bdocs/[\w/-]+\.md", text)]
    return [f"{name}: cites {what}, which does not exist" for what, exists in cited if not exists]


RULES: list[Rule] = [
    too_long,
    bare_tasks,
    pickles,
    asserts,
    hidden_types,
    dangling_citations,
]


@cache
def breaches() -> dict[str, list[str]]:
    """Where the package breaks each rule. File by file, so that each is parsed once."""
    found: dict[str, list[str]] = {rule.__name__: [] for rule in RULES}
    for path in sorted(SOURCE.rglob("*.py")):
        name, text = path.relative_to(SOURCE).as_posix(), path.read_text(encoding="utf-8")
        for rule in RULES:
            found[rule.__name__] += rule(name, text)
    return found


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_source_follows_style_rule(rule: Rule) -> None:
    broken = breaches()[rule.__name__]

    assert not broken, "\n".join(["", *broken])


@pytest.mark.parametrize(
    ("rule", "text"),
    [
        (too_long, '"""Long."""\n' + "x = 1\n" * (LINES_MAX + 1)),
        (bare_tasks, "import asyncio\nasyncio.create_task(work())"),
        (bare_tasks, "import asyncio\nasyncio.ensure_future(work())"),
        (pickles, "import pickle"),
        (pickles, "def load():\n    from pickle import loads"),
        (asserts, "assert log.append(entry) == index"),
        (hidden_types, "class Disk:\n    def list(self) -> list[str]: ..."),
        (hidden_types, "class Disk:\n    async def type(self): ...\n    def make(self, kind: type[int]): ..."),
        (hidden_types, "class Disk:\n    kinds: set[str]\n    def set(self): ..."),
        (dangling_citations, '"""Source: protocol §1.1 to §1.99."""'),
        (dangling_citations, '"""Source: Raft dissertation §3; reliability §4 "Meteorites"."""'),
        (dangling_citations, "# As everyone gets wrong (reliability\n# §5 (8, 999))."),
        (dangling_citations, '"""Source: reliability §5 (8-999)."""'),
        (dangling_citations, '"""Source: docs/decisions/9999-nothing.md."""'),
    ],
)
def test_style_rule_detects_violation(rule: Rule, text: str) -> None:
    assert len(rule("made/up.py", text)) == 1


def test_comments_and_docstrings_do_not_count_towards_file_size_limit() -> None:
    assert too_long("made/up.py", 'x = 1\n"""Docstring."""\n\n# Comment.\n' * LINES_MAX) == []


def test_clean_file_passes_all_style_rules() -> None:
    text = '"""Tidy."""\n\nfrom copycat.errors import check\n\ncheck(True, "pickle and assert may be spoken of")\n'

    assert [broken for rule in RULES for broken in rule("made/up.py", text)] == []


@pytest.mark.slow
def test_docs_have_no_broken_internal_links() -> None:
    broken = []
    for page in pages():
        text = re.sub(r"^```.*?^```|`[^`\n]+`", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)
        for link in re.findall(r"\[[^\]]*\]\(([^)\s]+)\)", text):
            path, _, anchor = link.partition("#")
            if re.match(r"\w+:", link):
                continue  # elsewhere
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.relative_to(ROOT)}: {link}")

    assert not broken, "\n".join(["", *broken])


def test_docs_index_lists_every_page() -> None:
    docs = ROOT / "docs"
    listed = re.findall(r"\]\(([^)#]+\.md)\)", (docs / "README.md").read_text(encoding="utf-8"))
    pages = {page.relative_to(docs).as_posix() for page in docs.rglob("*.md") if page.parent.name != "decisions"}

    assert not pages - {"README.md"} - set(listed)


def test_site_menu_lists_every_page_once() -> None:
    pages = {site_path_of(each.relative_to(ROOT).as_posix()) for each in (ROOT / "docs").rglob("*.md")}
    named = [*pages_in(MENU)]

    assert len(named) == len(set(named))
    assert {each for each in pages - set(named) if not each.startswith("decisions/")} == {"contents.md"}
    assert set(named) - pages == set(SITE_PATHS.values()) - {"contents.md"}


@pytest.mark.slow
def test_tests_referenced_in_docs_exist() -> None:
    named = {
        name for page in pages() for name in re.findall(r"`((?:test_|Test)\w+)`", page.read_text(encoding="utf-8"))
    }
    tests = "\n".join(path.read_text(encoding="utf-8") for path in TESTS.rglob("*.py"))

    defined = set(re.findall(r"\b(\w+)(?:\(| = )", tests))  # in one pass: there are many names

    assert not sorted(named - defined)


@pytest.mark.parametrize(
    "module",
    [keys, msgpack, metadata, record, segment, snapshot_file, frame, entries, wire],
    ids=lambda module: module.__name__,
)
def test_documented_binary_layouts_match_code(module: ModuleType) -> None:
    text = (REFERENCE / "protocol.md").read_text(encoding="utf-8")
    layouts = {name: each for name, each in vars(module).items() if isinstance(each, Struct)}

    assert layouts
    assert not [name for name, layout in layouts.items() if f"`{layout.format}" not in text]


def test_protocol_reference_lists_every_tag_kind_and_reason() -> None:
    text = (REFERENCE / "protocol.md").read_text(encoding="utf-8")

    assert not [tag for tag in wire.Tag if f"| {tag:d} | {tag.name} |" not in text]
    assert not [kind for kind in entries.ItemKind if f"| {kind:d} | {kind.name} |" not in text]
    assert not [kind for kind in entries.BlockKind if f"{kind:d} {kind.name}" not in text]
    text = " ".join(text.split())
    for words in (wire.Reason, entries.SessionEndReason):
        assert not [each for each in words if f"{each:d} {each.name.lower().replace('_', ' ')}" not in text]


@pytest.mark.slow
def test_documented_error_messages_exist_in_source() -> None:
    rows = re.findall(r"^\| `([^`]+)`†? \|", (REFERENCE / "messages.md").read_text(encoding="utf-8"), re.MULTILINE)
    texts = "\n".join(path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py"))
    said = re.sub(r"%\w+", "…", re.sub(r'"\s+f?"', "", texts))  # a string may go on in the next line
    parts = [part.strip(" :,.;") for row in rows if row not in PYTHON_SAYS for part in row.split("…")]

    assert len(rows) > 60
    assert [part for part in parts if part not in said] == []


def test_no_merge_conflict_markers_remain() -> None:
    """A marker is a syntax error in Python files, but goes unnoticed in pages, scripts and settings."""
    left = re.compile(r"^(<{7}|>{7}) ", re.MULTILINE)
    kinds = {".css", ".html", ".js", ".json", ".md", ".toml", ".yaml"}
    texts = [each for top in ("src", "docs", "deploy") for each in (ROOT / top).rglob("*") if each.suffix in kinds]

    assert texts
    assert [str(each) for each in [*texts, *ROOT.glob("*.md")] if left.search(each.read_text(encoding="utf-8"))] == []


def pages() -> list[Path]:
    """The pages for people, tools' own left out, and each once: the package links to some."""
    return sorted(
        path
        for path in ROOT.rglob("*.md")
        if not path.is_symlink()
        and not any(part.startswith(".") or part in {"build", "dist"} for part in path.relative_to(ROOT).parts)
    )


@cache
def headings(page: str) -> frozenset[str]:
    """The numbers and the words of the headings of a page that source lines cite."""
    found = re.findall(r"^#+ (?:(\d+(?:\.\d+)*)\.? )?(.+)$", CITED[page].read_text("utf-8"), re.MULTILINE)
    return frozenset(part for heading in found for part in heading if part)


@cache
def items_of(page: str, section: str) -> frozenset[int]:
    """The numbered items (`- **8.** …`) of a section of such a page."""
    sections = re.split(r"^## ", CITED[page].read_text("utf-8"), flags=re.MULTILINE)
    texts = [text for text in sections if text.startswith(f"{section}. ")]
    return frozenset(int(number) for text in texts for number in re.findall(r"^- \*\*(\d+)\.\*\*", text, re.MULTILINE))
