"""Timeouts and size limits of the Raft core."""

from dataclasses import dataclass, field

from copycat.errors import ConfigurationError

NEVER = 1 << 62
"""A sentinel that is greater than any real time, term or index."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    """Timeouts and size limits for elections and log replication.

    Times are in milliseconds, and sizes are in bytes.

    Attributes:
        election_timeout_ms: Time without a leader before an election starts. Use the same value on all members, and at
            least five times the round-trip time between them. A follower campaigns after a random 1 to 2 times this
            value. A leader steps down if no majority responds for this long. A value that is too small for the network
            or the disk causes needless elections.
        heartbeat_ms: Time between the heartbeats of an idle leader. 0 means a fifth of the election timeout, or less if
            the lease is short.
        lease_ms: Duration of the leader lease, during which followers elect no other member, even if the leader is
            dead. The leader requests it only while clients use lease reads. It must be more than two heartbeats and
            less than the election timeout. 0 means half of the election timeout, or more if the heartbeat is long.
        notice_ms: How long a leader waits for new entries to send along with a new commit index, unless a client of
            another member is waiting for that commit. With 0, the leader does not wait, and each commit costs one more
            frame and one more event-loop iteration on every follower.
        inflight_bytes_max: Maximum number of unacknowledged bytes in flight to one member. The leader uses a lower
            limit on a slow link, because heartbeats share the link.
        append_bytes_max: Maximum size of the entries in one append message. A larger block is still sent, in a message
            of its own.
        install_bytes_max: Maximum size of one chunk of a snapshot transfer. It should be large enough for efficient
            disk writes, and small enough not to delay heartbeats on a slow link.
        transit_ms: How long the blocks in flight to a member may delay the next message. A single large block can
            exceed this, because blocks are not split.
        freshness_ms: Maximum age of the commit index with which a follower may serve a SERIALIZABLE read.

    Raises:
        ConfigurationError: If a value is out of range, or the times contradict each other.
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
