"""The adapters for resources that sessions acquire and wait for: locks, elections and semaphores."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from copycat.adapters.base import (
    DEFAULT_FIELD_CONVERTERS,
    ConsolePageReader,
    DecodedSnapshot,
    FieldConverter,
    FlatRows,
    ResourceAdapter,
    format_key,
    snapshot_to_tables,
)
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedReadWriteLock,
    DistributedSemaphore,
)
from copycat.coordination.locks import LIST_REQUESTS_WITH_KEYS
from copycat.coordination.wait_queue import LIST_REQUESTS, LISTED_REQUESTS_MAX, UNKNOWN_AGE
from copycat.resource.resource import Resource
from copycat.util.typedefs import JsonValue

_REQUEST_AGE_SECTION_FIELDS: Final = {"ages": ("session", "instance", "request", "since")}


def lock_snapshot_to_tables(
    parts: Sequence[tuple[str, FlatRows]],
    terms: tuple[str, ...],
    sections: Mapping[str, tuple[str, ...]],
    converters: Mapping[str, FieldConverter] = DEFAULT_FIELD_CONVERTERS,
) -> dict[str, JsonValue]:
    """Convert the snapshot of a lock-like resource to tables of holders, waiters and any additional `sections`.

    Args:
        parts: The resource's parts of the snapshot.
        terms: The field names for the resource-specific values that are stored with each request.
        sections: The field names of each additional section.
        converters: Functions that convert encoded fields to JSON values, by field name.
    """
    claim = ("session", "instance", "request", "timer", "token", "terms")
    shown = snapshot_to_tables(
        parts,
        {"token": ("token",), "held": claim, "line": claim, **_REQUEST_AGE_SECTION_FIELDS, **sections},
        converters,
    )
    for each in (*shown["held"], *shown["line"]):
        each.update(zip(terms, each.pop("terms"), strict=False))  # some values exist only for holders
    return {**shown, "token": shown["token"][0]["token"]}


async def holders_and_waiters_page(
    reader: ConsolePageReader, target: int, query: int = LIST_REQUESTS
) -> dict[str, JsonValue]:
    """Query a lock-like resource's holders and waiters, with their session names, for the console."""
    holding, waiting, holders, line = await reader.run_query(target, query, LISTED_REQUESTS_MAX)
    names = await reader.fetch_session_names(session for session, *_ in (*holders, *line))

    def describe_request(claim: list[Any]) -> dict[str, JsonValue]:
        session, _instance, age_ms, token, *key = claim
        return {
            "session": session,
            "name": names.get(session, ""),
            "age_ms": None if age_ms == UNKNOWN_AGE else age_ms,
            "token": token,
            **({"key": format_key(*key)} if key else {}),
        }

    return {
        "holding": holding,
        "waiting": waiting,
        "holders": [*map(describe_request, holders)],
        "line": [*map(describe_request, line)],
    }


class _LockLikeAdapter(ResourceAdapter[Resource]):
    """The base adapter for resources that sessions acquire while other sessions wait."""

    summary_query = (LIST_REQUESTS, 0)
    has_only_session_state = has_wait_queue = True

    async def console_page(
        self, reader: ConsolePageReader, target: int, prefix: str, after: str
    ) -> dict[str, JsonValue]:
        return await holders_and_waiters_page(reader, target)


class _ExclusiveLockAdapter(_LockLikeAdapter):
    """The base adapter for resources that only one session can hold at a time."""

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        token, holder, *rest = parts
        line = [part for part in rest if part[0] != "ages"]
        ages = snapshot_to_tables([part for part in rest if part[0] == "ages"], _REQUEST_AGE_SECTION_FIELDS)
        claims = [dict(zip(("session", "instance", "request", "timer"), claim, strict=True)) for claim in line]
        held_by = None if holder is None else dict(zip(("session", "instance", "request"), holder, strict=True))
        return {"token": token, "holder": held_by, "line": claims, **ages}


class _SharedLockAdapter(_LockLikeAdapter):
    """The base adapter for resources that several sessions can hold at the same time."""

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        return lock_snapshot_to_tables(parts, ("permits", "limit"), {})


class LockAdapter(_ExclusiveLockAdapter):
    """The adapter for `DistributedLock`."""

    name = "lock"
    handle = DistributedLock


class LocksAdapter(_LockLikeAdapter):
    """The adapter for `DistributedLocks`, a table with one lock per key."""

    name = "lock table"
    handle = DistributedLocks

    async def console_page(
        self, reader: ConsolePageReader, target: int, prefix: str, after: str
    ) -> dict[str, JsonValue]:
        return await holders_and_waiters_page(reader, target, LIST_REQUESTS_WITH_KEYS)

    def inspect_state(self, parts: DecodedSnapshot) -> JsonValue:
        return lock_snapshot_to_tables(
            parts, ("key",), {}, {"terms": lambda terms: [*map(DEFAULT_FIELD_CONVERTERS["key"], terms)]}
        )


class ElectionAdapter(_ExclusiveLockAdapter):
    """The adapter for `DistributedLeaderElection`."""

    name = "election"
    handle = DistributedLeaderElection
    expects_long_waits = True


class SemaphoreAdapter(_SharedLockAdapter):
    """The adapter for `DistributedSemaphore`."""

    name = "semaphore"
    handle = DistributedSemaphore


class ReadWriteLockAdapter(_SharedLockAdapter):
    """The adapter for `DistributedReadWriteLock`."""

    name = "read-write lock"
    handle = DistributedReadWriteLock
