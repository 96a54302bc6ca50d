"""What operators see of periodic jobs, in `copycat jobs`, the console and the metrics.

Servers have no type for jobs. A job is an election beside a value that holds a `JobRecord`.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from copycat.atomic import value
from copycat.coordination.election import ElectionMachine
from copycat.coordination.wait_queue import LIST_REQUESTS
from copycat.errors import DecodeError, PermissionDeniedError, UnknownResourceError
from copycat.io.serializer import decode_value
from copycat.periodic.record import HEALTHY_ATTEMPTS_MAX, RECORD_PATH_SUFFIX, JobRecord
from copycat.resource.operations import CATALOG, GET, PATHS, SESSIONS_BY_ID
from copycat.util.typedefs import JsonObject

RECORD_BYTES_MAX: Final = 32 * 1024
"""A larger value is not decoded, because it is no record. The three errors of a record have at most 6,000 bytes."""

ELECTIONS_PER_PAGE: Final = 100
OVERDUE_SECONDS_MIN: Final = 10.0
"""The delay from which a job's state is "overdue". A failover or a small clock skew causes less."""

RunQueries = Callable[[Sequence[Any]], Awaitable[Sequence[Any]]]
"""Runs queries of the form (resource id, operation id, *arguments). The result of a failed query is its exception."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStatus:
    """A job's record, and the epoch of its leader, which is 0 if it has no leader."""

    record: JobRecord
    epoch: int

    @property
    def is_running(self) -> bool:
        """Whether the leader has started an attempt, and has not reported its end."""
        return self.record.current is not None and self.record.current.epoch == self.epoch != 0

    @property
    def crashes(self) -> int:
        """The number of attempts at the current run that have lost their worker."""
        return len(self.record.current.other_unreported_epochs(self.epoch)) if self.record.current else 0

    @property
    def is_failing(self) -> bool:
        """Whether the last finished run, or an attempt at the current run, has failed, or the run keeps restarting."""
        run = self.record.current
        return bool(self.record.error or self.crashes or (run and (run.error or run.attempts > HEALTHY_ATTEMPTS_MAX)))

    @property
    def next_run(self) -> datetime:
        """The time at which the first run is due that is neither finished nor running."""
        return self.record.current.following_run if self.record.current and self.is_running else self.record.next_run

    def overdue_seconds(self, now: float) -> float:
        """Return for how long `next_run` has been waiting at the Unix time `now`."""
        return max(0.0, round(now - self.next_run.timestamp(), 3))

    def state(self, now: float) -> str:
        """Return the most important fact about the job, in a word or two."""
        if self.is_failing:
            return "failing"
        if self.overdue_seconds(now) >= OVERDUE_SECONDS_MIN:
            return "overdue"
        return "running" if self.is_running else "waiting" if self.epoch else "no worker"

    def as_json(self, now: float) -> JsonObject:
        """Return the fields that `copycat jobs --help` describes, except the path and the worker."""
        record = self.record.with_history()
        run = record.current
        return {
            "state": self.state(now),
            "schedule": record.schedule,
            "current_run": run
            and {
                "scheduled_at": _format_time(run.scheduled_at),
                "started_at": _format_time(run.started_at),
                "running": self.is_running,
                "attempts": run.attempts,
                "crashes": self.crashes,
            },
            "last_success": _format_time(record.last_success),
            "last_error": record.last_error,
            "last_error_at": _format_time(record.last_error_at),
            "next_run": _format_time(self.next_run),
            "overdue_seconds": self.overdue_seconds(now),
        }


def _format_time(time: datetime | None) -> str | None:
    return None if time is None else time.astimezone(UTC).isoformat(timespec="milliseconds")


def decode_status(data: object, epoch: int) -> JobStatus | None:
    """Return the status of a job whose value holds `data`, or None if a program has stored something else there."""
    if not isinstance(data, bytes) or len(data) > RECORD_BYTES_MAX:
        return None
    try:
        status = JobStatus(record=decode_value(data, JobRecord), epoch=epoch)
        status.as_json(0)  # times near the years 1 and 9999 cannot be converted
    except DecodeError, OSError, OverflowError, ValueError:
        return None
    return status


async def list_jobs(run_queries: RunQueries, prefix: str, now: float, limit: int | None = None) -> list[JsonObject]:
    """Return the jobs that the caller may read, and whose paths begin with `prefix`, sorted by path."""
    jobs: list[JsonObject] = []
    after = ""
    while limit is None or len(jobs) < limit:
        (paths,) = await run_queries([(CATALOG, PATHS, prefix, ElectionMachine.type_name, after, ELECTIONS_PER_PAGE)])
        if isinstance(paths, Exception):
            raise paths
        jobs += await _read_jobs(run_queries, paths, now)
        if len(paths) < ELECTIONS_PER_PAGE:
            break
        after = paths[-1]
    return jobs[:limit]


async def _read_jobs(run_queries: RunQueries, paths: list[str], now: float) -> list[JsonObject]:
    async def read(queries: dict[str, tuple[Any, ...]]) -> dict[str, Any]:
        """Return the results by path, without those of resources that are missing or hidden."""
        found = {}
        for path, result in zip(queries, await run_queries([*queries.values()]) if queries else (), strict=True):
            if isinstance(result, PermissionDeniedError | UnknownResourceError | None):
                continue
            if isinstance(result, Exception):
                raise result
            found[path] = result
        return found

    values = await read({path: (CATALOG, GET, path + RECORD_PATH_SUFFIX) for path in paths})
    records = await read(
        {path: (entry[0], value.GET) for path, entry in values.items() if entry[1] == value.ValueMachine.type_name}
    )
    elections = await read({path: (CATALOG, GET, path) for path in records})
    listings = await read({path: (entry[0], LIST_REQUESTS, 1) for path, entry in elections.items()})
    (rows,) = await run_queries([(CATALOG, SESSIONS_BY_ID, [row[0] for each in listings.values() for row in each[2]])])
    names = {} if isinstance(rows, Exception) else {session: name for session, _, name in rows}
    jobs: list[JsonObject] = []
    for path, (_, _, leaders, _) in listings.items():
        session, _, _, epoch = leaders[0] if leaders else (None, 0, 0, 0)
        if (status := decode_status(records[path], epoch)) is not None:
            worker = None if session is None else names.get(session) or f"session {session}"
            jobs.append({"path": path, "worker": worker, **status.as_json(now)})
    return jobs
