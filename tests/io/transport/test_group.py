"""Tests of `ConnectionGroup`: its connections are flushed together, and a failing connection does not affect others."""

import asyncio
import logging

import pytest

from copycat.io.transport.group import ConnectionGroup, Limits


class Pipe:
    """A connection that counts; `broken` ones cannot be written to."""

    def __init__(self, *, broken: bool = False) -> None:
        self.is_established = True
        self.is_flush_scheduled = False
        self.broken = broken
        self.flushed = 0
        self.error: Exception | None = None

    def send(self, group: ConnectionGroup) -> None:
        if not self.is_flush_scheduled:
            self.is_flush_scheduled = True
            group.flush_soon(self)

    def flush(self) -> None:
        self.is_flush_scheduled = False
        if self.broken:
            raise OSError("nobody reads this")
        self.flushed += 1

    def close(self) -> None: ...

    def abort(self, error: Exception | None = None) -> None:
        self.error = error


async def test_group_flushes_each_connection_once_per_loop_iteration() -> None:
    group, pipes = ConnectionGroup(Limits()), [Pipe(), Pipe()]
    for _ in range(2):
        for pipe in (*pipes, *pipes):
            pipe.send(group)
        assert [pipe.is_flush_scheduled for pipe in pipes] == [True, True]
        before = [pipe.flushed for pipe in pipes]
        await asyncio.sleep(0)
        assert [pipe.flushed for pipe in pipes] == [count + 1 for count in before]
        assert [pipe.is_flush_scheduled for pipe in pipes] == [False, False]


async def test_group_skips_a_connection_that_was_already_flushed() -> None:
    group, pipes = ConnectionGroup(Limits()), [Pipe(), Pipe()]
    for pipe in pipes:
        pipe.send(group)
    pipes[0].flush()
    await asyncio.sleep(0)
    assert [pipe.flushed for pipe in pipes] == [1, 1]


async def test_flush_error_drops_only_the_failing_connection(
    caplog: pytest.LogCaptureFixture,
) -> None:
    group, first, broken, last = ConnectionGroup(Limits()), Pipe(), Pipe(broken=True), Pipe()
    for pipe in (first, broken, last):
        pipe.send(group)
    with caplog.at_level(logging.ERROR):
        await asyncio.sleep(0)
    assert (first.flushed, last.flushed) == (1, 1)
    assert isinstance(broken.error, OSError)
    assert "could not be written to" in caplog.text
    broken.broken = False
    broken.send(group)
    await asyncio.sleep(0)
    assert broken.flushed == 1
