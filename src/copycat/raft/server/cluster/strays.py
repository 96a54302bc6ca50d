"""Protects a member from stray servers, which are left over from a former or copied cluster. Sans-IO.

A peer's handshake can make this member halt, by claiming one of the following:

- This member belongs to an older cluster, and has lost its data directory.
- This member was removed.
- This member's directory is a copy from before the peer joined.

The claim may be true. But a stray server makes the same claim to every member, and could thus halt a healthy cluster.

A member therefore rejects a lone peer that makes such a claim, unless the member is alone in its own cluster. The
member halts only once a quorum of the peer's cluster has connected. That cluster can then still commit entries, so
continuing would cause a split brain.

The members of any other cluster, such as the predecessor of a restored cluster, never halt this member. But programs
that list addresses of both clusters may write to either, so those callers are logged, and reported as a problem.

Source: protocol §2.3.
"""

import logging
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from copycat.errors import ForeignDirectoryError, HandshakeError
from copycat.raft.core.follower import Follower
from copycat.raft.core.leader import Leader, last_quorum_contact_ms
from copycat.raft.core.membership_log import quorum_size
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.members import Hello
from copycat.raft.protocol.rights import escape_unprintable
from copycat.raft.server.identity import Identity

_log = logging.getLogger(__name__)

SUSPECT_PEER_RETENTION_MS: Final = 10_000
"""How long a suspected stray peer (a leftover of another cluster) is remembered after its last handshake.

This is long enough, because a rejected peer that is still running redials within a second.
"""

TRUST_CONFIGURATION_WITHOUT_QUORUM_MS: Final = 30_000
"""How long this member trusts its own configuration after it has lost contact with a quorum.

During this time, it rejects peers that contradict the configuration. After a longer outage, the configuration may be
outdated, and such a peer may be the new leader.
"""

ELECTION_TIMEOUTS_BEFORE_REJECTING_PEER: Final = 2
"""How many election timeouts to wait before rejecting a peer that claims an unknown membership change.

The wait starts at the peer's first handshake, and gives a real change time to reach the local log. If this member is up
to date after the wait and still lacks the change, this cluster never committed the change.
"""

FOREIGN_CALLERS_MAX: Final = 16
"""How many members of other clusters are remembered and named at a time."""


class _SuspectPeer(Struct):
    """The handshake times of a peer that may be left over from a former or copied cluster.

    `is_logged` records whether the rejection of the peer has been logged.
    """

    first_hello_ms: int
    last_hello_ms: int
    is_logged: bool = False


class StrayMemberFilter:
    """Rejects handshakes from stray servers, such as leftovers of a former cluster or of a copied one.

    Args:
        now_ms: The clock of the member's Raft core.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._suspect_peers: dict[tuple[bytes, str], _SuspectPeer] = {}  # by cluster and member id
        self._last_hello_ms_by_foreign_caller: dict[str, int] = {}  # by description
        self._last_quorum_contact_ms: int | None = None

    def reject_leftover_peer(self, identity: Identity, hello: Hello) -> None:
        """Reject a peer that is left over from a former cluster, or from a copy of this cluster.

        Call this before acting on the peer's handshake message `hello`. The claims in a leftover peer's message could
        otherwise halt this member.

        Raises:
            HandshakeError: When the peer is a leftover.
            ForeignDirectoryError: When this member must halt instead. That happens if it has formed a new cluster by
                accident, while its previous cluster is still running.
        """
        if not identity.is_formed:
            return
        if hello.cluster_id == identity.cluster_id:
            self._check_own_cluster_peer(identity, hello)
        elif _is_from_former_cluster(identity, hello):
            self._record_foreign_caller(hello)
            self._check_former_cluster_peer(identity, hello)
        elif hello.cluster_id and self._record_foreign_caller(hello):  # `Identity.process_hello` refuses it
            _log.warning(
                "a stray member is refused: %s calls, and %s belongs to cluster %s",
                _describe_foreign_caller(hello),
                identity.member.id,
                identity.short_cluster_id,
            )

    def describe_other_clusters(self) -> str | None:
        """Return the text of the problem `other_cluster`, or None if no member of another cluster keeps calling."""
        callers = sorted(self._recent_foreign_callers())
        return f"another cluster calls: {'; '.join(callers)}" if callers else None

    def _recent_foreign_callers(self) -> dict[str, int]:
        since_ms = self._now_ms() - SUSPECT_PEER_RETENTION_MS
        return {caller: ms for caller, ms in self._last_hello_ms_by_foreign_caller.items() if ms >= since_ms}

    def _record_foreign_caller(self, hello: Hello) -> bool:
        """Record a handshake from a member of another cluster, and return whether that caller is newly recorded."""
        callers = self._recent_foreign_callers()
        caller = _describe_foreign_caller(hello)
        is_new = caller not in callers
        if is_new and len(callers) >= FOREIGN_CALLERS_MAX:
            return False
        self._last_hello_ms_by_foreign_caller = callers | {caller: self._now_ms()}
        return is_new

    def _check_former_cluster_peer(self, identity: Identity, hello: Hello) -> None:
        name = identity.member.id
        former = hello.cluster_id.hex()[:8]
        caller = self._record_suspect_peer(hello)
        if len(identity.ids) > 1 and not self._has_quorum_of_senders_cluster_connected(hello):
            raise _peer_rejection_error(
                caller,
                f"{hello.member_id} belongs to cluster {former}, which had another {name}, and {name} belongs to "
                f"cluster {identity.short_cluster_id}: stop {hello.member_id} if it is left over from a former cluster",
            )
        raise ForeignDirectoryError(
            f"{name}'s directory is new, and began a cluster of its own, but cluster {former} of {hello.member_id} "
            f"knows another {name}. Decide which cluster is to stay. To keep the new one, stop the members of cluster "
            f"{former} for good, then start {name} again. To keep the former one, remove {name} there, then join under "
            "a new id with an empty directory"
        )

    def _check_own_cluster_peer(self, identity: Identity, hello: Hello) -> None:
        """Reject a peer whose handshake implies a membership change that never happened in this cluster.

        The peer is rejected only if this member is up to date with a quorum, and so would know of a real change.
        """
        raft = identity.raft
        name = identity.member.id
        if raft is None or len(raft.voters) == 1:
            return  # a sole voter is its own quorum, even on a rolled-back directory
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
        caller = self._record_suspect_peer(hello)
        confirmed_ms = self._update_quorum_contact(raft)
        if confirmed_ms is None or self._has_quorum_of_senders_cluster_connected(hello):
            return
        timeout_ms = raft.config.election_timeout_ms
        age_ms = self._now_ms() - confirmed_ms
        if (
            confirmed_ms - caller.first_hello_ms > ELECTION_TIMEOUTS_BEFORE_REJECTING_PEER * timeout_ms
            and age_ms <= TRUST_CONFIGURATION_WITHOUT_QUORUM_MS
        ):
            raise _peer_rejection_error(caller, why)
        if age_ms <= timeout_ms:
            # The change may have been committed a moment ago, so no warning is logged yet.
            raise HandshakeError(why)

    def _update_quorum_contact(self, raft: Raft) -> int | None:
        """Update and return the last time at which this member was known to be up to date with a live quorum.

        The result is None if that was never observed.
        """
        role = raft.role
        if type(role) is Leader and raft.is_ready_leader:
            self._last_quorum_contact_ms = last_quorum_contact_ms(raft, role)
        elif (
            type(role) is Follower
            and role.serializable_reads_until_ms
            and raft.log.last_index >= role.serializable_read_index
        ):
            self._last_quorum_contact_ms = role.serializable_reads_until_ms - raft.config.freshness_ms
        return self._last_quorum_contact_ms

    def _record_suspect_peer(self, hello: Hello) -> _SuspectPeer:
        """Record a handshake from a peer that may be left over from another cluster, and return the peer's record.

        This also drops the records of peers that have not connected recently.
        """
        now = self._now_ms()
        self._suspect_peers = {
            key: each
            for key, each in self._suspect_peers.items()
            if now - each.last_hello_ms <= SUSPECT_PEER_RETENTION_MS
        }
        caller = self._suspect_peers.setdefault((hello.cluster_id, hello.member_id), _SuspectPeer(now, now))
        caller.last_hello_ms = now
        return caller

    def _has_quorum_of_senders_cluster_connected(self, hello: Hello) -> bool:
        """Return whether a quorum of a peer's cluster has recently connected to this member.

        The peer's handshake message `hello` lists the voters of that cluster. A single voter never counts as a quorum
        here.
        """
        voters = set(hello.members) - set(hello.learners)
        calling = sum((hello.cluster_id, name) in self._suspect_peers for name in voters)
        return calling > 1 and calling >= quorum_size(len(voters))


def _describe_foreign_caller(hello: Hello) -> str:
    """Name the sender of `hello` with its address, because this cluster may have a healthy member with the same id."""
    address = hello.places.get(hello.member_id, "an unknown address")
    return escape_unprintable(f"{hello.member_id:.100} of cluster {hello.cluster_id.hex()[:8]} at {address:.300}")


def _peer_rejection_error(caller: _SuspectPeer, why: str) -> HandshakeError:
    """Create the error that rejects a peer left over from another cluster, and log its first rejection."""
    if not caller.is_logged:
        caller.is_logged = True
        _log.warning("a stray member is refused: %s", why)
    return HandshakeError(why)


def _is_from_former_cluster(identity: Identity, hello: Hello) -> bool:
    """Return whether the sender of `hello` belongs to an older cluster that this cluster has replaced by accident.

    The evidence is that the sender knows every member of this cluster, but each with a different data directory. A
    cluster that was restored from a backup does not count, because the operator created it on purpose.
    """
    # The accident happens when the founding members of a cluster lose their disks. If their startup arguments list none
    # of the members that joined later, the founders form a separate cluster when they restart.
    former = hello.incarnations
    return (
        bool(hello.cluster_id)
        and not identity.restored_digest
        and hello.member_id not in identity.incarnations
        and all(former.get(name, mark) != mark for name, mark in identity.incarnations.items())
    )
