"""Tests that errors can be pickled and sent to another process, as worker pools do."""

import asyncio
from multiprocessing.reduction import ForkingPickler

import pytest

from copycat import errors
from copycat.errors import CommandTimeoutError, CopycatError

ERRORS = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, CopycatError)]


@pytest.mark.parametrize("kind", ERRORS)
async def test_errors_keep_type_message_and_outcome_when_pickled(kind: type[CopycatError]) -> None:
    error = kind("what happened")
    if isinstance(error, CommandTimeoutError):
        error.operation = asyncio.get_running_loop().create_future()

    arrived = ForkingPickler.loads(ForkingPickler.dumps(error))

    assert (type(arrived), str(arrived), arrived.outcome) == (kind, "what happened", error.outcome)
    assert getattr(arrived, "operation", None) is None
