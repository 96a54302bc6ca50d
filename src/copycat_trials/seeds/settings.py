"""The random settings of a seeded simulation: the cluster, the client workloads, and the types of faults."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from copycat.raft.core.config import RaftConfig
from copycat.testing.simulator.cluster import MEMBER_NAMES
from copycat_trials.faults import FAULTS
from copycat_trials.seeds.knobs import draw_knobs
from copycat_trials.seeds.overload import BURSTS
from copycat_trials.workload.workload import STANDARD_WORKLOADS, WORKLOADS

DUAL_LEADER_FAULTS = ("refusing-partition", "old-leader")
DUAL_LEADER_SEED_FRACTION = 0.2
"""The fraction of seeds that are dedicated to split brain, in which two members both believe that they lead.

These seeds use only DUAL_LEADER_FAULTS, because a mix with other faults rarely produces that situation.
"""

LEADER_STALL_FAULTS = ("standstill",)
DATA_LOSS_FAULTS = ("forget", "forget", "forget", "join", "remove", "reinforce")
LEADER_STALL_SEED_FRACTION, DATA_LOSS_SEED_FRACTION = 0.08, 0.12
"""The fractions of seeds that are dedicated to paused leaders and to data loss, respectively.

A paused leader is a useful test only if clients hold locks, so those seeds run lock workloads. Data loss can be
detected only by members that are reachable and have not restarted, so those seeds omit other crashes and partitions.
"""

MEMBERSHIP_CHANGE_FAULTS = (
    "join",
    "remove",
    "change-vote",
    "hand-over",
    "hand-over",
    "silent-heir",
    "old-leader",
    "slow-disk",
    "kill",
)
MEMBERSHIP_CHANGE_SEED_FRACTION = 0.3
"""The fraction of seeds that concentrate on membership changes while leadership is unstable."""

BOOTSTRAP_DELAY_SECONDS = (3.0, 12.0)
DELAYED_BOOTSTRAP_PROBABILITY, SLOW_COMMANDS_PROBABILITY, FORMER_MEMBERS_PROBABILITY, PER_MEMBER_CONFIG_PROBABILITY = (
    0.2,
    0.3,
    0.2,
    0.2,
)
"""The probabilities of a late bootstrap, slow commands, many removed members, and per-member settings.

They apply only to seeds with a fast network.
"""

LONG_SCAN_FAULTS = ("long-scan", "long-scan", "refusing-partition", "isolate-client", "pause-client")
LONG_SCAN_SEED_FRACTION = 0.12
"""The fraction of seeds with long scans. Half of them are dedicated to the sessions of a scanning leader."""
FINAL_SCAN_SECONDS = 6.0  # longer than the default session timeout

SLOW_APPLY_FAULTS = ("slow-commands", "slow-replay")
SLOW_APPLY_SEED_FRACTION = 0.2
"""The fraction of seeds that add SLOW_APPLY_FAULTS to their other faults."""

REPAIR_SEED_FRACTION = 0.12
"""The fraction of seeds in which members keep differing in a user's class, and repair each other."""
WORKLOADS_BESIDE_REPAIRS = (
    "queue",
    "expiry",
    "transactions",
    "watch",
    "topic",
    "map",
    "election",
    "workers",
    "guards",
    "reads",
)

TRAFFIC_SEED_INTERVAL = 16
"""Every Nth seed is dedicated to open-loop traffic, where N is this number. None of them enables all faults."""

SPECIAL_PURPOSE_FAULTS = ("renew", "deploy", "upgrade", "forget", "long-scan", *SLOW_APPLY_FAULTS)
GENERAL_FAULTS = tuple(name for name in FAULTS if name not in SPECIAL_PURPOSE_FAULTS and not name.endswith("-for-good"))
"""The faults that may start at any time, and any number of times."""

FINAL_FAULT_SEQUENCES = (
    ("dead-for-good",),
    ("dead-for-good", "unwise-change"),
    ("dead-for-good", "join"),
    ("full-for-good",),
    ("full-for-good",),
    ("slow-for-good",),
    ("slow-for-good",),
    ("cut-for-good",),
    ("cut-for-good", "unwise-change"),
)
"""The sequences of faults from which a run may pick its last faults.

Each sequence starts with a permanent fault, which stays active while the cluster's liveness is checked.
"""
FINAL_FAULT_PROBABILITY = 0.8

SLOW_NETWORK_PROBABILITY = 0.16
"""The probability of each of the two kinds of slow network: high latency, and low bandwidth with bulk writes.

Seeds that use DUAL_LEADER_FAULTS never get a slow network.
"""
SLOW_LINK_BYTES_PER_ELECTION_TIMEOUT = 800_000  # bytes per election timeout

OPTIONAL_WORKLOADS = tuple(
    kind
    for kind in WORKLOADS
    if kind not in (*STANDARD_WORKLOADS, "bulk", "drift", "slow-commands", "session-ends", "traffic")
)
"""The workloads that only some seeds run.

They cover changing user rights, a watched map, writes guarded by a lock, transactions, and the resource types that the
standard workloads omit.
"""
OPTIONAL_WORKLOAD_PROBABILITY = 0.15  # the probability of each optional workload

UPGRADE_PROBABILITY = 0.29
"""The probability that a seed includes a rolling upgrade from an earlier release.

Seeds with data loss are never upgraded, so about a quarter of all seeds include an upgrade.
"""
FEATURE_LEVEL_DELAY_CHOICES = (0.1, 0.5, 2.0)

DISK_STALL_SECONDS = 7.0  # longer than the default session timeout

PAGE_SIZE_KNOB_PREFIXES = ("page-keys=", "page-bytes=", "page-scanned-keys=")

FORMER_MEMBER_COUNT = 3000
"""The number of removed members in a long-lived cluster that replaces its machines every few hours."""

SPECIAL_CONDITION_PREDICATES: dict[str, Callable[["Settings"], bool]] = {
    "a last member that comes late": lambda settings: settings.forming > 0,
    "members that have come and gone": lambda settings: settings.former > 0,
    "members with settings of their own": lambda settings: settings.mixed > 0,
    "users without all rights": lambda settings: "rights" in settings.work,
    "writes that rest on a lock": lambda settings: "guards" in settings.work,
    "transactions": lambda settings: "transactions" in settings.work,
    "members that differ": lambda settings: "drift" in settings.work,
    "open-loop traffic": lambda settings: "traffic" in settings.work,
    "tiny bounds": lambda settings: bool(settings.knobs),
    "commands that take time": lambda settings: "slow-commands" in settings.work,
    "answers that take longer than a heartbeat": lambda settings: 2000 * settings.latency[0] > settings.heartbeat_ms,
    "narrow links that carry much": lambda settings: settings.bandwidth > 0 and "bulk" in settings.work,
}
"""Maps the description of a special test condition to a function that returns whether given Settings have it."""

RARELY_POSSIBLE_FAULTS = ("rot", "wipe", "join", "remove", "change-vote")
"""The faults whose preconditions are seldom met. To compensate, twice as many seeds enable them."""

ALL_FAULTS_SEED_INTERVAL = 12
"""Every Nth simulation seed enables all GENERAL_FAULTS and injects them frequently, where N is this number.

Most other seeds are dedicated to a few faults. By chance alone, a general fault would occur in less than a tenth of
them, and some ranges of seeds would hardly test it.
"""

WORKLOADS_PER_SEED = 4
"""The number of standard workloads in a seed. Running all of them would take twice as long and find fewer bugs."""
STABLE_LEADER_SECONDS = 5.0
"""The minimum time for which the healed cluster must keep its leader. Heavy workloads extend it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of a seeded simulation. Times are in seconds unless the name says otherwise.

    Attributes:
        append_bytes_max: The maximum size of the entries in one append request.
        install_bytes_max: The maximum size of a snapshot chunk.
        snapshot_log_size: The log growth, in bytes, that triggers a snapshot.
        latency: The minimum and maximum latency of links.
        bandwidth: The bandwidth of links, in bytes per second. 0 means no limit.
        mixed: 1 if the members have different timeouts and size limits.
        forming: When the last member starts for the first time. 0 means together with the others.
        former: The number of members that joined and left before the run.
        upgrade: If positive, the members start with an earlier release and are upgraded, and the cluster must be stable
            for this long before feature levels rise.
        work: The workloads to run, as keys of `workload.WORKLOADS`.
        pace: The mean interval between two calls of each workload.
        fault_pause: The mean interval between the starts of two faults.
        fault_length: The maximum duration of a fault.
        faults: The faults to choose from, as keys of `faults.FAULTS`.
        last: The faults to inject at the end, in order.
        knobs: The lowered limits, each as `name=value` with a name from `knobs.KNOBS`.
        step_seconds: The maximum duration of one step of a state scan.
        snapshot_interval: The interval between snapshots.
        check_interval: The interval between state checks. 0 disables them.
        backup_interval: The interval between backups. 0 disables them.
        disk_stall: How long the leader's disk stalls at the very end, which must cost no session. 0 skips this check.
        final_scan: How long all members scan their state at the end, which must cost no session. 0 skips this check.
        bursts: The bursts of open-loop load that the healed cluster must pass, as keys of `overload.BURSTS`.
        ignores_downtime: 1 if the members run with `count_downtime=False`.
        free_space_min: The bytes that each member keeps free on its disk. 0 means that free space is not measured.
    """

    members: int = 3
    clients: int = 2
    election_timeout_ms: int = 300
    heartbeat_ms: int = 60
    lease_ms: int = 210
    append_bytes_max: int = 1 << 20
    install_bytes_max: int = 256 << 10
    snapshot_log_size: int = 32 << 20
    latency: tuple[float, float] = (0.0005, 0.005)
    bandwidth: float = 0.0
    mixed: int = 0
    forming: float = 0.0
    former: int = 0
    upgrade: float = 0.0
    session_timeout: float = 2.0
    work: tuple[str, ...] = tuple(STANDARD_WORKLOADS)
    pace: float = 0.3
    fault_pause: float = 1.5
    fault_length: float = 4.0
    faults: tuple[str, ...] = ()
    last: tuple[str, ...] = ()
    knobs: tuple[str, ...] = ()
    step_seconds: float = 0.0
    snapshot_interval: float = 3600.0
    check_interval: float = 0.0
    backup_interval: float = 0.0
    disk_stall: float = 0.0
    final_scan: float = 0.0
    bursts: tuple[str, ...] = ()
    ignores_downtime: int = 0
    free_space_min: int = 0

    @classmethod
    def of_seed(cls, seed: int) -> "Settings":
        """Return the random settings that `seed` determines."""
        has_all_faults = (seed + 1) % ALL_FAULTS_SEED_INTERVAL == 0
        drawn = cls.draw(Random(f"{seed}/settings"), has_all_faults=has_all_faults)
        if (seed + 3) % TRAFFIC_SEED_INTERVAL == 0:
            return drawn.with_traffic(Random(f"{seed}/traffic"))
        rng = Random(f"{seed}/repairs")
        if rng.random() < REPAIR_SEED_FRACTION and not drawn.bandwidth:  # seeds with narrow links are too rare to spare
            return drawn.with_repairs(rng)
        drawn = drawn.with_upgrade(Random(f"{seed}/upgrade"))
        if drawn.election_timeout_ms == RaftConfig().election_timeout_ms and not drawn.mixed:
            drawn = replace(drawn, disk_stall=DISK_STALL_SECONDS)
        drawn = drawn.with_optional_workloads(seed).with_random_knobs_and_intervals(Random(f"{seed}/incremental"))
        if Random(f"{seed}/applying").random() < SLOW_APPLY_SEED_FRACTION:
            drawn = drawn.with_slow_applying()
        rng = Random(f"{seed}/scanning")
        return drawn.with_long_scans(rng) if rng.random() < LONG_SCAN_SEED_FRACTION else drawn

    @classmethod
    def draw(cls, rng: Random, *, has_all_faults: bool = False) -> "Settings":
        """Draw random settings for the cluster, the standard workloads and the faults."""
        election = rng.choice((300, 500, 1000, 2000))
        beats = rng.choice((3, 5, 8))  # heartbeats per election timeout
        share = rng.choice((0.2, 0.6))  # a few frequent fault types, or a broad mix
        drawn = cls(
            members=rng.choice((1, 2, 3, 3, 3, 3, 4, 5)),
            clients=rng.randint(2, 4),
            election_timeout_ms=election,
            heartbeat_ms=election // beats,
            lease_ms=round(election * rng.choice((0.7, 0.9) if beats == 3 else (0.5, 0.7))),
            append_bytes_max=rng.choice((1 << 20, 400)),  # catch up at once, or block by block
            install_bytes_max=rng.choice((256 << 10, 1000)),
            snapshot_log_size=rng.choice((2 << 10, 8 << 10, 32 << 10, 32 << 20)),
            latency=rng.choice(((0.0001, 0.001), (0.0005, 0.005), (0.002, 0.03))),
            session_timeout=rng.choice((1.0, 3.0, 5.0)),
            pace=rng.choice((1.5, 2.0, 3.0)),
            fault_pause=rng.choice((0.5, 1.5, 4.0)),
            fault_length=rng.choice((1.0, 4.0, 10.0)),
            faults=tuple(
                name
                for name in GENERAL_FAULTS
                if rng.random() < (2 * share if name in RARELY_POSSIBLE_FAULTS else share)
            ),
            work=tuple(sorted(rng.sample(list(STANDARD_WORKLOADS), WORKLOADS_PER_SEED))),
        )
        if has_all_faults:
            drawn = replace(
                drawn, members=max(3, drawn.members), fault_pause=0.5, fault_length=1.0, faults=GENERAL_FAULTS
            )
            return drawn._with_random_conditions(rng)
        kind = rng.random()
        if kind < DUAL_LEADER_SEED_FRACTION:
            drawn = drawn._with_dual_leaders(rng)
        elif kind < DUAL_LEADER_SEED_FRACTION + MEMBERSHIP_CHANGE_SEED_FRACTION:
            drawn = drawn._with_membership_changes()
        elif kind < DUAL_LEADER_SEED_FRACTION + MEMBERSHIP_CHANGE_SEED_FRACTION + LEADER_STALL_SEED_FRACTION:
            return drawn.with_leader_stalls(rng)
        elif (
            kind
            < DUAL_LEADER_SEED_FRACTION
            + MEMBERSHIP_CHANGE_SEED_FRACTION
            + LEADER_STALL_SEED_FRACTION
            + DATA_LOSS_SEED_FRACTION
        ):
            return drawn.with_data_loss(rng)
        return drawn._with_random_conditions(rng)

    def _with_dual_leaders(self, rng: Random) -> "Settings":
        """Return a copy of the settings that is tuned to provoke and detect two simultaneous leaders."""
        election = rng.choice((1000, 2000))
        return replace(
            self,
            members=rng.choice((3, 3, 3, 5)),
            clients=4,
            election_timeout_ms=election,
            heartbeat_ms=election // 5,
            lease_ms=election // 2,  # the shortest lease, after which another member may become leader
            append_bytes_max=400,
            fault_pause=4.0,
            fault_length=4.0,
            faults=DUAL_LEADER_FAULTS,
            work=("ledger", "map", "reads"),
        )

    def _with_membership_changes(self) -> "Settings":
        """Return a copy of the settings with frequent membership changes, to expose a member that ignores a change."""
        return replace(
            self,
            members=3,
            clients=4,
            election_timeout_ms=1000,
            heartbeat_ms=200,
            lease_ms=900,  # the longest lease, during which no client may read another leader's writes
            append_bytes_max=400,
            pace=0.8,
            fault_pause=0.7,
            fault_length=2.0,
            faults=MEMBERSHIP_CHANGE_FAULTS,
            work=("map", "reads"),
        )

    def with_leader_stalls(self, rng: Random) -> "Settings":
        """Return a copy of the settings whose only fault pauses the leader until it is deposed.

        The resumed leader then gets requests from clients that hold locks or are reconnecting.
        """
        return replace(
            self,
            members=3,
            clients=4,
            election_timeout_ms=500,
            heartbeat_ms=100,
            lease_ms=350,
            session_timeout=rng.choice((2.0, 3.0, 5.0)),
            pace=0.3,
            fault_pause=4.0,
            fault_length=4.0,
            faults=LEADER_STALL_FAULTS,
            work=("election", "lock", rng.choice(("map", "presence", "reads"))),
        )

    def with_data_loss(self, rng: Random) -> "Settings":
        """Return a copy of the settings in which members lose acknowledged data while other members join and leave."""
        return replace(
            self,
            members=rng.choice((1, 3, 3, 5)),
            election_timeout_ms=500,
            heartbeat_ms=100,
            lease_ms=350,
            pace=0.5,
            fault_pause=0.7,
            fault_length=2.0,
            faults=DATA_LOSS_FAULTS,
            work=("map", "reads"),
        )

    def with_repairs(self, rng: Random) -> "Settings":
        """Return a copy of the settings in which a user's class is edited and drifts, beside built-in resources."""
        faults = [each for each in self.faults if each != "forget"]  # restarts would hide that loss
        drawn = replace(
            self,
            members=rng.choice((2, 3, 3, 3, 5)),
            clients=3,
            install_bytes_max=rng.choice((1000, 4000)),
            forming=0.0,
            former=0,
            pace=1.5,
            work=("drift", "lock", *rng.sample(WORKLOADS_BESIDE_REPAIRS, 2)),
            fault_pause=rng.choice((2.0, 4.0)),
            fault_length=min(4.0, self.fault_length),
            faults=(*faults, *["deploy"] * max(1, len(faults))),
            last=(),
        ).with_random_knobs_and_intervals(rng)
        knobs = [each for each in drawn.knobs if not each.startswith("hashed-sections")]  # edits must be recognized
        return replace(drawn, knobs=tuple(knobs), check_interval=rng.choice((1.0, 2.0)), backup_interval=0.0)

    def with_traffic(self, rng: Random) -> "Settings":
        """Return settings in which calls arrive at a steady rate under all general faults, and in bursts at the end."""
        config = RaftConfig()  # the limits on a member's steps suit the default timeouts
        drawn = Settings(
            members=rng.choice((1, 3, 3, 3, 3, 5)),
            election_timeout_ms=config.election_timeout_ms,
            heartbeat_ms=config.heartbeat_ms,
            lease_ms=config.lease_ms,
            snapshot_log_size=max(32 << 10, self.snapshot_log_size),
            latency=rng.choice(((0.0005, 0.005), (0.002, 0.03))),
            session_timeout=self.session_timeout,
            work=("traffic", "lock"),
            pace=3.0,
            fault_pause=max(1.5, self.fault_pause),
            fault_length=self.fault_length,
            faults=GENERAL_FAULTS,
            bursts=tuple(rng.sample(list(BURSTS), 2)),
        )
        return drawn.with_upgrade(rng)

    def with_slow_applying(self) -> "Settings":
        """Return a copy of the settings that adds slow commands and slow replays to the other faults.

        Seeds with data loss get neither, because a member that is busy or has restarted may not detect the loss.
        """
        if "forget" in self.faults:
            return self
        return replace(self, faults=self.faults + SLOW_APPLY_FAULTS * (1 + len(self.faults) // 10))

    def with_long_scans(self, rng: Random) -> "Settings":
        """Return a copy of the settings that adds long scans to the other faults, or is dedicated to them."""
        if rng.random() < 0.5:
            return self.with_sessions_ending_in_scans(rng)
        scans = ("long-scan",) * (1 + len(self.faults) // 5)
        return replace(self, faults=(*self.faults, *scans), final_scan=FINAL_SCAN_SECONDS)

    def with_sessions_ending_in_scans(self, rng: Random) -> "Settings":
        """Return settings in which sessions expire, close and overflow while members scan their state."""
        return Settings(
            members=rng.choice((1, 3, 3, 3, 3)),
            clients=3,
            election_timeout_ms=1000,
            heartbeat_ms=200,
            lease_ms=500,
            snapshot_log_size=self.snapshot_log_size,
            session_timeout=rng.choice((1.0, 1.0, 2.0)),
            pace=1.0,
            faults=LONG_SCAN_FAULTS,
            check_interval=self.check_interval,
            final_scan=FINAL_SCAN_SECONDS,
            work=("session-ends", "lock", "election"),
        ).with_upgrade(rng)

    def _with_slow_network(self, *, is_far: bool) -> "Settings":
        """Return a copy of the settings with a slow network, which must not disrupt the cluster.

        Args:
            is_far: If true, the latency is so high that a round trip takes longer than a heartbeat interval. If false,
                the bandwidth is so low that a burst of writes takes longer than an election timeout.
        """
        election = max(self.election_timeout_ms, 1000)
        times = replace(
            self, election_timeout_ms=election, heartbeat_ms=election // 8, lease_ms=election // 2, session_timeout=5.0
        )
        if is_far:
            return replace(times, latency=(election / 12_000, election / 10_000), install_bytes_max=256 << 10)
        return replace(
            times,
            clients=4,
            latency=(0.0005, 0.005),
            bandwidth=SLOW_LINK_BYTES_PER_ELECTION_TIMEOUT * 1000 / election,
            append_bytes_max=1 << 20,
            install_bytes_max=256 << 10,
            snapshot_log_size=32 << 20,
            work=("bulk", *self.work[:2]),
        )

    def _with_random_conditions(self, rng: Random) -> "Settings":
        """Return a copy of the settings with random complications, such as a slow network or per-member timeouts."""
        chances = [rng.random() for _ in range(5)]
        if self.faults != DUAL_LEADER_FAULTS and chances[3] < 2 * SLOW_NETWORK_PROBABILITY:
            return replace(
                self._with_slow_network(is_far=chances[3] < SLOW_NETWORK_PROBABILITY), last=self._draw_final_faults(rng)
            )
        busy = (
            () if self.faults == DUAL_LEADER_FAULTS or chances[0] >= SLOW_COMMANDS_PROBABILITY else ("slow-commands",)
        )
        return replace(
            self,
            forming=round(rng.uniform(*BOOTSTRAP_DELAY_SECONDS), 1)
            if chances[1] < DELAYED_BOOTSTRAP_PROBABILITY and self.members > 1
            else 0.0,
            former=FORMER_MEMBER_COUNT if chances[2] < FORMER_MEMBERS_PROBABILITY else 0,
            mixed=int(chances[4] < PER_MEMBER_CONFIG_PROBABILITY),
            last=self._draw_final_faults(rng),
            work=(*self.work, *busy),
        )

    def _draw_final_faults(self, rng: Random) -> tuple[str, ...]:
        return rng.choice(FINAL_FAULT_SEQUENCES) if rng.random() < FINAL_FAULT_PROBABILITY and self.members > 2 else ()

    def with_optional_workloads(self, seed: int) -> "Settings":
        """Return a copy of the settings that adds a random selection of OPTIONAL_WORKLOADS, determined by `seed`."""
        more = [
            work for work in OPTIONAL_WORKLOADS if Random(f"{seed}/{work}").random() < OPTIONAL_WORKLOAD_PROBABILITY
        ]
        return replace(self, work=(*self.work, *more))

    def with_random_knobs_and_intervals(self, rng: Random) -> "Settings":
        """Return a copy of the settings with randomly lowered size limits and random intervals for background jobs.

        The jobs are snapshots, state checks and backups. With low limits, each job takes several steps, so the jobs
        overlap.
        """
        # A listing is atomic only within one page, and the group checker expects `members` to be atomic.
        knobs = tuple(
            knob for knob in draw_knobs(rng) if "group" not in self.work or not knob.startswith(PAGE_SIZE_KNOB_PREFIXES)
        )
        return replace(
            self,
            knobs=knobs,
            step_seconds=rng.choice((0.00002, 0.0005, 0.002)),
            snapshot_interval=rng.choice((2.0, 10.0, 3600.0)),
            check_interval=rng.choice((0.0, 1.0, 4.0, 600.0)),
            # Where disks are lost, acknowledged entries may be lost too, so a backup has no lower bound to check.
            backup_interval=0.0 if self.faults == DATA_LOSS_FAULTS else rng.choice((0.0, 0.0, 1.0, 5.0)),
        )

    def with_upgrade(self, rng: Random) -> "Settings":
        """Return a copy of the settings that, with some probability, includes a rolling upgrade.

        Seeds that inject data loss never upgrade. An upgrade restarts the leader, which then forgets what each follower
        had acknowledged, and so cannot detect the loss.
        """
        is_upgraded = rng.random() < UPGRADE_PROBABILITY and self.faults != DATA_LOSS_FAULTS
        return replace(self, upgrade=rng.choice(FEATURE_LEVEL_DELAY_CHOICES) if is_upgraded else 0.0)

    def config(self) -> RaftConfig:
        """Return the RaftConfig for these settings.

        Raises:
            ConfigurationError: If the timeouts are inconsistent.
        """
        return RaftConfig(
            election_timeout_ms=self.election_timeout_ms,
            heartbeat_ms=self.heartbeat_ms,
            lease_ms=self.lease_ms,
            append_bytes_max=self.append_bytes_max,
            install_bytes_max=self.install_bytes_max,
        )

    @property
    def late_members(self) -> tuple[str, ...]:
        """The names of the members that start late, which delays the bootstrap.

        If `forming` is set, this is the last member. Otherwise the tuple is empty.
        """
        return (MEMBER_NAMES[self.members - 1],) if self.forming else ()

    @property
    def stable_leader_seconds(self) -> float:
        """How long the healed cluster must keep its leader, which is long enough for every workload to run."""
        return STABLE_LEADER_SECONDS * (3 if "bulk" in self.work else 2 if "slow-commands" in self.work else 1)

    def configs(self) -> dict[str, RaftConfig]:
        """Return a different RaftConfig for each member if `mixed` is set, and otherwise an empty dict.

        The timeouts differ little enough that no member mistakes a healthy member for a failed one.
        """
        config = self.config()
        patient = replace(config, election_timeout_ms=2 * self.election_timeout_ms, notice_ms=0, append_bytes_max=4000)
        eager = replace(
            config, heartbeat_ms=self.heartbeat_ms // 2, inflight_bytes_max=64 << 10, install_bytes_max=4000
        )
        kinds = (config, patient, eager)
        return {name: kinds[place % len(kinds)] for place, name in enumerate(MEMBER_NAMES)} if self.mixed else {}
