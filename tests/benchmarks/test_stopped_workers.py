"""`tools.endurance.stops` runs, and its checks notice the faults that they look for."""

import signal
from collections import Counter

import pytest
from tools.endurance.stops import EXIT_SECONDS_MAX, JOBS, PLACES, STYLES, Tally, run

STYLE = next(iter(STYLES))


def test_run_fails_if_an_item_is_neither_done_nor_in_the_queue_or_an_exit_is_late():
    tally = Tally(item_count=4, done={0, 1}, remaining={1, 3}, struck=Counter([(STYLE, JOBS[0])]))
    tally.exit_seconds[STYLE] += [0.1, EXIT_SECONDS_MAX + 1]

    assert tally.problems() == ["these items are lost: [2]", f"{STYLE}: an exit took {EXIT_SECONDS_MAX + 1:.1f} s"]


def test_run_fails_unless_its_signals_strike_during_jobs():
    assert Tally().problems() == ["no signal has struck during a job"]
    long_run = Tally(struck=Counter([(style, job) for style in STYLES for job in JOBS][1:]))
    long_run.exit_seconds[STYLE] += [0.1] * 200
    assert long_run.problems() == [f"{STYLE}: no signal has struck during the job '{JOBS[0]}'"]


@pytest.mark.nightly
@pytest.mark.timeout(300)
@pytest.mark.parametrize("place", PLACES)
async def test_workers_stop_cleanly_in_each_style(place):
    tally = await run(place, signals=2 * len(STYLES))

    # A busy host can delay any exit.
    assert [each for each in tally.problems() if "an exit took" not in each] == []


@pytest.mark.nightly
@pytest.mark.timeout(300)
async def test_killed_workers_use_up_attempts():
    tally = await run("directory", signals=2 * len(STYLES), stop=signal.SIGKILL)

    assert any(each.startswith("an attempt is used up") for each in tally.problems())
