"""Makes supervisors use the data of a test, while that test uses one of the pytest fixtures.

A supervisor that outlives the test, because a module or a wider fixture has started it, is restarted on the data of
each such test. It is paused between those tests, so that it takes no items from the configured queues.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from copycat import supervision
from copycat.supervision import Redirection, SupervisorBase, started_supervisors


@contextmanager
def redirect_supervisors(directory: str, is_temporary: Callable[[str], bool]) -> Iterator[None]:
    """Make supervisors open `directory`, except those in memory, and those whose own directory `is_temporary`."""
    previous = supervision.current_redirection
    redirection = Redirection(directory, is_temporary)
    earlier = [each for each in _own_supervisors() if redirection.applies_to(each._target)]

    def pause_supervisors() -> None:
        supervision.current_redirection = previous
        for each in _own_supervisors():
            if each._redirection is redirection:
                each._pause()
                if each not in earlier:  # otherwise the supervisors that tests leave running would add up
                    started_supervisors.pop(each, None)

    with ExitStack() as ends:
        ends.callback(pause_supervisors)
        for each in earlier:
            each._pause()
        supervision.current_redirection = redirection
        resume_supervisors()
        yield


def resume_supervisors() -> None:
    """Start the paused supervisors again: on the data of the test during a redirection, and otherwise on their own."""
    for each in _own_supervisors():
        if each._is_paused:
            each._resume()


def _own_supervisors() -> list[SupervisorBase[Any]]:
    """Return the running and the paused supervisors, except those that a forked child has inherited."""
    return [each for each in [*started_supervisors] if each._process_id in (None, os.getpid())]
