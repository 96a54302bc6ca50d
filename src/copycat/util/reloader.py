"""Detects whether this process is the auto-reloader of a development web server.

The development servers of Flask and Django start the program twice. The parent process only watches the source files,
and restarts the child process after each edit. Threads that the program has started in the parent are never restarted,
so they keep running outdated code.
"""

import os
import signal
import sys
from typing import Final

CHILD_ENV_VAR_BY_RELOADER: Final = {"werkzeug._reloader": "WERKZEUG_RUN_MAIN", "django.utils.autoreload": "RUN_MAIN"}
"""The environment variable that each auto-reloader sets in its child process, by the reloader's module name."""


def may_have_reloader() -> bool:
    """Whether this process has loaded Werkzeug or Django, whose development servers have a reloader."""
    return any(module.partition(".")[0] in sys.modules for module in CHILD_ENV_VAR_BY_RELOADER)


def is_reloader_parent() -> bool:
    """Return whether this process is a development server's reloader, rather than the child that it restarts.

    A reloader is recognized by the SIGTERM handler that it installs.
    """
    variable = CHILD_ENV_VAR_BY_RELOADER.get(getattr(signal.getsignal(signal.SIGTERM), "__module__", ""))
    return variable is not None and os.environ.get(variable) != "true"
