"""Decides whether a member believes a caller that contradicts what it knows of its own cluster. Sans-IO.

A hello can say that this member must stop: that it belonged to a former cluster with another directory, that it was
removed, or that its directory is a copy from before the caller joined. That may be true. But the caller may also be a
stray: a forgotten machine, or one of a copy of the cluster that has gone on by itself. A stray says the same to every
member, so all of them would halt.

A member of a cluster of several therefore refuses such callers, until a quorum of their own voters has called. Only
then can their cluster still commit anything, so that two clusters would take writes under one name.

Source: protocol §2.3.
"""

import logging
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from copycat.errors import ForeignDirectoryError, HandshakeError
from copycat.raft.core.follower import Follower
from copycat.raft.core.leader import Leader, contact_ms
from copycat.raft.core.member_lists import majority
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.members import Hello
from copycat.raft.server.identity import Identity

_log = logging.getLogger(__name__)

CALLER_KEPT_MS: Final = 10_000
"""A caller counts for this long after its latest hello. A member that is refused dials again within a second."""

OUTAGE_MS: Final = 30_000
"""A known stray is refused during an outage of up to this length. After that it may be the leader that is needed."""

DISPROOF_TIMEOUTS: Final = 2
"""What a hello says is false if a quorum still goes by this member's log this many election timeouts later."""


class _Caller(Struct):
    """The times of the first and latest hello of one caller, and whether its refusal was logged."""

    first_ms: int
    last_ms: int
    is_logged: bool = False


class Strays:
    """The callers that contradict one member.

    Args:
        now_ms: The clock of the member's core.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._callers: dict[tuple[bytes, str], _Caller] = {}  # by cluster and member id
        self._confirmed_ms: int | None = None

    def screen(self, identity: Identity, hello: Hello) -> None:
        """Check a member's hello before anything that it says is believed.

        Raises:
            HandshakeError: The caller is taken for a stray.
            ForeignDirectoryError: This member has formed a new cluster in the place of one that still works.
        """
        if not identity.is_formed:
            return
        if hello.cluster_id == identity.cluster_id:
            self._screen_own_cluster(identity, hello)
        elif _is_from_former_cluster(identity, hello):
            self._screen_former_cluster(identity, hello)

    def _screen_former_cluster(self, identity: Identity, hello: Hello) -> None:
        name = identity.member.id
        former = hello.cluster_id.hex()[:8]
        caller = self._note(hello)
        if len(identity.ids) > 1 and not self._has_quorum(hello):
            raise _refusal(
                caller,
                f"{hello.member_id} belongs to cluster {former}, which had another {name}, and {name} belongs to "
                f"cluster {identity.cluster_name}: stop {hello.member_id} if it is left over from a former cluster",
            )
        raise ForeignDirectoryError(
            f"{name}'s directory is new, and began a cluster of its own, but cluster {former} of {hello.member_id} "
            f"knows another {name}. Decide which cluster is to stay. To keep the new one, stop the members of cluster "
            f"{former} for good, then start {name} again. To keep the former one, remove {name} there, then join under "
            "a new id with an empty directory"
        )

    def _screen_own_cluster(self, identity: Identity, hello: Hello) -> None:
        """Refuse a caller that knows of a change of members which a working quorum does not know."""
        raft = identity.raft
        name = identity.member.id
        if raft is None or len(raft.voters) == 1:
            return  # the only voter is its own quorum, also on an older copy
        if name in hello.removed:
            why = (
                f"{hello.member_id} says that {name} was removed, but a quorum still has {name} as a member: stop "
                f"{hello.member_id} if it comes from a copy of the cluster"
            )
        elif hello.member_id not in (*identity.ids, *identity.removed):
            why = (
                f"{hello.member_id} is not among the members as of index {raft.commit_index}: stop it if it was "
                "removed, or comes from a copy of the cluster; to come back, join under another id with an empty "
                "directory"
            )
        else:
            return
        caller = self._note(hello)
        confirmed_ms = self._latest_confirmation(raft)
        if confirmed_ms is None or self._has_quorum(hello):
            return
        timeout_ms = raft.config.election_timeout_ms
        age_ms = self._now_ms() - confirmed_ms
        if confirmed_ms - caller.first_ms > DISPROOF_TIMEOUTS * timeout_ms and age_ms <= OUTAGE_MS:
            raise _refusal(caller, why)
        if age_ms <= timeout_ms:
            # The change may have been committed a moment ago, so this is not worth a warning yet.
            raise HandshakeError(why)

    def _latest_confirmation(self, raft: Raft) -> int | None:
        """Return when this member last knew that a quorum worked, and that its log had all that was committed."""
        role = raft.role
        if type(role) is Leader and raft.is_ready:
            self._confirmed_ms = contact_ms(raft, role)
        elif type(role) is Follower and role.fresh_until and raft.log.last_index >= role.fresh_commit:
            self._confirmed_ms = role.fresh_until - raft.config.freshness_ms
        return self._confirmed_ms

    def _note(self, hello: Hello) -> _Caller:
        """Remember this caller, and forget those that call no more."""
        now = self._now_ms()
        self._callers = {key: each for key, each in self._callers.items() if now - each.last_ms <= CALLER_KEPT_MS}
        caller = self._callers.setdefault((hello.cluster_id, hello.member_id), _Caller(now, now))
        caller.last_ms = now
        return caller

    def _has_quorum(self, hello: Hello) -> bool:
        """Whether several of the sender's voters have called lately, and are a majority of them."""
        voters = set(hello.members) - set(hello.learners)
        calling = sum((hello.cluster_id, name) in self._callers for name in voters)
        return calling > 1 and calling >= majority(len(voters))


def _refusal(caller: _Caller, why: str) -> HandshakeError:
    """Make the error for a stray, and log it the first time."""
    if not caller.is_logged:
        caller.is_logged = True
        _log.warning("a stray member is refused: %s", why)
    return HandshakeError(why)


def _is_from_former_cluster(identity: Identity, hello: Hello) -> bool:
    """Whether every member of this cluster belonged to that of the caller, with an earlier directory.

    The first members of a cluster that has grown may be started with arguments that name no later one. If their disks
    are new, they form a cluster of their own. After a restore, an operator has decided that they do.
    """
    former = hello.incarnations
    return (
        bool(hello.cluster_id)
        and not identity.begins_with
        and hello.member_id not in identity.incarnations
        and all(former.get(name, mark) != mark for name, mark in identity.incarnations.items())
    )
