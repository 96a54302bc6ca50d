"""Recognizes the cells of a Jupyter notebook in which the blocking API may wait.

The kernel runs every cell inside its event loop. A cell without `await` blocks that loop anyway, and an interrupt
raises KeyboardInterrupt in it, as in a script. In a cell with `await`, an interrupt is a callback of the loop instead,
so it could never end a blocking call.
"""

import sys
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE
from types import FrameType


def is_in_plain_cell() -> bool:
    """Return whether the caller runs in a cell without `await`, and in none of the user's coroutines or callbacks.

    Only IPython's coroutines then lie between the caller and a coroutine of the kernel. IPython offers no public way to
    ask this, so the frames are inspected.
    """
    frame: FrameType | None = sys._getframe() if "ipykernel" in sys.modules else None
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        is_coroutine = frame.f_code.co_flags & (CO_COROUTINE | CO_ASYNC_GENERATOR)
        if package == "asyncio" or (is_coroutine and package != "IPython"):
            return package == "ipykernel"
        frame = frame.f_back
    return False


def notebook_advice() -> str:
    """Return the sentence to append to the refusal of a blocking call, or "" if the process is no notebook."""
    return ". In a notebook, use a cell without await" if "ipykernel" in sys.modules else ""
