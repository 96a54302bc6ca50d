"""The committed list of public names agrees with the code."""

import re

import pytest
from tools.site.interface import documented_names, exported_names, field_names, public_members
from tools.site.public_names import LIST, MODULES, PUBLIC, parse

from copycat import Storage

ADVICE = f"give an internal member an underscore, or update {LIST.name} and run make fix"


def member_differences():
    classes = {}
    for module in MODULES:
        for name, thing in documented_names(module):
            if isinstance(thing, type):
                classes.setdefault(thing, (module, name))
    found = []
    for cls, (module, name) in classes.items():
        listed = set(PUBLIC[module].children[name].children)
        actual = {each for each in (*field_names(cls), *public_members(cls)) if each[0] != "_"}
        found += [f"unlisted: {module}.{name}.{each}" for each in sorted(actual - listed)]
        found += [f"missing: {module}.{name}.{each}" for each in sorted(listed - actual)]
    return found


@pytest.mark.slow
def test_listed_classes_have_exactly_the_listed_public_members():
    found = member_differences()

    assert not found, "\n".join([ADVICE, *found])


def test_added_inherited_and_removed_members_are_detected(monkeypatch):
    monkeypatch.setattr(Storage, "added", lambda self: None, raising=False)
    monkeypatch.setattr(Storage.__base__, "inherited", 1, raising=False)
    monkeypatch.delattr(Storage, "close")

    assert set(member_differences()) >= {
        "unlisted: copycat.Storage.added",
        "unlisted: copycat.Storage.inherited",
        "missing: copycat.Storage.close",
    }


def test_modules_export_exactly_the_listed_names():
    for name, module in PUBLIC.items():
        if "partial" not in module.marks:
            assert set(exported_names(name)) == set(module.children), f"{name}: {ADVICE}"


@pytest.mark.parametrize("page", ["write-a-resource.md", "change-a-state-machine.md"])
def test_guides_for_state_machines_use_only_stable_names(page):
    text = (LIST.parents[1] / "how-to" / page).read_text(encoding="utf-8")
    names = PUBLIC["copycat.resource"].children | PUBLIC["copycat"].children
    classes = {"executor": "Executor", "commit": "Commit", "session": "Session", "timer": "Scheduled"}

    used = {
        f"{owner}.{member}": names[classes[owner]].children[member]
        for owner, member in re.findall(rf"\b({'|'.join(classes)})\.(\w+)", text)
    }
    for imported in re.findall(r"from copycat.resource import (.*)", text):
        used |= {name: names[name] for name in imported.split(", ")}

    assert used
    assert [name for name, listed in used.items() if listed.is_provisional] == []


@pytest.mark.parametrize("text", ["a\n b", "a\n    b", "a\n  b provisonal", "a\na"])
def test_malformed_line_is_reported_with_its_number(text):
    with pytest.raises(ValueError, match=r"public-names\.txt:2: "):
        parse(text)
