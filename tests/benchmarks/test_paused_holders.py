"""`tools.endurance.holders` runs, and its checks notice the faults that they look for."""

from collections import Counter

import pytest
from tools.endurance.holders import STYLES, Tally, run

STYLE = STYLES[0]


@pytest.mark.parametrize(
    ("numbers", "final", "lost"),
    [([1, 2, 3], 3, 0), ([1, 3], 4, 0), ([1, 2, 2], 2, 1), ([1, 2, 3], 1, 2), ([1, 2, 3, 1, 2], 2, 3)],
)
def test_increment_is_lost_if_its_number_repeats_or_exceeds_the_final_value(numbers, final, lost):
    tally = Tally(final={STYLE: final}, refused=Counter([STYLE]))
    tally.acknowledged[STYLE] += numbers

    assert tally.problems() == [f"{STYLE}: {lost} increments were lost"] * bool(lost)


def test_run_fails_without_refused_writes_or_with_a_failed_worker():
    assert Tally(crashes=2).problems() == ["no late write was refused", "2 workers have failed"]
    long_run = Tally(faults=Counter(pauses=200), refused=Counter(STYLES[1:]))
    assert long_run.problems() == [f"{STYLE}: no late write was refused"]


@pytest.mark.nightly
@pytest.mark.timeout(300)
@pytest.mark.parametrize("place", ["servers", "directory"])
async def test_no_increment_is_lost(place):
    assert (await run(place, faults=20)).problems() == []


@pytest.mark.nightly
@pytest.mark.timeout(300)
async def test_increments_are_lost_without_fences_unless_they_have_a_guard():
    tally = await run("servers", faults=20, has_fences=False)

    losing = [style for style in STYLES if tally.count_lost(style)]
    assert losing
    assert [style for style in losing if "guard" in style] == []
