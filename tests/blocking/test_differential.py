"""Tests that a call does the same through asyncio, the blocking API and `start`. See `differential.py`."""

import re

import pytest

from tests.blocking.differential import ARGUMENTS, CLASSES, METHODS, UNCOVERED, check_seed


def test_every_parameter_of_a_covered_method_has_generated_arguments() -> None:
    lacking = [
        f"{resource}.{method}({each.name})"
        for resource, methods in METHODS.items()
        for method, parameters in methods.items()
        for each in parameters
        if each.name not in ARGUMENTS
    ]

    assert not lacking, "add a row to ARGUMENTS, or a reason to UNCOVERED"


def test_every_reason_to_omit_a_method_names_an_existing_method() -> None:
    public = [f"{resource}.{name}" for resource, cls in CLASSES.items() for name in dir(cls)]

    assert [pattern for pattern in UNCOVERED if not any(re.fullmatch(pattern, each) for each in public)] == []


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(60))
def test_generated_calls_have_same_results_data_and_lifetimes_in_every_form(seed: int) -> None:
    check_seed(seed)
