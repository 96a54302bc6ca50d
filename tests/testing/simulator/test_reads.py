"""What a read must show, as one can tell who sees all members."""

from dataclasses import dataclass
from typing import cast

import pytest

from copycat.errors import InvariantError
from copycat.raft.core.effects import ReadReady, ReadRefused
from copycat.raft.core.events import ReadRequested
from copycat.raft.core.raft import Raft
from copycat.testing.simulator.invariants import ReadChecker


@dataclass
class Member:
    """As much of a Raft as is looked at."""

    member_id: str
    commit_index: int = 0
    is_leader: bool = False


def member(name: str, commit_index: int = 0, *, is_leader: bool = False) -> Raft:
    return cast(Raft, Member(name, commit_index, is_leader))


def test_checker_accepts_a_read_index_covering_all_commits_before_the_read() -> None:
    watch, token = ReadChecker(), ["read"]
    watch.after_step(member("b", 7), [])
    watch.before_step([ReadRequested(token)])
    watch.after_step(member("b", 9), [])  # too late to be seen by it

    watch.after_step(member("a", 7), [ReadReady([token], 7)])

    assert not watch._pending_reads


def test_checker_detects_a_read_index_below_an_earlier_commit() -> None:
    watch, token = ReadChecker(), ["read"]
    watch.after_step(member("b", 8), [])
    watch.before_step([ReadRequested(token)])

    with pytest.raises(InvariantError, match="11: a read index is below"):
        watch.after_step(member("a", 7), [ReadReady([token], 7)])


def test_checker_ignores_a_refused_read() -> None:
    watch, token = ReadChecker(), ["read"]
    watch.before_step([ReadRequested(token)])

    watch.after_step(member("a"), [ReadRefused([token])])

    assert not watch._pending_reads


def test_checker_detects_a_lease_read_that_lags_behind_another_leader() -> None:
    watch = ReadChecker()
    watch.record_applied(member("b", is_leader=True), 7)
    watch.record_applied(member("c"), 9)  # who answers nobody

    watch.check_lease_read(member("a", is_leader=True), 7)

    with pytest.raises(InvariantError, match="12: a lease read misses"):
        watch.check_lease_read(member("a", is_leader=True), 6)
