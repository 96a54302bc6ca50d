"""Tests of the choice of the state that wins.

Source: protocol §8.10.
"""

from itertools import product

import pytest

from copycat.raft.server.checks.state_comparison import choose_winners, compare_state_hashes


def winners(states, edited="", marked=""):
    """Member a leads. `states` has a digit for each member, or "-" without a report. Learners follow a space."""
    voters = "abcdefg"[: len(states.split()[0])]
    by_member = zip("abcdefg", states.replace(" ", ""), strict=False)
    comparison = compare_state_hashes({name: [(1, each.encode())] for name, each in by_member if each != "-"}, voters)
    unedited = {*voters} - {*edited}
    return "".join(choose_winners(comparison, leader="a", voters=voters, unedited=unedited, marked=marked))


CASES = {
    "a quorum with the leader": ("112", "", "", "a"),
    "a quorum without the leader": ("122", "", "", "bc"),
    "no quorum": ("123", "", "", "a"),
    "no quorum of five": ("12233", "", "", "a"),
    "two members": ("12", "", "", "a"),
    "a missing report can decide": ("12-", "", "", ""),
    "a missing report cannot decide": ("1234-", "", "", "a"),
    "learners do not vote": ("1 22", "", "", "a"),
    "learners do not lead": ("122 2", "", "", "bc"),
    "earlier code outvotes edited code": ("122", "bc", "bc", "a"),
    "earlier code needs no third report": ("12-", "b", "b", "a"),
    "edited code has answered the calls": ("122", "a", "bc", "a"),
    "a marked member completes a quorum, but does not lead": ("122", "", "b", "c"),
    "only marked members have a quorum": ("12223", "", "bcd", "a"),
    "earlier code after a restart": ("122", "bc", "", "bc"),
    "a bad release leads": ("122", "a", "", "bc"),
    "a bad release leads, and a member is down": ("12-", "a", "", ""),
    "a bad release leads two members that differ": ("123", "a", "", "bc"),
    "a dropped field hides behind an equal hash": ("112", "a", "", "b"),
    "edited code does not lead next": ("122", "b", "", "c"),
    "edited code has a quorum": ("112", "ab", "", "a"),
    "the deployment is past its middle": ("123", "ab", "", "a"),
}


@pytest.mark.parametrize(("states", "edited", "marked", "expected"), CASES.values(), ids=CASES)
def test_winner(states, edited, marked, expected):
    assert winners(states, edited, marked) == expected


@pytest.mark.parametrize(("size", "edited"), [(3, "a"), (3, "b"), (4, "a"), (5, "ab"), (5, "bc")])
def test_minority_with_edited_code_never_wins(size, edited):
    for *others, marked in product(*["123-"] * (size - 1), ("", "" if "a" in edited else edited)):
        assert not {*winners("1" + "".join(others), edited, marked)} & {*edited}
