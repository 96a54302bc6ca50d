"""`# copycat: ignore` silences each kind of line in the report at the start, and no other line."""

import decimal
import sys
from importlib import import_module

import pytest

from tests.machines.members import Members

SOURCE = """
import dataclasses, decimal, random, time
import pydantic
from copycat.resource import StateMachine, StatePart, command, query

class Plain: ...
{}

class Shop(StateMachine):
    unrelated = set()

    @command
    def sell(self) -> None: ...

    {}
"""

FINDINGS = {
    "container": ("", "votes = {} #"),
    "container on several lines": ("", "votes = dict(\n) #"),
    "field": ("", "size: int = pydantic.Field(1) #"),
    "property": ("", "@property #\n@query\ndef size(self): ..."),
    "annotation": ("", "held: list[Plain] = [] #"),
    "parameter": ("", "@command\ndef add(\n    self,\n    item: Plain, #\n): ..."),
    "result": ("", "@query\ndef get(self) -> Plain: #\n    ..."),
    "hook": ("", "def close(self, worker): #\n    ..."),
    "clock": ("", "@command\ndef add(self):\n    time.time() #"),
    "None in a record": (
        "@dataclasses.dataclass\nclass Order:\n    day: int = None #",
        "@query\ndef get(self) -> Order: ...",
    ),
    "helper of a record": (
        "@dataclasses.dataclass\nclass Order:\n    def __post_init__(self):\n        self.helper = Plain() #",
        "def __init__(self):\n    self.order = Order()",
    ),
    "attribute with a helper": (
        "@dataclasses.dataclass\nclass Order:\n    def __post_init__(self):\n        self.helper = Plain()",
        "def __init__(self):\n    self.order = Order() #",
    ),
    "read that reorders a cache": (
        "@dataclasses.dataclass\nclass LRUCache: ...",
        "recent: LRUCache = LRUCache()\n@query\ndef get(self):\n    return self.recent.get(1) #",
    ),
    "part": ("class Part(StatePart):\n    def __init__(self, size): ...", "part: Part #"),
    "decimal context": ("decimal.getcontext().prec = 5 #", ""),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FINDINGS)
def test_comment_silences_only_its_own_finding(name, tmp_path, monkeypatch, caplog):
    definitions, body = FINDINGS[name]
    source = SOURCE.format(definitions, body.replace("\n", "\n    "))
    (tmp_path / "reported.py").write_text(source)
    (tmp_path / "silenced.py").write_text(source.replace("#", "# copycat: ignore"))
    monkeypatch.syspath_prepend(tmp_path)
    counts = []
    for module in ("reported", "silenced"):
        caplog.clear()
        with decimal.localcontext():
            Members(import_module(module).Shop)
        del sys.modules[module]
        assert "- Shop.unrelated is shared" in caplog.text
        counts.append(caplog.text.count("\n- "))

    assert counts == [2, 1]
