"""The JSON endpoints that the console's page reads. Each returns one page of a list, with the list's total."""

import time
from collections.abc import Awaitable, Callable, Container
from typing import Any, Final

from copycat.adapters.base import ADAPTERS, ConsolePageReader, format_key, is_error, unwrap_result
from copycat.adapters.json_form import key_from_json
from copycat.adapters.key_argument import parse_json_key
from copycat.coordination.locks import LIST_REQUESTS_WITH_KEYS, LocksMachine
from copycat.coordination.wait_queue import LIST_REQUESTS, LISTED_REQUESTS_MAX, UNKNOWN_AGE
from copycat.errors import CopycatError, PermissionDeniedError, UnknownResourceError
from copycat.io.http import HttpError
from copycat.periodic.status import list_jobs
from copycat.raft.protocol.status import StatusDetailsRequest
from copycat.resource.operations import CATALOG, GET, LIST, PAGE_ITEMS_MAX, SESSIONS, Entry, is_durable
from copycat.util.typedefs import JsonValue
from copycat.web.overview import Reading, build_overview

QueryParameters = dict[str, str]
"""The query parameters of a request. If a name is repeated, the last value wins."""

Endpoint = Callable[[Reading, QueryParameters], Awaitable[dict[str, JsonValue]]]

CATALOG_PAGES_MAX: Final = 10
"""The maximum number of the catalog's pages that one request scans, to count rows or to find what sessions hold."""


async def _count_rows(read_page: Callable[[Any], Awaitable[list[Any]]], after: str | int) -> dict[str, JsonValue]:
    """Return the `total` of a list in the catalog, and `is_total_exact`, which is false if counting stopped early.

    Args:
        read_page: Returns the rows after a cursor. A row is a cursor, or a list that begins with one.
    """
    total = 0
    for _ in range(CATALOG_PAGES_MAX):
        rows = await read_page(after)
        total += len(rows)
        if len(rows) < PAGE_ITEMS_MAX:
            return {"total": total, "is_total_exact": True}
        after = rows[-1][0] if isinstance(rows[-1], list) else rows[-1]
    return {"total": total, "is_total_exact": False}


async def list_resources(reader: Reading, parameters: QueryParameters) -> dict[str, JsonValue]:
    """Return one page of the resources whose paths start with `prefix` and sort after `after`.

    Each resource has a `path`, a `type`, and a `brief` with summary numbers or None, and `durable` if that is false.
    `hidden` is true if the page is empty and permissions may hide resources from the user.
    """
    prefix = parameters.get("prefix", "")
    rows = await reader.run_query(CATALOG, LIST, prefix, parameters.get("after", ""), reader.rows_per_page + 1)
    is_limited = False
    if not rows:
        (answer,) = await reader.run_queries([(CATALOG, SESSIONS, 0, 1, "")])
        is_limited = isinstance(answer, PermissionDeniedError)
    shown = [(path, target, name, ADAPTERS.get(name)) for path, target, name, *_ in rows[: reader.rows_per_page]]
    durability = {path: {} if is_durable(entry) else {"durable": False} for path, *entry in rows}
    queries = {
        path: (target, *kind.summary_query)
        for path, target, _, kind in shown
        if kind is not None and kind.summary_query
    }
    briefs = dict(zip(queries, await reader.run_queries([*queries.values()]), strict=True))
    return {
        "resources": [
            {
                "path": path,
                "type": name if kind is None else kind.name,
                "brief": None if is_error(brief := briefs.get(path)) else brief,
                **durability[path],
            }
            for path, _, name, kind in shown
        ],
        "more": len(rows) > reader.rows_per_page,
        "hidden": is_limited,
        **await _count_rows(lambda after: reader.run_query(CATALOG, LIST, prefix, after, PAGE_ITEMS_MAX), ""),
    }


async def read_resource(reader: Reading, parameters: QueryParameters) -> dict[str, JsonValue]:
    """Return the contents of the resource at `path`.

    For a map or a set, return one page of the entries whose keys start with `prefix` and sort after `after`.
    If `prefix` is the JSON of a key, as `copycat get` accepts it, the first page begins with that key's entry.

    Raises:
        UnknownResourceError: If there is no such resource.
    """
    path = parameters.get("path", "")
    entry: Entry | None = await reader.run_query(CATALOG, GET, path)
    if entry is None:
        raise UnknownResourceError(f"there is no resource at {path!r}")
    target, name, version, _ = entry
    if (kind := ADAPTERS.get(name)) is None:
        return {"path": path, "type": name, "version": version}
    prefix = parameters.get("prefix", "")
    after = parameters.get("after", "")
    page: dict[str, Any] = await kind.console_page(reader, target, prefix, after)
    if not after and (key := _parse_exact_key(prefix)) is not None:
        for field, rows in (await kind.console_rows_of_key(reader, target, key)).items():
            page[field] = rows + page[field]
    return {"path": path, "type": kind.name, "version": version} | page


def _parse_exact_key(text: str) -> bytes | None:
    """Return the encoded key whose JSON is `text`, or None if there is none. Only text keys have prefixes."""
    try:
        return key_from_json(parse_json_key(text))
    except CopycatError, RecursionError:
        return None


async def list_sessions(reader: Reading, parameters: QueryParameters) -> dict[str, JsonValue]:
    """Return one page of the sessions after the id `after`, oldest first, whose names contain `name`."""
    after = _parse_session_id(parameters.get("after", "0"))
    part = parameters.get("name", "")
    rows = await reader.run_query(CATALOG, SESSIONS, after, reader.rows_per_page + 1, part)
    shown = {
        id_: {"id": id_, "name": name, "timeout_ms": timeout_ms}
        for id_, timeout_ms, name in rows[: reader.rows_per_page]
    }
    _, answers = await reader.backend.fetch_statuses(StatusDetailsRequest(sessions=tuple(shown)))
    for status in answers.values():
        for id_, member, silent_ms in status.get("details", {}).get("sessions", ()):
            shown[id_] |= {"member": member, "silent_ms": silent_ms}
    held, is_complete = await _find_held_resources_by_session(reader, shown)
    for id_, paths in held.items():
        shown[id_]["holds"] = [*dict.fromkeys(paths)]
    return {
        "sessions": list(shown.values()),
        "more": len(rows) > reader.rows_per_page,
        "are_holds_complete": is_complete,
        **await _count_rows(lambda after: reader.run_query(CATALOG, SESSIONS, after, PAGE_ITEMS_MAX, part), 0),
    }


def _parse_session_id(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 19):
        raise HttpError(400, f"{text!r:.50} is not a session id")
    return int(text)


async def read_session(reader: Reading, id_: int) -> dict[str, Any]:
    """Return a session's `timeout_ms`, the path of each grant that it `holds`, and whether that list is complete.

    Raises:
        UnknownResourceError: If the session has ended.
    """
    # Unlike SESSIONS_BY_ID, this query tells a missing right from a missing session.
    rows = await reader.run_query(CATALOG, SESSIONS, id_ - 1, 1, "")
    if not rows or rows[0][0] != id_:
        raise UnknownResourceError(f"session {id_} has already ended")
    held, is_complete = await _find_held_resources_by_session(reader, {id_})
    return {"timeout_ms": rows[0][1], "holds": held.get(id_, []), "are_holds_complete": is_complete}


def requests_query(type_name: str) -> int:
    """Return the query that lists the holders and waiters of this type, with their keys if it has keys."""
    return LIST_REQUESTS_WITH_KEYS if type_name == LocksMachine.type_name else LIST_REQUESTS


async def _find_held_resources_by_session(
    reader: ConsolePageReader, sessions: Container[int]
) -> tuple[dict[int, list[str]], bool]:
    """Return the paths of the resources that each given session holds, by session id, and whether that is all.

    A path is repeated for each key, permit or item that the session holds there.

    Only the first `CATALOG_PAGES_MAX` pages of the catalog, and the first holders of each resource, are scanned.
    """
    found: dict[int, list[str]] = {}
    after = ""
    is_complete = True
    for _ in range(CATALOG_PAGES_MAX):
        rows = await reader.run_query(CATALOG, LIST, "", after, PAGE_ITEMS_MAX)
        held = [(path, target) for path, target, name, *_ in rows if name in ADAPTERS and ADAPTERS[name].has_wait_queue]
        lines = await reader.run_queries([(target, LIST_REQUESTS, LISTED_REQUESTS_MAX) for _, target in held])
        for (path, _), line in zip(held, lines, strict=True):
            holders = [] if is_error(line) else line[2]
            is_complete &= not is_error(line) and len(holders) == line[0]
            for session, *_ in holders:
                if session in sessions:
                    found.setdefault(session, []).append(path)
        if len(rows) < PAGE_ITEMS_MAX:
            return found, is_complete
        after = rows[-1][0]
    return found, False


LONG_WAIT_MS: Final = 60_000
LOCK_TYPE_NAMES: Final = {
    name for name, kind in ADAPTERS.items() if kind.has_wait_queue and not kind.expects_long_waits
}


async def list_long_lock_waits(reader: Reading) -> dict[str, JsonValue]:
    """Return the locks that one session has held for a long time while another session waits.

    Such a lock blocks a program even though the cluster is healthy. Elections and queues are excluded, because waiting
    is normal there. Only the first `PAGE_ITEMS_MAX` resources are scanned, and each lock is queried for only one holder
    and one waiter.

    Returns:
        A JSON object. `waits` lists the longest-held locks first, each with its `path`, the numbers of holders and
        waiters, and its first holder's identity and age. For a lock table, that holder is the one that the first waiter
        waits for, and `key` is its key.
    """
    (rows,) = await reader.run_queries([(CATALOG, LIST, "", "", PAGE_ITEMS_MAX)])
    # In a lock table, the oldest holder may hold a different key than the first waiter waits for.
    held = [
        (path, (target, requests_query(name), 1))
        for path, target, name, *_ in unwrap_result(rows)
        if name in LOCK_TYPE_NAMES
    ]
    lines = await reader.run_queries([query for _, query in held])
    found = [
        (path, line)
        for (path, _), line in zip(held, lines, strict=True)
        if not isinstance(line, Exception) and _is_long_lock_wait(*line)  # skip deleted or unreadable locks
    ]
    found.sort(key=lambda each: -_first_request_age_ms(each[1][2]))
    names = await reader.fetch_session_names(line[2][0][0] for _, line in found) if found else {}
    return {"waits": [_lock_wait_as_json(path, line, names) for path, line in found]}


def _is_long_lock_wait(_holding: int, _waiting: int, holders: list[list[int]], line: list[list[int]]) -> bool:
    return bool(holders and line) and min(_first_request_age_ms(holders), _first_request_age_ms(line)) >= LONG_WAIT_MS


def _first_request_age_ms(requests: list[list[int]]) -> float:
    """Return the age of the first lock request in milliseconds, or infinity if its age is unknown."""
    age_ms = requests[0][2]
    return float("inf") if age_ms == UNKNOWN_AGE else age_ms


def _lock_wait_as_json(path: str, line: list[Any], names: dict[int, str]) -> dict[str, JsonValue]:
    holding, waiting, ((session, _, age_ms, _, *key), *_), _ = line
    return {
        "path": path,
        "holding": holding,
        "waiting": waiting,
        "session": session,
        "name": names.get(session, ""),
        "age_ms": None if age_ms == UNKNOWN_AGE else age_ms,
        **({"key": format_key(*key)} if key else {}),
    }


async def list_periodic_jobs(reader: Reading, parameters: QueryParameters) -> dict[str, JsonValue]:
    """Return one page of the periodic jobs whose paths sort after `after`, with the fields of `copycat jobs --json`.

    `in_trouble` counts the failing and overdue jobs of all pages.
    """
    now = time.time()
    await reader.run_queries([])  # finds out whether the data is old
    # In old data, every job would become overdue, although it may be running on the other side of a partition.
    as_of = now
    if reader.stale is not None:
        response = reader.stale.response
        as_of = response.written_ms / 1000 if response.age_ms is None else now - response.age_ms / 1000
    jobs = await list_jobs(reader.run_queries, "", as_of)
    following = [job for job in jobs if job["path"] > parameters.get("after", "")]
    return {
        "jobs": following[: reader.rows_per_page],
        "more": len(following) > reader.rows_per_page,
        "total": len(jobs),
        "in_trouble": sum(job["state"] in ("failing", "overdue") for job in jobs),
        "time_ms": round(now * 1000),
    }


JSON_ENDPOINTS: Final[dict[str, Endpoint]] = {
    "cluster.json": lambda reader, _: build_overview(reader.backend),
    "waits.json": lambda reader, _: list_long_lock_waits(reader),
    "jobs.json": list_periodic_jobs,
    "resources.json": list_resources,
    "resource.json": read_resource,
    "sessions.json": list_sessions,
    "session.json": lambda reader, parameters: read_session(reader, _parse_session_id(parameters.get("id", ""))),
}
"""Maps the path of each JSON endpoint to the function that produces its response."""
