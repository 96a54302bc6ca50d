"""Recognise the parent process of a development server that reloads its program.

Flask's and Django's servers run the program in a parent, which only restarts a child after each edit. Threads that the
program has started in the parent keep running the code from before the first edit.
"""

import sys
import threading
from traceback import walk_stack
from typing import Final

RELOADERS: Final = ("werkzeug._reloader", "django.utils.autoreload")


def may_have_reloader() -> bool:
    """Whether this process has loaded a framework that has such a server."""
    return any(module.partition(".")[0] in sys.modules for module in RELOADERS)


def is_reloader_parent() -> bool:
    """Whether the main thread waits for the child of a reloader. No environment variable marks the parent."""
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    return innermost is not None and any(
        frame.f_code.co_name == "restart_with_reloader" and frame.f_globals.get("__name__") in RELOADERS
        for frame, _ in walk_stack(innermost)
    )
