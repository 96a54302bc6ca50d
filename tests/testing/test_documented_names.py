"""Tests that the names that docs and examples import from `copycat.testing` remain at their documented paths."""

import re
from importlib import import_module

import pytest

from tests.support.repository import ROOT

NAMES = {
    "delivery": ("check_delivery",),
    "disk": ("FaultyDisk",),
    "history": ("Event", "History", "HistoryError", "Operation", "join", "parse", "read"),
    "linearizability": ("Conclusion", "Failure", "IMPOSSIBLE", "Model", "Verdict", "WHOLE", "check"),
    "loop": ("Host",),
    "models": ("CounterModel", "LockModel", "MapModel", "SetModel", "ValueModel"),
    "recorder": ("Caller", "Recorder"),
    "script": ("Script", "ScriptError", "parse", "run_script"),
    "shrink": ("shrink",),
    "simulator": ("Report", "run_seed"),
    "chaos.run": ("Settings", "Verdict", "run"),
    "pytest_plugin": ("copycat_cluster",),
}


@pytest.mark.parametrize("module", NAMES)
def test_documented_modules_export_their_documented_names(module: str) -> None:
    loaded = import_module(f"copycat.testing.{module}")

    assert [name for name in NAMES[module] if not hasattr(loaded, name)] == []


def test_docs_and_examples_mention_only_documented_testing_modules() -> None:
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)

    named = set(re.findall(r"\bcopycat\.testing\.([a-z]\w*)", text))

    assert named
    assert named <= {module.partition(".")[0] for module in NAMES}
