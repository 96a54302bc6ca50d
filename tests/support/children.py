"""Keeps an idle forked child alive during a part of a test."""

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def idle_child() -> Iterator[None]:
    """A child that does nothing, and lives as long as the block."""
    reader, writer = os.pipe()
    begun, begins = os.pipe()
    process = os.fork()
    if not process:
        os.close(writer)
        os.write(begins, b"!")
        os.read(reader, 1)  # until the parent closes its end
        os._exit(0)
    os.close(reader)
    os.read(begun, 1)
    os.close(begun)
    os.close(begins)
    try:
        yield
    finally:
        os.close(writer)
        os.waitpid(process, 0)
