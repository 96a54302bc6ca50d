"""Counts the work of an operation, independently of the machine's speed."""

import gc
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any


def effort(code: Callable[[], object]) -> int:
    """How many lines it runs."""
    lines = 0

    def count(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return count

    before = sys.gettrace()
    gc.collect()
    gc.disable()  # it runs the last lines of what other tests have left
    sys.settrace(count)
    try:
        code()
    finally:
        sys.settrace(before)
        gc.enable()
    return lines
