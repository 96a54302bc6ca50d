"""The adapters for resources that sessions acquire and wait for: locks, elections and semaphores."""

from collections.abc import Mapping
from typing import Any, Final

from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedReadWriteLock,
    DistributedSemaphore,
)
from copycat.coordination.claim_queue import LINE, LINE_MAX, UNKNOWN_AGE
from copycat.kinds.kind import OF_MAPS, PageReader, ResourceKind, Show, tables

_AGES: Final = {"ages": ("session", "instance", "request", "since")}


def claim_tables(
    parts: list[Any],
    terms: tuple[str, ...],
    sections: Mapping[str, tuple[str, ...]],
    shows: Mapping[str, Show] = OF_MAPS,
) -> dict[str, Any]:
    """Convert the snapshot of a lock-like resource to tables of holders, waiters and any additional `sections`.

    Args:
        parts: The resource's parts of the snapshot.
        terms: The field names for the resource-specific values that are stored with each request.
        sections: The field names of each additional section.
        converters: Functions that convert encoded fields to JSON values, by field name.
    """
    claim = ("session", "instance", "request", "timer", "token", "terms")
    shown = tables(parts, {"token": ("token",), "held": claim, "line": claim, **_AGES, **sections}, shows)
    for each in (*shown["held"], *shown["line"]):
        each.update(zip(terms, each.pop("terms"), strict=False))  # some values exist only for holders
    return {**shown, "token": shown["token"][0]["token"]}


async def claims_page(reader: PageReader, target: int) -> dict[str, Any]:
    """Query a lock-like resource's holders and waiters, with their session names, for the console."""
    holding, waiting, holders, line = await reader.ask_one(target, LINE, LINE_MAX)
    names = await reader.session_names(session for session, *_ in (*holders, *line))

    def shown(claim: list[int]) -> dict[str, Any]:
        session, _instance, age_ms, token = claim
        return {
            "session": session,
            "name": names.get(session, ""),
            "age_ms": None if age_ms == UNKNOWN_AGE else age_ms,
            "token": token,
        }

    return {
        "holding": holding,
        "waiting": waiting,
        "holders": [*map(shown, holders)],
        "line": [*map(shown, line)],
    }


class _ClaimedKind(ResourceKind):
    """The base adapter for resources that sessions acquire while other sessions wait."""

    brief = (LINE, 0)
    is_fleeting = is_claimed = True

    async def page(self, reader: PageReader, target: int, prefix: str, after: str) -> dict[str, Any]:
        return await claims_page(reader, target)


class _LineKind(_ClaimedKind):
    """The base adapter for resources that only one session can hold at a time."""

    def state(self, parts: list[Any]) -> Any:
        token, holder, *rest = parts
        line = [part for part in rest if part[0] != "ages"]
        ages = tables([part for part in rest if part[0] == "ages"], _AGES)
        claims = [dict(zip(("session", "instance", "request", "timer"), claim, strict=True)) for claim in line]
        held_by = None if holder is None else dict(zip(("session", "instance", "request"), holder, strict=True))
        return {"token": token, "holder": held_by, "line": claims, **ages}


class _PermitKind(_ClaimedKind):
    """The base adapter for resources that several sessions can hold at the same time."""

    def state(self, parts: list[Any]) -> Any:
        return claim_tables(parts, ("permits", "limit"), {})


class LockKind(_LineKind):
    """The adapter for `DistributedLock`."""

    name = "lock"
    handle = DistributedLock


class LocksKind(_ClaimedKind):
    """The adapter for `DistributedLocks`, a table with one lock per key."""

    name = "lock table"
    handle = DistributedLocks

    def state(self, parts: list[Any]) -> Any:
        return claim_tables(parts, ("key",), {}, {"terms": lambda terms: [*map(OF_MAPS["key"], terms)]})


class ElectionKind(_LineKind):
    """The adapter for `DistributedLeaderElection`."""

    name = "election"
    handle = DistributedLeaderElection
    is_awaited = True


class SemaphoreKind(_PermitKind):
    """The adapter for `DistributedSemaphore`."""

    name = "semaphore"
    handle = DistributedSemaphore


class ReadWriteKind(_PermitKind):
    """The adapter for `DistributedReadWriteLock`."""

    name = "read-write lock"
    handle = DistributedReadWriteLock
