"""Tests of the choice of the state that wins.

Source: protocol §8.10.
"""

from itertools import product

import pytest

from copycat.raft.server.checks.state_comparison import choose_winners, compare_state_hashes


def winners(states, edited="", may_outvote=False):
    """Member a leads. `states` has a digit for each member, or "-" without a report. Learners follow a space."""
    voters = "abcdefg"[: len(states.split()[0])]
    by_member = zip("abcdefg", states.replace(" ", ""), strict=False)
    comparison = compare_state_hashes({name: [(1, each.encode())] for name, each in by_member if each != "-"}, voters)
    unedited = {*voters} - {*edited}
    return "".join(choose_winners(comparison, leader="a", voters=voters, unedited=unedited, may_outvote=may_outvote))


CASES = {
    "a quorum with the leader": ("112", "", False, "a"),
    "a quorum without the leader": ("122", "", False, "bc"),
    "no quorum": ("123", "", False, "a"),
    "no quorum of five": ("12233", "", False, "a"),
    "two members": ("12", "", False, "a"),
    "a missing report can decide": ("12-", "", False, ""),
    "a missing report cannot decide": ("1234-", "", False, "a"),
    "learners do not vote": ("1 22", "", False, "a"),
    "learners do not lead": ("122 2", "", False, "bc"),
    "earlier code outvotes edited code": ("122", "bc", True, "a"),
    "earlier code needs no third report": ("12-", "b", True, "a"),
    "earlier code after a restart": ("122", "bc", False, "bc"),
    "a bad release leads": ("122", "a", False, "bc"),
    "a bad release leads, and a member is down": ("12-", "a", False, ""),
    "a bad release leads two members that differ": ("123", "a", False, "bc"),
    "a dropped field hides behind an equal hash": ("112", "a", False, "b"),
    "edited code does not lead next": ("122", "b", False, "c"),
    "edited code has a quorum": ("112", "ab", False, "a"),
    "the deployment is past its middle": ("123", "ab", False, "a"),
}


@pytest.mark.parametrize(("states", "edited", "may_outvote", "expected"), CASES.values(), ids=CASES)
def test_winner(states, edited, may_outvote, expected):
    assert winners(states, edited, may_outvote) == expected


@pytest.mark.parametrize(("size", "edited"), [(3, "a"), (3, "b"), (4, "a"), (5, "ab"), (5, "bc")])
def test_minority_with_edited_code_never_wins(size, edited):
    for *others, may_outvote in product(*["123-"] * (size - 1), (False, True)):
        assert not {*winners("1" + "".join(others), edited, may_outvote)} & {*edited}
