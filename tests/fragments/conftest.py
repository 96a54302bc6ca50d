"""The fixture with which tests start a fragment as a process."""

from contextlib import ExitStack
from itertools import count

import pytest

from tests.fragments.programs import Program


@pytest.fixture
def start(home, monkeypatch):
    """A function that starts Python with the given arguments in the home folder."""

    def start(*arguments):
        program = Program(home, arguments, next(numbers))
        stack.callback(program.kill)
        return program

    monkeypatch.setenv("COPYCAT_KEEPER", "0")  # so that a kill also hits the process that serves the directory
    numbers = count()
    with ExitStack() as stack:
        yield start
