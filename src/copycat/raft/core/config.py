"""The settings of consensus."""

from dataclasses import dataclass, field

from copycat.errors import ConfigurationError

NEVER = 1 << 62
"""Later than any time, term or index."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    """The timing of Raft. Times are in ms, sizes in bytes. Raises ConfigurationError when the times contradict each
    other.

    Attributes:
        election_timeout_ms: time without a leader until an election begins; the same for all members, and at least five
            times the round trip between them. A follower campaigns after a random 1 to 2 times this; a leader that
            hears no majority for this long steps down. If it is too small for the network or the disk, there are
            needless elections.
        heartbeat_ms: time between messages of an idle leader. 0: a fifth of the election timeout, or less for a short
            lease.
        lease_ms: the promise asked of followers while clients read by lease: for so long they elect no other member,
            even if the leader is dead. More than two heartbeats and less than the election timeout; 0: half of it, or
            more.
        notice_ms: how long a leader that has just committed waits for blocks to send the commit index with, unless a
            client elsewhere waits for it. 0: it does not wait; then each commit costs one more frame, and one more turn
            of every follower.
        inflight_bytes_max: what may be on the way to one member before its answers come back; less where a link is too
            slow for it, because heartbeats use the same link.
        append_bytes_max: the most one append carries; a larger block still goes alone.
        install_bytes_max: the most one piece of a snapshot carries. Large enough for the disk, small enough to leave
            room for heartbeats on a slow link.
        transit_ms: how long blocks that were sent to a member may delay the next message, as far as blocks can be
            split.
        freshness_ms: the greatest age of a follower's knowledge of the commit index when it answers a SERIALIZABLE
            read.
    """

    election_timeout_ms: int = 500
    heartbeat_ms: int = 0
    lease_ms: int = 0
    notice_ms: int = 2
    inflight_bytes_max: int = 8 << 20
    append_bytes_max: int = 1 << 20
    install_bytes_max: int = 256 << 10
    transit_ms: int = field(init=False, repr=False)
    freshness_ms: int = field(init=False, repr=False)

    def __post_init__(self) -> None:
        timeout = self.election_timeout_ms
        heartbeat = self.heartbeat_ms
        lease = self.lease_ms or min(max(timeout // 2, heartbeat * 5 // 2), timeout - 1)
        object.__setattr__(self, "lease_ms", lease)
        object.__setattr__(self, "heartbeat_ms", heartbeat or min(timeout // 5, lease * 2 // 5))
        object.__setattr__(self, "transit_ms", max(1, timeout // 5))
        object.__setattr__(self, "freshness_ms", 2 * self.heartbeat_ms)
        if not 0 < self.heartbeat_ms < self.election_timeout_ms:
            raise ConfigurationError(
                f"the heartbeat ({self.heartbeat_ms} ms) must be positive and below the election timeout "
                f"({self.election_timeout_ms} ms)"
            )
        if not 2 * self.heartbeat_ms < self.lease_ms < self.election_timeout_ms:
            raise ConfigurationError(
                f"the lease ({self.lease_ms} ms) must be more than two heartbeats ({2 * self.heartbeat_ms} ms) and "
                f"less than the election timeout ({self.election_timeout_ms} ms)"
            )
        if self.notice_ms < 0:
            raise ConfigurationError(f"notice_ms must be 0 or more, not {self.notice_ms}")
        if min(self.inflight_bytes_max, self.append_bytes_max, self.install_bytes_max) <= 0:
            raise ConfigurationError("inflight_bytes_max, append_bytes_max and install_bytes_max must be positive")
