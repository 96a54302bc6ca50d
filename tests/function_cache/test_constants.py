"""Tests that wrappers are read alike on all Python versions, which load constants with different instructions."""

import inspect
from functools import wraps

import pytest

from copycat.function_cache.decorators import find_forwarding
from copycat.util.forwarding import Forwarding


def greet(*, user):
    return user


def add_user(default, keywords):
    keywords.setdefault("user", default)


@wraps(greet)
def passes_none(**kwargs):
    add_user(None, kwargs)
    return greet(**kwargs)


@wraps(greet)
def passes_number(**kwargs):
    add_user(1, kwargs)
    return greet(**kwargs)


@pytest.mark.parametrize("wrapper", [passes_none, passes_number], ids=["none", "number"])
def test_a_helper_that_changes_keywords_is_found_behind_a_constant_argument(wrapper):
    assert find_forwarding(wrapper, inspect.signature(greet)) is Forwarding.UNKNOWN
