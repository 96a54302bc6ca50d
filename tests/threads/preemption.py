"""Lets a rival run between any two instructions of a function, as another thread can without the GIL."""

import sys
from collections.abc import Callable
from pathlib import Path

import copycat

SOURCE = str(Path(copycat.__file__).parent)


def call_with_preemption(function: Callable[[], object], step: int, rival: Callable[[], object]) -> bool:
    """Call `function`, and `rival` before instruction number `step` of Copycat's code. Return whether it got there."""
    count = 0

    def trace(frame, event, _argument):
        nonlocal count
        if not frame.f_code.co_filename.startswith(SOURCE):
            return None
        frame.f_trace = trace  # Python reports instructions only if this is set first
        frame.f_trace_opcodes = True
        if event == "opcode":
            count += 1
            if count == step + 1:
                rival()
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(earlier)
    assert count, "no instruction was traced"
    return count > step
