"""The Prometheus metrics of a member. Every metric exists from startup, with the value 0.

Label values are fixed words or member ids, because user-chosen text could create an unbounded number of series. The one
exception is the path of a queue, which is needed to autoscale workers. Only a limited number of queues get their own
series.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from copycat import __version__
from copycat.coordination.queue_machine import QueueMachine
from copycat.errors import ClosedError, ConfigurationError
from copycat.handle import Copycat
from copycat.raft.core.leader import Leader
from copycat.raft.protocol.wire import Reason
from copycat.raft.server.driver import Driver
from copycat.raft.server.server import RaftServer
from copycat.raft.server.status import KINDS, OVER, Status
from copycat.util.statistics import Histogram

PREFIX = "copycat_"
GAUGE = "gauge"
COUNTER = "counter"

ROLES = ("forming", "follower", "candidate", "leader", "passive", "halted")
REASONS = (Reason.GAP, Reason.OVERLOADED, Reason.TOO_LARGE, Reason.MALFORMED, Reason.NO_SPACE, Reason.NO_MEMORY)
"""The reasons for rejecting commands, which are the label values of `copycat_rejected_total`."""

SHIPPED, OTHER = "copycat.", "other"
"""The prefix of built-in type names, and the label value under which all other resource types are counted."""

QUEUES_MAX = 100
"""The number of queues, in order of path, that get their own series. The rest are summed under the path ""."""

BUCKET_BITS = range(16, 35)
"""Histogram buckets end at 2**n nanoseconds for each n in this range, from 65 µs to 17 s."""

BOUNDS = tuple((1 << bits) / 1e9 for bits in BUCKET_BITS)
"""The upper bounds of the histogram buckets, in seconds."""

BOUND_NAMES = tuple(map(repr, BOUNDS))


@dataclass(frozen=True, slots=True)
class Metric:
    """A snapshot of one gauge or counter, with a value for each combination of labels.

    Attributes:
        samples: Maps a tuple of label values to the metric's value.
    """

    name: str
    kind: str
    text: str
    labels: tuple[str, ...]
    rows: Mapping[tuple[str, ...], float]


@dataclass(frozen=True, slots=True)
class Durations:
    """A snapshot of a histogram of durations.

    Attributes:
        buckets: The cumulative count for each upper bound in `BUCKET_BOUNDS_SECONDS`.
    """

    name: str
    text: str
    buckets: Sequence[int]
    count: int
    total_seconds: float


class Meter:
    """Reads the metrics of one server. Use it only on the server's event loop, once the server is open or halted."""

    def __init__(self, server: RaftServer) -> None:
        self.server = server
        self._resources: dict[str, int] = {}
        self._queues: list[tuple[str, int]] = []  # (path, resource id), sorted
        self._seen: object = None  # identifies the set of resources that was last counted

    def read(self, *, names_paths: bool = True) -> list[Metric | Durations]:
        """Return the current values of all metrics.

        Args:
            include_paths: Whether queues are labelled with their paths. If False, all queues are summed in one series.

        Raises:
            ClosedError: If the server is not open yet.
        """
        server = self.server
        status = self.server.status()
        driver = server.driver
        build = (__version__, status.id, status.cluster_id)
        self._look_at_resources(driver)
        return [
            *_problems(server, status),
            _one("entries_total", COUNTER, "Client entries written to the log", server.health.history.written),
            *_consensus(status, driver),
            *_storage(status, driver),
            *_memory(server),
            *_clients(status, driver),
            _by("resources", GAUGE, "Resources by type", "type", self._resources),
            *self._queue_lengths(driver, QUEUES_MAX if names_paths else 0),
            Metric(
                "build_info", GAUGE, "Always 1; labels identify this build", ("version", "id", "cluster"), {build: 1}
            ),
        ]

    def _queue_lengths(self, driver: Driver | None, named: int) -> Iterator[Metric]:
        hosts = driver.executor.machines.hosts if driver is not None else {}
        waiting = Counter({"": 0})
        aside = Counter({"": 0})
        for number, (path, target) in enumerate(self._queues):
            if isinstance(machine := hosts[target].machine, QueueMachine):
                for counts, length in zip((waiting, aside), machine.lengths(), strict=True):
                    counts[path if number < named else ""] += length
        yield _by("queue_items", GAUGE, "Waiting items; an empty path sums all other queues", "path", waiting)
        yield _by("queue_items_set_aside", GAUGE, "Dead-lettered items, which failed too often", "path", aside)

    def _look_at_resources(self, driver: Driver | None) -> None:
        """Recount the resources by type, and list the queues, if the set of resources has changed.

        Resource ids only increase, so any change alters either the number of resources or the highest id.
        """
        hosts = driver.executor.machines.hosts if driver is not None else {}
        seen = (id(hosts), len(hosts), max(hosts, default=0))
        if seen != self._seen:
            names = Counter(host.machine.type_name for target, host in hosts.items() if target)
            own = {name: names.pop(name, 0) for name, _ in self.server.identity.types if name.startswith(SHIPPED)}
            self._seen, self._resources = seen, {**own, OTHER: names.total()}
            queues = (each for each in hosts.items() if isinstance(each[1].machine, QueueMachine))
            self._queues = sorted((host.path, target) for target, host in queues)


def _problems(server: RaftServer, status: Status) -> Iterator[Metric | Durations]:
    health = server.health
    current = {problem.name for problem in status.problems}
    events = {name: count for name, count in health.problems.counts.items() if not name.endswith(OVER)}
    yield _by("problem", GAUGE, "1 while the problem is active", "problem", {name: name in current for name in KINDS})
    yield _by("events_total", COUNTER, "Problems that started, and other events", "event", events)
    yield _one("leader_changes_total", COUNTER, "Leader changes, including re-elections", health.leader_changes)
    yield _one(
        "certificate_end_timestamp_seconds",
        GAUGE,
        "Earliest expiry time of this member's certificates; 0 without TLS",
        health.certificate_end or 0,
    )
    yield _durations("loop_lag_seconds", "Event loop lag, sampled about once a second", health.lateness)


def _consensus(status: Status, driver: Driver | None) -> Iterator[Metric | Durations]:
    others = [name for name in status.members if name != status.id]
    reachable = {name: name not in status.unreachable for name in others}
    role = driver.raft.role if driver is not None else None
    lacking = dict.fromkeys(others, 0)
    if isinstance(role, Leader):
        lacking |= {name: status.last_index - progress.match_index for name, progress in role.members.items()}
    commits = driver.commits.durations if driver is not None else Histogram()
    yield _by("role", GAUGE, "1 for the role of this member", "role", {name: name == status.role for name in ROLES})
    yield _one("has_leader", GAUGE, "Whether this member reaches a leader", status.leader is not None)
    yield _one("term", GAUGE, "Current Raft term", status.term)
    yield _by("member_reachable", GAUGE, "Whether another member can be reached from here", "member", reachable)
    yield _by("member_lag_entries", GAUGE, "Entries that a member lacks, as seen by the leader", "member", lacking)
    yield _durations("commit_duration_seconds", "Time from appending a block to applying it, on the leader", commits)


def _storage(status: Status, driver: Driver | None) -> Iterator[Metric | Durations]:
    needed = 0
    taken_ms = 0
    flushes = Histogram()
    if driver is not None:
        flushes = driver.flusher.durations
        needed = driver.snapshots.space.mark_bytes
        taken_ms = driver.snapshots.taker.newest_ms
    yield _one("commit_index", GAUGE, "Index of the last committed entry", status.commit_index)
    yield _one("applied_index", GAUGE, "Index of the last applied entry", status.applied_index)
    yield _one("snapshot_index", GAUGE, "Last entry in the newest snapshot", status.snapshot_index)
    yield _one("snapshot_timestamp_seconds", GAUGE, "Time of the newest snapshot's last entry", taken_ms / 1000)
    yield _one("checked_index", GAUGE, "Last index at which the state matched the majority", status.checked_index)
    yield _one("log_first_index", GAUGE, "First entry in the log", status.first_index)
    yield _one("disk_free_bytes", GAUGE, "Free disk space; 0 if not measured", status.free_bytes or 0)
    yield _one("disk_needed_bytes", GAUGE, "Free disk space below which a leader refuses commands", needed)
    yield _durations("flush_duration_seconds", "Flushes of the log to disk", flushes)


def _memory(server: RaftServer) -> Iterator[Metric | Durations]:
    used = server.memory.used_bytes or 0
    limit = server.memory.limit_bytes
    yield _one("memory_bytes", GAUGE, "Memory used by the process; 0 if not measured", used)
    yield _one(
        "memory_limit_bytes", GAUGE, "Memory use above which a leader accepts only removals; 0 for no limit", limit
    )


def _clients(status: Status, driver: Driver | None) -> Iterator[Metric | Durations]:
    requests = driver.requests if driver is not None else None
    rejected = {reason.name.lower(): requests.rejected[reason] if requests is not None else 0 for reason in REASONS}
    expired = driver.requests.expired if driver is not None else 0
    yield _one("sessions", GAUGE, "Open sessions of the cluster", status.sessions)
    yield _one("clients", GAUGE, "Clients connected to this member", status.clients)
    yield _one("sessions_expired_total", COUNTER, "Sessions that expired", expired)
    yield _by("rejected_total", COUNTER, "Rejected batches of commands", "reason", rejected)
    yield _one("protocol_errors_total", COUNTER, "Connections closed for protocol errors", status.protocol_errors)


def _one(name: str, kind: str, text: str, value: float) -> Metric:
    return Metric(name, kind, text, (), {(): value})


def _by(name: str, kind: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    return Metric(name, kind, text, (label,), {(each,): value for each, value in values.items()})


def _durations(name: str, text: str, histogram: Histogram) -> Durations:
    buckets = histogram.counts_up_to(BUCKET_BITS)
    return Durations(name, text, buckets, histogram.count, histogram.total_ns / 1e9)


# -- the text format ---------------------------------------------------------------------------------------------------

TEXT_FORMAT = "text/plain; version=0.0.4; charset=utf-8"


def as_text(metrics: Sequence[Metric | Durations]) -> bytes:
    """Encode metrics in the Prometheus text exposition format.

    Source: Prometheus documentation, "Exposition formats", version 0.0.4.
    """
    lines: list[str] = []
    for each in metrics:
        name = PREFIX + each.name
        kind = each.kind if isinstance(each, Metric) else "histogram"
        lines += (f"# HELP {name} {each.text}", f"# TYPE {name} {kind}")
        if isinstance(each, Metric):
            lines += [f"{_series(name, each.labels, values)} {value + 0!r}" for values, value in each.rows.items()]
        else:
            lines += map("{} {}".format, _buckets(name), [*each.buckets, each.count])
            lines += (f"{name}_sum {each.total_seconds!r}", f"{name}_count {each.count}")
    return "\n".join([*lines, ""]).encode()


SERIES_KEPT = 1024  # formatted series names

_ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


@lru_cache(SERIES_KEPT)
def _series(name: str, labels: tuple[str, ...], values: tuple[str, ...]) -> str:
    if not labels:
        return name
    pairs = [f'{label}="{value.translate(_ESCAPES)}"' for label, value in zip(labels, values, strict=True)]
    return f"{name}{{{','.join(pairs)}}}"


@lru_cache(SERIES_KEPT)
def _buckets(name: str) -> list[str]:
    return [f'{name}_bucket{{le="{bound}"}}' for bound in (*BOUND_NAMES, "+Inf")]


# -- for prometheus-client: the metrics of a replica within a program --------------------------------------------------


ANSWER_SECONDS = 1.0


class Collector:
    """Exposes a replica's metrics to prometheus-client: `REGISTRY.register(Collector(cc))`.

    Args:
        cc: A Copycat with a replica, from `copycat` or `copycat.blocking`. It may be opened later.

    Raises:
        ConfigurationError: If `cc` is a client, which has no metrics, or prometheus-client is not installed.
    """

    def __init__(self, cc: Any) -> None:
        try:
            import prometheus_client.core as families
        except ImportError as error:
            raise ConfigurationError("Collector is for prometheus-client: pip install prometheus-client") from error
        copycat = getattr(cc, "_awaited", cc)  # unwrap a blocking Copycat
        if not isinstance(copycat, Copycat) or not hasattr(copycat, "server"):
            raise ConfigurationError(f"{cc!r} has no replica, so it has no metrics: scrape the servers, with --http")
        self._families: Any = families
        self._copycat: Any = copycat
        self._meter: Meter | None = None

    def describe(self) -> list[Any]:
        """Return an empty list, so that the registry does not call `collect` on registration, before `cc` is open."""
        return []

    def collect(self) -> Iterator[Any]:
        """Yield the current metrics, or nothing if the replica is not open or runs in another process."""
        for each in self._read():
            yield self._histogram(each) if isinstance(each, Durations) else self._family(each)

    def _read(self) -> Sequence[Metric | Durations]:
        server: RaftServer | None = self._copycat.server
        loop = server.loop if server is not None else None
        if server is None or loop is None or loop.is_closed():
            return []
        if self._meter is None or self._meter.server is not server:
            self._meter = Meter(server)
        meter = self._meter

        async def read() -> Sequence[Metric | Durations]:
            return meter.read()

        try:
            if loop is asyncio._get_running_loop():
                return meter.read()
            return asyncio.run_coroutine_threadsafe(read(), loop).result(ANSWER_SECONDS)
        except (ClosedError, TimeoutError):
            return []

    def _family(self, metric: Metric) -> Any:
        kind = self._families.CounterMetricFamily if metric.kind == COUNTER else self._families.GaugeMetricFamily
        family = kind(PREFIX + metric.name, metric.text, labels=metric.labels)
        for labels, value in metric.rows.items():
            family.add_metric(labels, value)
        return family

    def _histogram(self, durations: Durations) -> Any:
        buckets = [*zip(BOUND_NAMES, durations.buckets, strict=True), ("+Inf", durations.count)]
        return self._families.HistogramMetricFamily(
            PREFIX + durations.name, durations.text, buckets=buckets, sum_value=durations.total_seconds
        )
