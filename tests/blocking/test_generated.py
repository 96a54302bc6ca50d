"""Tests that the generated classes of `copycat.blocking` match the async classes in methods and docstrings."""

import inspect
import re
from typing import Any

import pytest
from tools.generate import blocking as generator
from tools.generate import blocking_docstrings as words

import copycat
from copycat import atomic, blocking, collections, coordination

BLOCKING = generator.SOURCE / "blocking"
PAIRS: list[tuple[Any, Any]] = [
    (copycat.Copycat, blocking.Copycat),
    (copycat.Resource, blocking.Resource),
    *(
        (getattr(collections, name), getattr(blocking, name))
        for name in ("DistributedCache", "DistributedMap", "DistributedSet", "MapMirror", "MapWatch", "SetMirror")
    ),
    *(
        (getattr(atomic, name), getattr(blocking, name))
        for name in ("DistributedAtomicValue", "DistributedCounter", "ValueMirror")
    ),
    *(
        (getattr(coordination, name), getattr(blocking, name))
        for name in (
            *("DistributedLock", "DistributedLeaderElection", "DistributedTopic"),
            *("DistributedReadWriteLock", "DistributedSemaphore", "DistributedQueue", "DistributedLocks"),
            *("DistributedGroup", "Team"),
        )
    ),
]


def public(kind: type) -> set[str]:
    return {name for name in dir(kind) if name[0] != "_"}


@pytest.mark.parametrize("name", generator.MODULES)
def test_a_module_is_what_the_sources_say(name: str) -> None:
    assert (BLOCKING / f"{name}.py").read_text("utf-8") == generator.module(name), f"blocking/{name}.py: make fix"


def test_the_package_has_all_resources() -> None:
    assert (BLOCKING / "__init__.py").read_text("utf-8") == generator.package(), "blocking/__init__.py: make fix"


@pytest.mark.parametrize(("awaited", "waiting"), PAIRS, ids=lambda kind: kind.__name__)
def test_every_public_method_is_there_and_takes_the_same(awaited: type, waiting: type) -> None:
    authors = {name.partition(".")[2] for name in generator.AUTHORS} | {"machine"}
    of_claims = {
        *("by_token", "claim", "forfeit", "let_go", "release", "stand_aside"),
        *("thing", "why_refused", "item_type", "grant_type", "lost_error_type"),
    }
    if awaited is coordination.DistributedLock:
        of_claims.remove("release")  # there it is `unlock`, too
    closes = {"aclose"}  # is `close`

    assert public(awaited) - public(waiting) == public(awaited) & (authors | of_claims | closes)
    for name in public(awaited) & public(waiting):
        before, after = getattr(awaited, name), getattr(waiting, name)
        if callable(before):
            assert inspect.signature(after).parameters.keys() == inspect.signature(before).parameters.keys()
        if name != "open":
            assert inspect.getdoc(after)


def test_opening_takes_whatever_copycat_takes() -> None:
    assert inspect.signature(blocking.open).parameters == inspect.signature(copycat.open).parameters


@pytest.mark.parametrize("kind", [waiting for _, waiting in PAIRS])
def test_nothing_speaks_of_what_must_be_awaited(kind: type) -> None:
    for thing in (kind, blocking.open, *(getattr(kind, name) for name in public(kind))):
        assert not re.findall(r".*(?:await|async|[Ff]uture|cancel|coroutine).*", inspect.getdoc(thing) or "")


def test_each_phrase_that_is_changed_is_there() -> None:
    sources = {path for paths in generator.MODULES.values() for path in paths.values()}
    text = "\n".join((generator.SOURCE / path).read_text("utf-8") for path in sorted(sources))

    assert [phrase for phrase in words.WORDS if not re.search(words.pattern(phrase), text)] == []
