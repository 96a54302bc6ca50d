"""Tests of group membership through the blocking API."""

from typing import Any

import pytest

from copycat import blocking
from copycat.blocking import DistributedGroup
from copycat.errors import ClosedError, MembershipLostError


def test_group_membership_lasts_for_duration_of_with_block(cc: blocking.Copycat) -> None:
    workers: DistributedGroup[int] = cc.create("workers", DistributedGroup[int])
    with workers.join("a", 1) as team:
        with cc.create("workers", DistributedGroup[int]).join("b", 2):
            team.wait_for(lambda team: team.owner("x") == "b", timeout=150)
            assert dict(team) == workers.members() == {"a": 1, "b": 2}
        team.reached()
        assert (team.name, list(team), team.owner("x")) == ("a", ["a"], "a")
    assert workers.members() == {}
    with pytest.raises(ClosedError):
        team.owner("x")


def test_member_gets_membership_lost_error_when_its_name_is_taken_over(cc: blocking.Copycat) -> None:
    workers: DistributedGroup[Any] = cc.create("workers", DistributedGroup)
    older = workers.join("a", "older")
    older.__enter__()
    with workers.join("a", "newer"):
        with pytest.raises(MembershipLostError):
            older.wait_for(lambda team: False, timeout=150)
        with pytest.raises(MembershipLostError):
            older.owner("x")
        with pytest.raises(MembershipLostError):
            older.__exit__(None, None, None)
        assert workers.members() == {"a": "newer"}
