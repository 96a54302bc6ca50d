"""Finds the threads that one test has started. Earlier tests of the same process may have left others running."""

import threading


class NewThreads:
    """Remembers the threads that are running now."""

    def __init__(self):
        self._before = set(threading.enumerate())

    def names(self):
        """Return the names of the threads that have started since, and are still running."""
        return [thread.name for thread in threading.enumerate() if thread not in self._before]
