"""Settings that a seed of the simulator draws: a cluster, what its clients do, and which faults it must bear."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random

from copycat.raft.core.config import RaftConfig
from copycat.testing.simulator.cluster import NAMES
from copycat_trials.faults import FAULTS
from copycat_trials.seeds.knobs import draw_knobs
from copycat_trials.workload.workload import USUAL_WORKS, WORKS

DUELS = ("refusing-partition", "old-leader")
DUELS_SHARE = 0.2
"""Of all seeds have these faults alone, by which two believe that they lead: among others they seldom come so far."""

STANDSTILLS = ("standstill",)
LOSSES = ("forget", "forget", "forget", "join", "remove", "reinforce")
STANDSTILLS_SHARE, LOSSES_SHARE = 0.08, 0.12
"""Of all seeds have these alone: the ones, because they are about what clients hold; the others, because only members
that others reach, and have not killed meanwhile, can tell one that has forgotten what it lacks."""

CHANGES = ("join", "remove", "change-vote", "hand-over", "hand-over", "silent-heir", "old-leader", "slow-disk", "kill")
CHANGES_SHARE = 0.3
"""Of all seeds have these, by which members change while no member is certain who leads."""

FORMING_SECONDS = (3.0, 12.0)
FORMING_SHARE, BUSY_SHARE, FORMER_SHARE, MIXED_SHARE = 0.2, 0.3, 0.2, 0.2
"""Of the seeds whose members are near to one another."""

NEVER_AMONG_OTHERS = ("renew", "upgrade", "forget")
OFTEN = tuple(name for name in FAULTS if name not in NEVER_AMONG_OTHERS and not name.endswith("-for-good"))
"""What may begin at any time, again and again."""

LAST = (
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
"""What begins last, and goes on while the others are judged."""
LAST_SHARE = 0.8

DISTANT_SHARE = 0.16
"""Of all seeds, but for the duels, have members far from one another, and as many narrow links that carry much."""
BANDWIDTH = 800_000  # bytes in an election timeout of a second

MORE_WORK = tuple(kind for kind in WORKS if kind not in (*USUAL_WORKS, "bulk", "slow-commands"))
"""What some seeds have besides: users whose rights come and go, a map that
all clients watch, writes that rest on a lock, transactions, and the resources that the first release does not have."""
MORE_WORK_SHARE = 0.15  # of all seeds have each

UPGRADE_SHARE = 0.29
"""Of the seeds in which no member forgets begin with an earlier release: a quarter of all."""
QUIET_SECONDS = (0.1, 0.5, 2.0)

LISTING_KNOBS = ("page-keys=", "page-bytes=", "page-scanned-keys=")

FORMER = 3000
"""Members that have come and gone, in a cluster that replaces its machines every few hours."""

CIRCUMSTANCES: dict[str, Callable[["Settings"], bool]] = {
    "a last member that comes late": lambda settings: settings.forming > 0,
    "members that have come and gone": lambda settings: settings.former > 0,
    "members with settings of their own": lambda settings: settings.mixed > 0,
    "users without all rights": lambda settings: "rights" in settings.work,
    "writes that rest on a lock": lambda settings: "guards" in settings.work,
    "transactions": lambda settings: "transactions" in settings.work,
    "tiny bounds": lambda settings: bool(settings.knobs),
    "commands that take time": lambda settings: "slow-commands" in settings.work,
    "answers that take longer than a heartbeat": lambda settings: 2000 * settings.latency[0] > settings.heartbeat_ms,
    "narrow links that carry much": lambda settings: settings.bandwidth > 0 and "bulk" in settings.work,
}
"""What some seeds have to bear all the time, and others not."""

RARE = ("rot", "wipe", "join", "remove", "change-vote")
"""Drawn twice as often, because few clusters can bear them, and none at any time."""

KINDS_OF_WORK = 4
"""In a seed; all of them would cost twice the time, and find less in it."""
CALM_SECONDS = 5.0
"""In the end nothing hinders anybody for so long at least, and longer where there is work that might."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings that a seed draws. Times in seconds.

    Attributes:
        append_bytes_max: of what one append carries
        install_bytes_max: a piece of a snapshot.
        snapshot_log_size: bytes by which a log grows between two.
        latency: of links, from and to.
        bandwidth: of links, in bytes a second; 0 is no limit.
        mixed: 1 when members have times and sizes of their own.
        forming: when the last member comes for the first time; 0: with the others.
        former: how many members have come and gone before.
        upgrade: when members begin with an earlier release and are upgraded, for how long nothing may have changed
            before levels rise; 0: they are not.
        work: keys of `workload.WORKS`.
        pace: seconds for each call of a kind.
        faults: keys of `faults.FAULTS`, one of which begins every `fault_pause` on average, and lasts `fault_length` at
            most.
        last: those that begin last, in order.
        knobs: lowered bounds, as `name=value` of `knobs.KNOBS`.
        step_seconds: the longest time that a step of a scan takes.
        snapshot_interval: between two snapshots, state checks and backups; for the last two, 0 is never.
        check_interval: between two snapshots, state checks and backups; for the last two, 0 is never.
        backup_interval: between two snapshots, state checks and backups; for the last two, 0 is never.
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
    work: tuple[str, ...] = tuple(USUAL_WORKS)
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

    @classmethod
    def of_seed(cls, seed: int) -> "Settings":
        """Draw all settings of a seed."""
        drawn = cls.draw(Random(f"{seed}/settings")).with_upgrade(Random(f"{seed}/upgrade"))
        return drawn.with_more_work(seed).with_incremental_work(Random(f"{seed}/incremental"))

    @classmethod
    def draw(cls, chooser: Random) -> "Settings":
        """Settings as the chooser likes."""
        election = chooser.choice((300, 500, 1000, 2000))
        beats = chooser.choice((3, 5, 8))  # of the leader, within it
        share = chooser.choice((0.2, 0.6))  # a few kinds of faults, each often; or many, mixed
        drawn = cls(
            members=chooser.choice((1, 2, 3, 3, 3, 3, 4, 5)),
            clients=chooser.randint(2, 4),
            election_timeout_ms=election,
            heartbeat_ms=election // beats,
            lease_ms=round(election * chooser.choice((0.7, 0.9) if beats == 3 else (0.5, 0.7))),
            append_bytes_max=chooser.choice((1 << 20, 400)),  # all that a member lacks at once, or block by block
            install_bytes_max=chooser.choice((256 << 10, 1000)),
            snapshot_log_size=chooser.choice((2 << 10, 8 << 10, 32 << 10, 32 << 20)),
            latency=chooser.choice(((0.0001, 0.001), (0.0005, 0.005), (0.002, 0.03))),
            session_timeout=chooser.choice((1.0, 3.0, 5.0)),
            pace=chooser.choice((1.5, 2.0, 3.0)),
            fault_pause=chooser.choice((0.5, 1.5, 4.0)),
            fault_length=chooser.choice((1.0, 4.0, 10.0)),
            faults=tuple(name for name in OFTEN if chooser.random() < (2 * share if name in RARE else share)),
            work=tuple(sorted(chooser.sample(list(USUAL_WORKS), KINDS_OF_WORK))),
        )
        kind = chooser.random()
        if kind < DUELS_SHARE:
            drawn = drawn._with_duels(chooser)
        elif kind < DUELS_SHARE + CHANGES_SHARE:
            drawn = drawn._with_changes()
        elif kind < DUELS_SHARE + CHANGES_SHARE + STANDSTILLS_SHARE:
            return drawn.with_standstills(chooser)
        elif kind < DUELS_SHARE + CHANGES_SHARE + STANDSTILLS_SHARE + LOSSES_SHARE:
            return drawn.with_losses(chooser)
        return drawn._with_circumstances(chooser)

    def _with_duels(self, chooser: Random) -> "Settings":
        """These, changed so that two who believe that they lead are as likely as can be, and noticed."""
        election = chooser.choice((1000, 2000))
        return replace(
            self,
            members=chooser.choice((3, 3, 3, 5)),
            clients=4,
            election_timeout_ms=election,
            heartbeat_ms=election // 5,
            lease_ms=election // 2,  # as short as may be: after that another may lead
            append_bytes_max=400,
            fault_pause=4.0,
            fault_length=4.0,
            faults=DUELS,
            work=("ledger", "map", "reads"),
        )

    def _with_changes(self) -> "Settings":
        """These, changed so that members come and go all the time, and it is noticed when a member takes no heed."""
        return replace(
            self,
            members=3,
            clients=4,
            election_timeout_ms=1000,
            heartbeat_ms=200,
            lease_ms=900,  # as long as may be: for so long no client reads what another leader wrote
            append_bytes_max=400,
            pace=0.8,
            fault_pause=0.7,
            fault_length=2.0,
            faults=CHANGES,
            work=("map", "reads"),
        )

    def with_standstills(self, chooser: Random) -> "Settings":
        """These, changed so that old leaders answer clients that hold something, or return to them."""
        return replace(
            self,
            members=3,
            clients=4,
            election_timeout_ms=500,
            heartbeat_ms=100,
            lease_ms=350,
            session_timeout=chooser.choice((2.0, 3.0, 5.0)),
            pace=0.3,
            fault_pause=4.0,
            fault_length=4.0,
            faults=STANDSTILLS,
            work=("election", "lock", chooser.choice(("map", "presence", "reads"))),
        )

    def with_losses(self, chooser: Random) -> "Settings":
        """These, changed so that members forget what they have acknowledged, while others come and go."""
        return replace(
            self,
            members=chooser.choice((1, 3, 3, 5)),
            election_timeout_ms=500,
            heartbeat_ms=100,
            lease_ms=350,
            pace=0.5,
            fault_pause=0.7,
            fault_length=2.0,
            faults=LOSSES,
            work=("map", "reads"),
        )

    def _with_distance(self, *, is_far: bool) -> "Settings":
        """These, changed so that an answer takes longer than a heartbeat, or else what is written at once longer than
        an election timeout, and neither is a reason for anything."""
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
            bandwidth=BANDWIDTH * 1000 / election,
            append_bytes_max=1 << 20,
            install_bytes_max=256 << 10,
            snapshot_log_size=32 << 20,
            work=("bulk", *self.work[:2]),
        )

    def _with_circumstances(self, chooser: Random) -> "Settings":
        """These, in a cluster that has a past, members of several makes or far apart, and work that takes its time; or
        not."""
        chances = [chooser.random() for _ in range(5)]
        if self.faults != DUELS and chances[3] < 2 * DISTANT_SHARE:
            return replace(self._with_distance(is_far=chances[3] < DISTANT_SHARE), last=self._last(chooser))
        busy = () if self.faults == DUELS or chances[0] >= BUSY_SHARE else ("slow-commands",)
        return replace(
            self,
            forming=round(chooser.uniform(*FORMING_SECONDS), 1)
            if chances[1] < FORMING_SHARE and self.members > 1
            else 0.0,
            former=FORMER if chances[2] < FORMER_SHARE else 0,
            mixed=int(chances[4] < MIXED_SHARE),
            last=self._last(chooser),
            work=(*self.work, *busy),
        )

    def _last(self, chooser: Random) -> tuple[str, ...]:
        return chooser.choice(LAST) if chooser.random() < LAST_SHARE and self.members > 2 else ()

    def with_more_work(self, seed: int) -> "Settings":
        """These, with what this seed has besides."""
        more = [work for work in MORE_WORK if Random(f"{seed}/{work}").random() < MORE_WORK_SHARE]
        return replace(self, work=(*self.work, *more))

    def with_incremental_work(self, rng: Random) -> "Settings":
        """Return these settings with drawn bounds and intervals, so that incremental jobs overlap."""
        # A listing is of one moment only within a page, and the judge of groups expects that of `members`.
        knobs = tuple(
            knob for knob in draw_knobs(rng) if "group" not in self.work or not knob.startswith(LISTING_KNOBS)
        )
        return replace(
            self,
            knobs=knobs,
            step_seconds=rng.choice((0.00002, 0.0005, 0.002)),
            snapshot_interval=rng.choice((2.0, 10.0, 3600.0)),
            check_interval=rng.choice((0.0, 1.0, 4.0, 600.0)),
            # Where disks are lost, acknowledged entries may be lost too, so a backup has no lower bound to check.
            backup_interval=0.0 if self.faults == LOSSES else rng.choice((0.0, 0.0, 1.0, 5.0)),
        )

    def with_upgrade(self, chooser: Random) -> "Settings":
        """These, with members that are upgraded, or not. None is where members forget: only leaders that were not
        started again can tell them."""
        is_upgraded = chooser.random() < UPGRADE_SHARE and self.faults != LOSSES
        return replace(self, upgrade=chooser.choice(QUIET_SECONDS) if is_upgraded else 0.0)

    def config(self) -> RaftConfig:
        """The times of consensus. Raises ConfigurationError when they do not go together."""
        return RaftConfig(
            election_timeout_ms=self.election_timeout_ms,
            heartbeat_ms=self.heartbeat_ms,
            lease_ms=self.lease_ms,
            append_bytes_max=self.append_bytes_max,
            install_bytes_max=self.install_bytes_max,
        )

    @property
    def latecomers(self) -> tuple[str, ...]:
        """The members that come late, and without whom no cluster forms: the last one, or none."""
        return (NAMES[self.members - 1],) if self.forming else ()

    @property
    def calm_seconds(self) -> float:
        """The seconds for which it is watched in the end that no member takes a leader's place: once all have
        worked."""
        return CALM_SECONDS * (3 if "bulk" in self.work else 2 if "slow-commands" in self.work else 1)

    def configs(self) -> dict[str, RaftConfig]:
        """Those of members that have others: times within which none takes another for dead, and any sizes."""
        config = self.config()
        patient = replace(config, election_timeout_ms=2 * self.election_timeout_ms, notice_ms=0, append_bytes_max=4000)
        eager = replace(
            config, heartbeat_ms=self.heartbeat_ms // 2, inflight_bytes_max=64 << 10, install_bytes_max=4000
        )
        kinds = (config, patient, eager)
        return {name: kinds[place % len(kinds)] for place, name in enumerate(NAMES)} if self.mixed else {}
