"""Decides which long tests leave CI, and run with `make nightly`. See "When a test runs" in CONTRIBUTING.md."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

import pytest
from tools.release.commits import COMMITS

OLDER_COMMITS = [*COMMITS][:-1]


def nightly_items(items: Iterable[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the cases that the markers `nightly`, `nightly_after` and `mixed_cluster` take out of CI."""
    long_cases = defaultdict[tuple[str, int], list[pytest.Item]](list)
    for item in items:
        if item.get_closest_marker("nightly") or (item.get_closest_marker("mixed_cluster") and _is_older_release(item)):
            yield item
        elif (marker := item.get_closest_marker("nightly_after")) and item.get_closest_marker("long"):
            long_cases[item.nodeid.partition("[")[0], marker.args[0]].append(item)
    for (_, count), cases in long_cases.items():
        kept = {number * len(cases) // count for number in range(count)}  # spread out, so that each parameter varies
        yield from (each for position, each in enumerate(cases) if position not in kept)


def _is_older_release(item: pytest.Item) -> bool:
    return any(each in OLDER_COMMITS for each in item.callspec.params.values())
