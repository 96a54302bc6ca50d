"""Tests of when, and to which member, a leader with a stalled disk transfers its leadership."""

from itertools import pairwise

import pytest

from copycat.raft.core import stalled_disks
from tests.raft.core.member import propose, ready


def attempts(member, seconds, lags):
    """Return the time and target of each transfer, while each follower stores entries `lags[name]` heartbeats late."""
    found, ends, began = [], [member.raft.log.last_index], member.now
    for _ in range(seconds * 10):
        before = member.leading.transferee
        if before is None:
            propose(member)
        ends.append(member.raft.log.last_index)
        for name, lag in lags.items():
            member.answer(name, match=ends[max(0, len(ends) - 1 - lag)])
        member.step(after=100)
        if before is None and member.leading.transferee is not None:
            found.append((member.now - began, member.leading.transferee))
    return found


def test_leader_transfers_to_the_most_advanced_voter_whose_disk_works():
    assert attempts(ready(5), 6, {"b": 1000, "c": 2, "d": 0, "e": 1}) == [(5100, "d")]


@pytest.mark.parametrize(
    ("size", "lags"),
    [(1, {}), (2, {"b": 0}), (3, {"b": 0}), (3, {"b": 0, "c": 1000}), (3, {"b": 20, "c": 20})],
    ids=["sole voter", "two voters", "one is down", "one has stalled", "all are slow"],
)
def test_leader_stays_unless_the_working_disks_form_a_quorum(size, lags):
    member = ready(size)
    assert attempts(member, 15, lags) == []
    assert member.raft.is_leader


@pytest.mark.slow
def test_each_attempt_doubles_the_wait_until_a_long_calm(monkeypatch):
    member = ready()
    times = [at for at, _ in attempts(member, 37, {"b": 0, "c": 0})]
    assert [later - earlier for earlier, later in pairwise([0, *times])] == [5100, 10_100, 20_100]
    member.flush()
    assert attempts(member, 8, {"b": 0, "c": 0}) == []
    member.flush()
    monkeypatch.setattr(stalled_disks, "BACKOFF_RESET_ELECTION_TIMEOUTS", 20)
    assert attempts(member, 6, {"b": 0, "c": 0}) == [(5100, "b")]


def test_leader_transfers_early_if_unflushed_entries_fill_its_memory(monkeypatch):
    monkeypatch.setattr(stalled_disks, "UNFLUSHED_BYTES_MAX", 20)
    assert attempts(ready(), 3, {"b": 0, "c": 0}) == [(2100, "b")]
