"""The Prometheus metrics of a member. Every metric exists from startup, with the value 0.

Label values are fixed words or member ids, because user-chosen text could create an unbounded number of series. The
exceptions are the paths of queues and periodic jobs, which autoscalers and alerts need. Only a limited number of them
get their own series.

The serving process of a shared directory sends these records to the other processes, which may run another release. So
their tags, their fields and the bounds of the buckets never change. `copycat.web.metrics` exports them.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from copycat.atomic import value as atomic_value
from copycat.coordination.election import ElectionMachine
from copycat.coordination.queue_machine import QueueMachine
from copycat.coordination.wait_queue import GET_HOLDER_TOKEN
from copycat.periodic.record import RECORD_PATH_SUFFIX
from copycat.periodic.status import decode_status
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.protocol.levels import BUILTIN_TYPE_PREFIX
from copycat.raft.protocol.rights import MEMBER_PREFIX, Caller
from copycat.raft.protocol.wire import Reason, decode_results, encode_operations
from copycat.raft.server.control import ServerControl
from copycat.raft.server.server import RaftServer
from copycat.raft.server.status import KINDS, RESOLVED_INCIDENT_SUFFIX, Measurements, Status
from copycat.util.release import RELEASE
from copycat.util.statistics import Histogram

GAUGE = "gauge"
COUNTER = "counter"

ROLES = ("forming", "follower", "candidate", "leader", "passive", "halted")
REJECTION_REASONS = (
    Reason.GAP,
    Reason.OVERLOADED,
    Reason.TOO_LARGE,
    Reason.MALFORMED,
    Reason.NO_SPACE,
    Reason.NO_MEMORY,
)
"""The reasons for rejecting commands, which are the label values of `copycat_rejected_total`."""

OTHER_TYPE_LABEL = "other"
"""The label value under which all of the users' resource types are counted."""

LABELLED_QUEUES_MAX = 100
"""The number of queues, in order of path, that get their own series. The rest are summed under the path ""."""

LABELLED_JOBS_MAX = 100
"""The number of periodic jobs, in order of path, that get their own series. The path "" has the worst of the rest."""

BUCKET_LOG2_NANOSECONDS = range(16, 35)
"""Histogram buckets end at 2**n nanoseconds for each n in this range, from 65 µs to 17 s."""

BUCKET_BOUNDS_SECONDS = tuple((1 << bits) / 1e9 for bits in BUCKET_LOG2_NANOSECONDS)
"""The upper bounds of the histogram buckets, in seconds."""


class Metric(msgspec.Struct, frozen=True, tag="metric"):
    """A snapshot of one gauge or counter, with a value for each combination of labels.

    Attributes:
        samples: Maps a tuple of label values to the metric's value.
    """

    name: str
    kind: str
    help_text: str
    labels: tuple[str, ...]
    samples: Mapping[tuple[str, ...], float | bool]


class DurationHistogram(msgspec.Struct, frozen=True, tag="histogram"):
    """A snapshot of a histogram of durations.

    Attributes:
        buckets: The cumulative count for each upper bound in `BUCKET_BOUNDS_SECONDS`.
    """

    name: str
    help_text: str
    buckets: Sequence[int]
    count: int
    total_seconds: float


class Meter:
    """Reads the metrics of one server. Use it only on the server's event loop, once the server is open or halted."""

    def __init__(self, server: RaftServer) -> None:
        self.server = server
        self._control = ServerControl(server)
        self._resource_counts: dict[str, int] = {}
        self._queue_paths_and_ids: list[tuple[str, int]] = []  # (path, resource id), sorted
        self._job_paths_and_ids: list[tuple[str, int, int]] = []  # (path, id of the election, id of the value), sorted
        self._resource_counts_cache_key: object = None  # identifies the set of resources that was last counted

    def read(self, *, include_paths: bool = True) -> list[Metric | DurationHistogram]:
        """Return the current values of all metrics.

        Args:
            include_paths: Whether queues and jobs are labelled with their paths. If False, each metric has one series.

        Raises:
            ClosedError: If the server is not open yet.
        """
        server = self.server
        status = self.server.status()
        executor = self._control.executor
        measured = self._control.read_measurements()
        build = (RELEASE, status.id, status.cluster_id)
        self._refresh_resource_counts(executor)
        return [
            *_health_metrics(server, status),
            _unlabelled_metric(
                "entries_total",
                COUNTER,
                "Client entries written to the log",
                server.health.write_history.entries_written,
            ),
            *_consensus_metrics(status, measured),
            *_storage_metrics(status, measured),
            *_memory_metrics(server),
            *_client_metrics(status, measured),
            _labelled_metric("resources", GAUGE, "Resources by type", "type", self._resource_counts),
            *self._queue_lengths(executor, LABELLED_QUEUES_MAX if include_paths else 0),
            *self._job_metrics(executor, LABELLED_JOBS_MAX if include_paths else 0),
            Metric(
                "build_info", GAUGE, "Always 1; labels identify this build", ("version", "id", "cluster"), {build: 1}
            ),
        ]

    def _queue_lengths(self, executor: LogExecutor | None, named: int) -> Iterator[Metric]:
        hosts = executor.machines.hosts if executor is not None else {}
        waiting = Counter({"": 0})
        dead_lettered = Counter({"": 0})
        for number, (path, target) in enumerate(self._queue_paths_and_ids):
            if isinstance(machine := hosts[target].machine, QueueMachine):
                for counts, length in zip((waiting, dead_lettered), machine.lengths(), strict=True):
                    counts[path if number < named else ""] += length
        yield _labelled_metric(
            "queue_items", GAUGE, "Waiting items; an empty path sums all other queues", "path", waiting
        )
        yield _labelled_metric(
            "queue_items_set_aside", GAUGE, "Dead-lettered items, which failed too often", "path", dead_lettered
        )

    def _job_metrics(self, executor: LogExecutor | None, named: int) -> Iterator[Metric]:
        overdue = {"": 0.0}
        failing = {"": False}
        now = self._control.clock.wall_ms() / 1000
        caller = Caller(MEMBER_PREFIX + self.server.member.id)
        for path, election, record in self._job_paths_and_ids:
            queries = encode_operations([[record, 0, atomic_value.GET], [election, 0, GET_HOLDER_TOKEN]])
            answer = None if executor is None else executor.query(None, queries, 2, caller)
            if answer is not None and (job := decode_status(*decode_results(answer))) is not None:
                label = path if len(overdue) <= named else ""
                overdue[label] = max(overdue.get(label, 0.0), job.overdue_seconds(now))
                failing[label] = failing.get(label, False) or job.is_failing
        yield _labelled_metric(
            "job_overdue_seconds", GAUGE, "Time for which the next run of a periodic job has been due", "path", overdue
        )
        yield _labelled_metric(
            "job_failing", GAUGE, "1 from a failed attempt of a periodic job until a run succeeds", "path", failing
        )

    def _refresh_resource_counts(self, executor: LogExecutor | None) -> None:
        """Recount the resources by type, and list the queues and jobs, if the set of resources has changed.

        Resource ids only increase, so any change alters either the number of resources or the highest id.
        """
        hosts = executor.machines.hosts if executor is not None else {}
        seen = (id(hosts), len(hosts), max(hosts, default=0))
        if seen != self._resource_counts_cache_key:
            names = Counter(host.machine.type_name for target, host in hosts.items() if target)
            own = {
                name: names.pop(name, 0)
                for name, _ in self.server.identity.types
                if name.startswith(BUILTIN_TYPE_PREFIX)
            }
            self._resource_counts_cache_key, self._resource_counts = seen, {**own, OTHER_TYPE_LABEL: names.total()}
            queues = (each for each in hosts.items() if isinstance(each[1].machine, QueueMachine))
            self._queue_paths_and_ids = sorted((host.path, target) for target, host in queues)
            values = {
                host.path: target
                for target, host in hosts.items()
                if isinstance(host.machine, atomic_value.ValueMachine)
            }
            self._job_paths_and_ids = sorted(
                (host.path, target, values[host.path + RECORD_PATH_SUFFIX])
                for target, host in hosts.items()
                if isinstance(host.machine, ElectionMachine) and host.path + RECORD_PATH_SUFFIX in values
            )


def _health_metrics(server: RaftServer, status: Status) -> Iterator[Metric | DurationHistogram]:
    health = server.health
    current = {problem.name for problem in status.problems}
    events = {
        name: count for name, count in health.problems.counts.items() if not name.endswith(RESOLVED_INCIDENT_SUFFIX)
    }
    yield _labelled_metric(
        "problem", GAUGE, "1 while the problem is active", "problem", {name: name in current for name in KINDS}
    )
    yield _labelled_metric("events_total", COUNTER, "Problems that started, and other events", "event", events)
    yield _unlabelled_metric(
        "leader_changes_total", COUNTER, "Leader changes, including re-elections", health.leader_changes
    )
    yield _unlabelled_metric(
        "certificate_end_timestamp_seconds",
        GAUGE,
        "Earliest expiry time of this member's certificates and their CAs; 0 without TLS",
        health.earliest_certificate_expiry or 0,
    )
    yield _histogram_metric("loop_lag_seconds", "Event loop lag, sampled about once a second", health.loop_lag)


def _consensus_metrics(status: Status, measured: Measurements) -> Iterator[Metric | DurationHistogram]:
    others = [name for name in status.members if name != status.id]
    reachable = {name: name not in status.unreachable for name in others}
    lacking = dict.fromkeys(others, 0)
    lacking |= {name: status.last_index - index for name, index in measured.match_indices.items()}
    commits = measured.commit_durations
    yield _labelled_metric(
        "role", GAUGE, "1 for the role of this member", "role", {name: name == status.role for name in ROLES}
    )
    yield _unlabelled_metric("has_leader", GAUGE, "Whether this member reaches a leader", status.leader is not None)
    yield _unlabelled_metric("term", GAUGE, "Current Raft term", status.term)
    yield _labelled_metric(
        "member_reachable", GAUGE, "Whether another member can be reached from here", "member", reachable
    )
    yield _labelled_metric(
        "member_lag_entries", GAUGE, "Entries that a member lacks, as seen by the leader", "member", lacking
    )
    yield _histogram_metric(
        "commit_duration_seconds", "Time from appending a block to applying it, on the leader", commits
    )


def _storage_metrics(status: Status, measured: Measurements) -> Iterator[Metric | DurationHistogram]:
    needed = measured.disk_needed_bytes
    yield _unlabelled_metric("commit_index", GAUGE, "Index of the last committed entry", status.commit_index)
    yield _unlabelled_metric("applied_index", GAUGE, "Index of the last applied entry", status.applied_index)
    yield _unlabelled_metric("snapshot_index", GAUGE, "Last entry in the newest snapshot", status.snapshot_index)
    yield _unlabelled_metric(
        "snapshot_timestamp_seconds", GAUGE, "Time of the newest snapshot's last entry", status.snapshot_ms / 1000
    )
    yield _unlabelled_metric(
        "checked_index", GAUGE, "Last index at which the state matched the majority", status.checked_index
    )
    repairs = measured.repair_count
    yield _unlabelled_metric("state_repairs_total", COUNTER, "Times that the leader's state replaced this one", repairs)
    yield _unlabelled_metric("log_first_index", GAUGE, "First entry in the log", status.first_index)
    yield _unlabelled_metric("disk_free_bytes", GAUGE, "Free disk space; 0 if not measured", status.free_bytes or 0)
    yield _unlabelled_metric(
        "disk_needed_bytes", GAUGE, "Free disk space below which a leader refuses commands", needed
    )
    yield _histogram_metric("flush_duration_seconds", "Flushes of the log to disk", measured.flush_durations)


def _memory_metrics(server: RaftServer) -> Iterator[Metric | DurationHistogram]:
    used = server.memory.used_bytes or 0
    limit = server.memory.present_limit_bytes
    yield _unlabelled_metric("memory_bytes", GAUGE, "Memory used by the process; 0 if not measured", used)
    yield _unlabelled_metric(
        "memory_limit_bytes", GAUGE, "Memory use above which a leader accepts only removals; 0 for no limit", limit
    )


def _client_metrics(status: Status, measured: Measurements) -> Iterator[Metric | DurationHistogram]:
    rejected = {reason.name.lower(): measured.rejected_batch_counts[reason] for reason in REJECTION_REASONS}
    expired = measured.expired_session_count
    yield _unlabelled_metric("sessions", GAUGE, "Open sessions of the cluster", status.sessions)
    yield _unlabelled_metric("clients", GAUGE, "Clients connected to this member", status.clients)
    yield _unlabelled_metric(
        "queries_waiting", GAUGE, "Batches of queries that wait at this member", measured.waiting_query_count
    )
    yield _unlabelled_metric("sessions_expired_total", COUNTER, "Sessions that expired", expired)
    yield _labelled_metric("rejected_total", COUNTER, "Rejected batches of commands", "reason", rejected)
    yield _unlabelled_metric(
        "protocol_errors_total", COUNTER, "Connections closed for protocol errors", status.protocol_errors
    )


def _unlabelled_metric(name: str, kind: str, text: str, value: float) -> Metric:
    return Metric(name, kind, text, (), {(): value})


def _labelled_metric(name: str, kind: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    return Metric(name, kind, text, (label,), {(each,): value for each, value in values.items()})


def _histogram_metric(name: str, text: str, histogram: Histogram) -> DurationHistogram:
    buckets = histogram.cumulative_counts(BUCKET_LOG2_NANOSECONDS)
    return DurationHistogram(name, text, buckets, histogram.count, histogram.total_ns / 1e9)
