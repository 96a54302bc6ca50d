"""Makes SIGTERM and SIGINT terminate the process immediately, even if it is PID 1 in a container.

The kernel delivers a signal to PID 1 only if the process has a handler for it. The handlers are therefore installed on
import, long before the rest of this package is loaded, and again after a service has removed its own handlers.
"""

import os
import signal
from typing import Final

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


def install_pid1_signal_handlers() -> None:
    """If this process is PID 1, install handlers that exit immediately on SIGTERM and SIGINT."""
    if os.getpid() == 1:
        for number in STOP_SIGNALS:
            signal.signal(number, lambda number, _: os._exit(128 + number))


install_pid1_signal_handlers()
