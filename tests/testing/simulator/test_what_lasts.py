"""Tests of faults that are never healed, and of faults that begin before the cluster has formed."""

import pytest

from copycat.testing.simulator.hindrance import Hindrance
from copycat_trials.seeds.script import run_script

pytestmark = pytest.mark.simulation

START = """\
copycat-simulation/1
clients 2
pace 1
work map
"""


@pytest.mark.long
@pytest.mark.parametrize("hindrance", Hindrance)
def test_what_lasts_counts_in_the_verdict(hindrance: Hindrance) -> None:
    report = run_script(f"{START}seconds 4\nsnapshot-log-size 4096\n\n2 {hindrance}-for-good members=b")

    assert not report.problems, report
    assert report.faults[f"{hindrance} for good"] == 1
    assert report.marks["the others got along without a minority"] == 1


@pytest.mark.long
def test_more_than_a_minority_is_never_hindered() -> None:
    report = run_script(f"{START}seconds 3\n\n1 dead-for-good members=a,b\n2 cut-for-good members=c")

    assert not report.problems, report
    assert (report.faults["dead for good"], report.faults["cut for good"]) == (0, 1)


def test_a_directory_that_is_lost_before_there_is_a_cluster_is_no_loss() -> None:
    report = run_script(f"{START}seconds 2\nforming 5\n\n1 renew member=b until 3\n2 kill members=a until 5.5")

    assert not report.problems, report
    assert report.marks["a directory was lost before there was a cluster"] == 1


def test_a_directory_of_a_cluster_is_not_renewed() -> None:
    report = run_script(f"{START}seconds 3\n\n2 renew member=b until 2.5")

    assert not report.problems, report
    assert report.faults["directory renewed"] == 0


@pytest.mark.long
def test_a_change_that_those_who_are_there_could_not_commit_is_refused_and_costs_nothing() -> None:
    report = run_script(
        f"{START}seconds 10\n\n2 dead-for-good members=c\n3 unwise-change members=c member=b kind=remove until 9"
    )

    assert not report.problems, report
    assert report.faults["members: remove, wise or not"] == 1
    assert report.marks["a change of members was refused"] == 1


@pytest.mark.long
@pytest.mark.parametrize("kind", ["paused", "dead"])
def test_an_heir_that_falls_silent_costs_no_client_its_answer(kind: str) -> None:
    report = run_script(f"{START}seconds 6\n\n2 silent-heir member=b kind={kind} until 4")

    assert not report.problems, report


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "mark"),
    [
        ("latency 0.07 0.08", "an answer took longer than a heartbeat"),
        ("former 3000", "hundreds of members had left"),
        ("mixed 1", "members had settings unlike one another's"),
    ],
)
def test_a_whole_life_under_harder_circumstances_is_survived(settings: str, mark: str) -> None:
    times = "election-timeout-ms 600\nlease-ms 300"

    report = run_script(f"{START}seconds 4\n{times}\n{settings}\n\n2 kill members=b until 3")

    assert not report.problems, report
    assert report.marks[mark]
