"""Tests of the version matrix of `make versions`, and of which warnings fail a test."""

import warnings
from pathlib import Path

import pytest
from tools import versions


@pytest.mark.parametrize(
    ("there", "tried"),
    [
        ("3.11 3.12 3.14", "3.11-oldest+ 3.14-newest+ 3.12-newest"),
        ("3.11", "3.11-oldest+ 3.11-newest+"),
        ("3.13", "3.13-newest+"),
    ],
)
def test_the_extras_are_tried_at_both_ends_of_what_a_machine_has(there: str, tried: str) -> None:
    found = versions.trials(dict.fromkeys(there.split(), Path()), versions.supported(), is_quick=True)

    assert [f"{each}{'+' * each.has_extras}" for each in found] == tried.split()


def test_every_dependency_is_pinned_to_its_lower_bound() -> None:
    wanted = versions.requirements(versions.Trial(version="3.11", python=Path(), is_oldest=True, has_extras=True))

    assert [each for each in wanted if "==" not in each] == []
    assert versions.oldest("h2>=4.1,<5; sys_platform != 'win32'") == "h2==4.1; sys_platform != 'win32'"


def test_the_tests_that_are_named_are_there() -> None:
    named = (*versions.OF_PYTHON, *versions.OF_DEPENDENCIES, *versions.NOT_QUICK, *versions.OF_TOOLS)

    assert [each for each in versions.paths(named) if not (versions.ROOT / each).exists()] == []


@pytest.mark.parametrize(
    ("module", "warning", "fails"),
    [
        ("celery.app", UserWarning("is slow"), False),
        ("copycat.django.cache", DeprecationWarning("will be removed in Django 9"), False),
        ("copycat.handle", DeprecationWarning("slated for removal in Python 3.16"), True),
        ("copycat.handle", RuntimeWarning("was compared without await"), True),
        ("asyncio.base_events", ResourceWarning("unclosed transport"), True),
        ("contextlib", RuntimeWarning("coroutine 'put' was never awaited"), True),
    ],
)
def test_warnings_of_other_libraries_fail_no_test(module: str, warning: Warning, fails: bool) -> None:
    with warnings.catch_warnings(record=True) as shown:
        try:
            warnings.warn_explicit(warning, type(warning), "a.py", 1, module)
        except Warning:
            assert fails
        else:
            assert (fails, len(shown)) == (False, 1)
