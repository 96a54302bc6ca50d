"""Helpers for the tests of local reads."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest
from tools.host_simulator.machine import SharedMachine

from copycat import blocking
from copycat.util import system

needs_linux = pytest.mark.skipif(not system.HAS_SHARED_MEMORY, reason="local reads need Linux on x86-64")


def on(machine: SharedMachine, name: str, function: Any, *arguments: Any, **options: Any) -> "asyncio.Task[Any]":
    async def call() -> Any:
        return await function(*arguments, **options)

    return machine.run_on(name, call())


def read_until_local(cc: blocking.Copycat, read: Callable[[], Any]) -> Any:
    """Repeat `read` until it needs no query, and return its result."""
    deadline = time.monotonic() + 60
    while True:
        before = cc.local_read_counts
        result = read()
        if cc.local_read_counts == {**before, "hits": before["hits"] + 1}:
            return result
        assert time.monotonic() < deadline, "the read is never local"
        time.sleep(0.001)
