"""Frees a keeper from the settings of the process that started it (see `HAS_KEEPER`)."""

import os
import signal
import sys
from contextlib import suppress


def reset_inherited_settings() -> None:
    """Reset the signal mask, resource limits and scheduling settings inherited from the worker, where permitted.

    The keeper serves all workers, so the settings of one worker should not apply to it.
    """
    import resource  # imported here, because Windows lacks it

    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for name in ("AS", "CPU", "DATA", "FSIZE", "NPROC"):
        with suppress(OSError, ValueError):
            limit = getattr(resource, f"RLIMIT_{name}")
            hard = resource.getrlimit(limit)[1]
            resource.setrlimit(limit, (hard, hard))
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    if sys.platform == "linux":
        with suppress(OSError):
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        with suppress(OSError):
            os.sched_setaffinity(0, range(os.cpu_count() or 1))
