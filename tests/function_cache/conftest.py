"""Fixtures for the tests of cached functions."""

from tests.function_cache.support import cc, memoize

__all__ = ["cc", "memoize"]
