"""Decides which long tests leave CI, and run with `make nightly`. See "When a test runs" in CONTRIBUTING.md."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

import pytest


def nightly_items(items: Iterable[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the cases that the markers `nightly` and `nightly_after` take out of CI."""
    long_cases = defaultdict[tuple[str, int], list[pytest.Item]](list)
    for item in items:
        if item.get_closest_marker("nightly"):
            yield item
        elif (marker := item.get_closest_marker("nightly_after")) and item.get_closest_marker("long"):
            long_cases[item.nodeid.partition("[")[0], marker.args[0]].append(item)
    for (_, count), cases in long_cases.items():
        kept = {number * len(cases) // count for number in range(count)}  # spread out, so that each parameter varies
        yield from (each for position, each in enumerate(cases) if position not in kept)
