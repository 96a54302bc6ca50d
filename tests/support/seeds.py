"""Divides the seeds of a randomized test between `make test` and `make test-long`."""

import pytest
from _pytest.mark import ParameterSet


def seeds(count: int, *, quick: int) -> list[int | ParameterSet]:
    """Return `count` seeds as test parameters. All but the first `quick` are marked `long`."""
    return [*range(quick), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(quick, count))]
