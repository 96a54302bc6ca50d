"""Tests of deferred objects, which are built after a thread has imported their modules, if a thread can be used."""

import asyncio
import sys
import threading
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from copycat.testing.simulator.loop import VirtualLoop
from copycat.util.deferred import DeferredObject, build_or_defer

MODULE = """
import threading

thread = threading.current_thread().name

class Thing:
    async def open(self):
        return thread
"""


@pytest.fixture(autouse=True)
def _module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "deferred_thing.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("deferred_thing", None)


def thing() -> Any:
    return build_or_defer(
        lambda: import_module("deferred_thing").Thing(),
        modules=["deferred_thing"],
        optional=["not_installed_anywhere"],
        classes=["deferred_thing.Thing"],
    )


def test_object_is_built_immediately_without_an_event_loop() -> None:
    assert type(thing()).__name__ == "Thing"


async def test_on_an_event_loop_only_the_first_object_is_deferred() -> None:
    first = thing()

    assert (type(first), repr(first)) == (DeferredObject, "<Thing, not opened yet>")
    assert await first.open() == "copycat-loading"
    assert type(first) is type(thing())


def test_in_virtual_time_the_modules_are_imported_without_a_thread() -> None:
    async def main() -> Any:
        return await thing().open()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(main()) == threading.current_thread().name
