"""Tests of faults that are never healed, and of faults that begin before the cluster has formed."""

import pytest

from copycat.raft.core import snapshot_transfer
from copycat.testing.simulator.hindrance import Hindrance
from copycat_trials.seeds.script import run_script

pytestmark = pytest.mark.simulation

START = """\
copycat-simulation/1
clients 2
pace 1
work map
"""


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("hindrance", Hindrance)
def test_cluster_passes_its_checks_with_a_permanently_failed_minority(hindrance: Hindrance) -> None:
    report = run_script(f"{START}seconds 4\nsnapshot-log-size 4096\n\n2 {hindrance}-for-good members=b")

    assert not report.problems, report
    assert report.faults[f"{hindrance} for good"] == 1
    assert report.marks["the others got along without a minority"] == 1


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    [START + "seconds 4\nsnapshot-log-size 4096", START.replace("map", "map bulk") + "seconds 12\nsnapshot-interval 1"],
    ids=["snapshots by size", "snapshots by time"],
)
def test_leader_that_keeps_its_log_for_a_dead_member_is_reported(
    monkeypatch: pytest.MonkeyPatch, settings: str
) -> None:
    compact = snapshot_transfer.on_snapshot_taken
    monkeypatch.setattr(
        snapshot_transfer, "on_snapshot_taken", lambda raft, role, event: role or compact(raft, role, event)
    )

    report = run_script(f"{settings}\n\n2 dead-for-good members=b")

    assert "bytes of its log" in "".join(report.problems)


@pytest.mark.long
def test_permanent_faults_never_affect_more_than_a_minority() -> None:
    report = run_script(f"{START}seconds 3\n\n1 dead-for-good members=a,b\n2 cut-for-good members=c")

    assert not report.problems, report
    assert (report.faults["dead for good"], report.faults["cut for good"]) == (0, 1)


@pytest.mark.slow
def test_losing_a_directory_before_the_cluster_forms_is_harmless() -> None:
    report = run_script(f"{START}seconds 2\nforming 5\n\n1 renew member=b until 3\n2 kill members=a until 5.5")

    assert not report.problems, report
    assert report.marks["a directory was lost before there was a cluster"] == 1


@pytest.mark.long
def test_renew_fault_is_skipped_once_the_cluster_has_formed() -> None:
    report = run_script(f"{START}seconds 3\n\n2 renew member=b until 2.5")

    assert not report.problems, report
    assert report.faults["directory renewed"] == 0


@pytest.mark.long
def test_membership_change_without_a_live_quorum_is_refused_harmlessly() -> None:
    report = run_script(
        f"{START}seconds 10\n\n2 dead-for-good members=c\n3 unwise-change members=c member=b kind=remove until 9"
    )

    assert not report.problems, report
    assert report.faults["members: remove, wise or not"] == 1
    assert report.marks["a change of members was refused"] == 1


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("kind", ["paused", "dead"])
def test_unresponsive_leadership_transferee_causes_no_lost_client_responses(kind: str) -> None:
    report = run_script(f"{START}seconds 6\n\n2 silent-heir member=b kind={kind} until 4")

    assert not report.problems, report


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(
    ("settings", "mark"),
    [
        ("latency 0.07 0.08", "an answer took longer than a heartbeat"),
        ("former 3000", "hundreds of members had left"),
        ("mixed 1", "members had settings unlike one another's"),
    ],
)
def test_cluster_survives_high_latency_many_former_members_or_mixed_settings(settings: str, mark: str) -> None:
    times = "election-timeout-ms 600\nlease-ms 300"

    report = run_script(f"{START}seconds 4\n{times}\n{settings}\n\n2 kill members=b until 3")

    assert not report.problems, report
    assert report.marks[mark]
