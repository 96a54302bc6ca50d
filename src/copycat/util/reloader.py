"""Recognise the parent process of a development server that reloads its program.

Flask's and Django's servers run the program in a parent, which only restarts a child after each edit. Threads that the
program has started in the parent keep running the code from before the first edit.
"""

import os
import signal
import sys
from typing import Final

CHILD_VARIABLE_BY_RELOADER: Final = {"werkzeug._reloader": "WERKZEUG_RUN_MAIN", "django.utils.autoreload": "RUN_MAIN"}
"""The module of each reloader, and the environment variable that it sets for its child."""


def may_have_reloader() -> bool:
    """Whether this process has loaded Werkzeug or Django, whose development servers have a reloader."""
    return any(module.partition(".")[0] in sys.modules for module in CHILD_VARIABLE_BY_RELOADER)


def is_reloader_parent() -> bool:
    """Return whether this process is a development server's reloader, rather than the child that it restarts.

    A reloader is recognized by the SIGTERM handler that it installs.
    """
    variable = CHILD_VARIABLE_BY_RELOADER.get(getattr(signal.getsignal(signal.SIGTERM), "__module__", ""))
    return variable is not None and os.environ.get(variable) != "true"
