"""Fixtures for the tests of cached functions."""

from tests.frameworks.test_function_cache import cc, memoize

__all__ = ["cc", "memoize"]
