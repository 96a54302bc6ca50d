"""Cluster configurations and quorum arithmetic.

A configuration is a log entry that takes effect as soon as it is appended. If the entry is truncated, the member falls
back to the previous configuration. A member therefore retains the last committed configuration and all later ones, in
log order.

Source: Raft dissertation §3.6.2, §4.1; protocol §8.1.
"""

from collections.abc import Callable, Container, Iterable, Sequence

from msgspec import Struct

from copycat.errors import check


class Membership(Struct, frozen=True):
    """A cluster configuration: the ids of the voters and the learners.

    Attributes:
        index: The index of the log entry that holds the configuration, or 0 for the cluster's initial configuration.
        voters: The members that vote and count towards a quorum.
        body: The body of the log entry, which is opaque to the core.
    """

    index: int
    voters: tuple[str, ...]
    learners: tuple[str, ...]
    """The learners: members that replicate the log, but neither campaign nor count towards a quorum.

    The status and the manual call them passive members. Source: Raft dissertation §4.2.1.
    """
    body: bytes

    @property
    def members(self) -> tuple[str, ...]:
        return (*self.voters, *self.learners)


MembershipDecoder = Callable[[int, bytes], Membership]
"""A function that decodes a cluster configuration from the index and body of a log entry."""


class MembershipLog:
    """The cluster configurations in a member's log, oldest first. The last configuration is the active one."""

    def __init__(self, configurations: Sequence[Membership]) -> None:
        check(len(configurations) > 0, "a member needs at least one configuration")
        self._configurations = list(configurations)

    @property
    def latest(self) -> Membership:
        return self._configurations[-1]

    def at(self, index: int) -> Membership:
        """Return the configuration that was active at `index`, which must not be in the compacted part of the log."""
        return next((each for each in reversed(self._configurations) if each.index <= index), self._configurations[0])

    def since_committed(self, commit_index: int) -> list[Membership]:
        """Return the configurations that the cluster may be using: the last committed one and all later ones."""
        committed = self.at(commit_index)
        return [each for each in self._configurations if each.index >= committed.index]

    def members_since_committed(self, commit_index: int) -> set[str]:
        """Return the members of the last committed configuration and of all later configurations."""
        return {member for each in self.since_committed(commit_index) for member in each.members}

    def append(self, membership: Membership) -> None:
        check(membership.index > self.latest.index or membership.index == 0, "lists follow the log", membership.index)
        self._configurations.append(membership)

    def truncate_after(self, index: int) -> bool:
        """Drop the configurations after `index`, and return whether the active configuration has changed."""
        before = self.latest
        while self.latest.index > index and len(self._configurations) > 1:
            self._configurations.pop()
        return self.latest is not before

    def discard_to(self, index: int) -> None:
        """Drop the configurations that were superseded at or before `index`, which must be committed."""
        while len(self._configurations) > 1 and self._configurations[1].index <= index:
            del self._configurations[0]

    def reset(self, membership: Membership) -> None:
        self._configurations = [membership]


def invalid_change_reason(old: Membership, new: Membership) -> str | None:
    """Return the reason why changing the configuration from `old` to `new` is invalid, or None if it is valid.

    At most one voter may be added or removed at a time. Any two quorums of such configurations have a member in common,
    which prevents two leaders in one term.
    """
    if not new.voters:
        return "no member would be left to vote"
    if len(set(new.members)) != len(new.members):
        return "a member is listed twice"
    changed = set(old.voters) ^ set(new.voters)
    if len(changed) > 1:
        return f"the votes of {', '.join(sorted(changed))} would change at once; change one member at a time"
    return None


def missing_quorum_reason(old: Membership, new: Membership, responsive: Container[str]) -> str | None:
    """Return an error message if the `responsive` members are not a quorum of the `new` configuration.

    A new configuration takes effect as soon as it is appended, so a quorum of the new voters must commit it. Without
    that quorum, the cluster could commit nothing, not even a change back to the old configuration.

    Returns:
        The message, or None if a quorum is responsive or the set of voters does not change.
    """
    missing = [voter for voter in new.voters if voter not in responsive]
    needed = quorum_size(len(new.voters))
    if set(old.voters) == set(new.voters) or len(new.voters) - len(missing) >= needed:
        return None
    names = " and ".join(missing)
    return (
        f"a quorum would then be {needed} of {', '.join(new.voters)}, and the leader cannot reach {names}: restart "
        f"{names}, or first remove members that are permanently lost"
    )


def quorum_size(voter_count: int) -> int:
    """Return the size of a quorum, which is a majority of the voters."""
    return voter_count // 2 + 1


def quorum_value(values: Iterable[int]) -> int:
    """Return the highest value that a quorum has reached, given one value per voter.

    For match indexes, this is the highest index that a quorum has stored.

    Source: Raft dissertation §3.6.2.
    """
    ordered = sorted(values, reverse=True)
    return ordered[len(ordered) // 2]
