"""The commands `locks`, `release` and `queue`.

`locks` lists holders and waiters, `release` takes a lock away from a hung holder, and `queue` lists the items of a
queue, or revives or discards its dead-lettered items.
"""

import asyncio
from argparse import ArgumentTypeError, Namespace
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from copycat.adapters.base import ADAPTERS, format_inline_value, format_key
from copycat.adapters.json_form import key_to_json
from copycat.cli.command import (
    ADDRESSES_ARGUMENT,
    JSON_FLAG,
    JSON_LINES_FLAG,
    PREFIX_ARGUMENT,
    Argument,
    Setting,
    SettingError,
    Subcommand,
    make_number_parser,
    print_result,
)
from copycat.cli.servers import resolve_prefix_argument
from copycat.cli.shell import (
    CONCURRENT_CALLS_MAX,
    EXIT_STATUS_HELP,
    NO_READ_PERMISSION_TEXT,
    SETTINGS,
    STALE_READ_SETTING,
    ListedResource,
    ShellClient,
    open_existing_resource,
    run_in_session,
    short_type_name,
)
from copycat.cli.text import format_table
from copycat.coordination import DistributedQueue
from copycat.coordination.items import ListedItem
from copycat.coordination.locks import LIST_REQUESTS_WITH_KEYS, DistributedLocks, LocksMachine
from copycat.coordination.queue_machine import LENGTHS
from copycat.coordination.release import find_holder_to_release
from copycat.coordination.wait_queue import LIST_REQUESTS, LISTED_REQUESTS_MAX, UNKNOWN_AGE
from copycat.errors import (
    ConfigurationError,
    CopycatError,
    PermissionDeniedError,
    ResourceTypeError,
    UnknownResourceError,
)
from copycat.resource.resource import Resource
from copycat.util.options import Range
from copycat.util.typedefs import JsonValue

EPILOG = f"""\
example: copycat locks --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003
         copycat locks data/

Lists every lock, election, read-write lock and semaphore: who holds it, for how long and with which fencing token, and
who is waiting. A DistributedLocks has a line for each of up to 100 held keys, first for those that have waiters. If a
program of `copycat lock NAME` has exited, a line for NAME/leftovers names the processes that still keep its lock.

JSON: path, type, holding and waiting (counts), and holders and line (the first 100 holders and waiters). Each of these
has session, name, token and age_ms, and in a DistributedLocks also key. age_ms is null if the age is not recorded.

{EXIT_STATUS_HELP}"""

LOCK_TYPE_NAMES: Final = {
    name for name, kind in ADAPTERS.items() if kind.has_wait_queue and kind.has_only_session_state
}
SESSIONS_SHOWN_MAX: Final = 3

LEFTOVERS_PATH_SUFFIX: Final = "/leftovers"
"""While only leftovers keep the lock NAME, `copycat lock` holds a key with their names in the table NAME/leftovers.

That table is a DistributedLocks, because a held key ends with its session, and needs no right to write.
"""


class LockState(NamedTuple):
    """The holders and waiters of one lock, election or semaphore.

    Attributes:
        holder_count: The number of holders, or None if the user may not read the resource.
        waiter_count: The number of waiters, or None if the user may not read the resource.
        holders: The requests of the holders. A long list is truncated.
        line: The requests in the wait queue. A long list is truncated.
    """

    path: str
    type_name: str
    holder_count: int | None
    waiter_count: int | None
    holders: list[list[Any]]
    line: list[list[Any]]


@Subcommand(
    summary="list locks and elections with their holders and waiters",
    settings=(*SETTINGS, STALE_READ_SETTING),
    epilog=EPILOG,
    arguments=(ADDRESSES_ARGUMENT, PREFIX_ARGUMENT, JSON_LINES_FLAG),
)
def locks(options: Namespace) -> int:
    """Print each lock, election and semaphore with its holders and waiters."""
    resolve_prefix_argument(options)
    found, names, scope = run_in_session(options, _list_locks)
    if options.json:
        for each in found:
            claims = {
                name: [_lock_request_as_dict(claim, names) for claim in getattr(each, name)]
                for name in ("holders", "line")
            }
            counts = {"holding": each.holder_count, "waiting": each.waiter_count}
            print_result(options, "", {"path": each.path, "type": short_type_name(each.type_name), **counts, **claims})
    elif found:
        rows = [format_lock_row(each, names) for state in found for each in _split_by_key(state)]
        print(format_table(["path", "type", "held by", "waiting"], rows))
    else:
        print(f"there are none{scope}" + (f" whose paths begin with {options.prefix!r}" if options.prefix else ""))
    return 0


def _split_by_key(state: LockState) -> Iterator[LockState]:
    """Yield one state for each listed key of a lock table, or `state` itself if its requests have no keys."""
    keys = [key for _, _, _, _, *key in state.holders]
    if not any(keys):
        yield state
        return
    for holder in state.holders:
        line = [waiter for waiter in state.line if waiter[-1] == holder[-1]]
        yield LockState(f"{state.path}[{format_key(holder[-1])}]", state.type_name, 1, len(line), [holder], line)
    holding = (state.holder_count or 0) - len(state.holders)
    waiting = (state.waiter_count or 0) - len(state.line)
    if holding or waiting:
        yield LockState(state.path, state.type_name, holding, waiting, [], [])


def format_lock_row(state: LockState, names: Mapping[int, str]) -> list[str]:
    """Return the table row for one lock: its path, type, holders and waiters."""

    def describe_session(session: int, age_ms: int) -> str:
        return names.get(session, f"session {session}") + _format_age_suffix(age_ms)

    if state.holder_count is None or state.waiter_count is None:
        return [state.path, short_type_name(state.type_name), NO_READ_PERMISSION_TEXT]
    holders = [
        f"{describe_session(session, age_ms)}, token {token}"
        for session, _, age_ms, token, *_ in state.holders[:SESSIONS_SHOWN_MAX]
    ]
    line = [describe_session(session, age_ms) for session, _, age_ms, *_ in state.line[:SESSIONS_SHOWN_MAX]]
    return [
        state.path,
        short_type_name(state.type_name),
        _join_truncated(holders, state.holder_count),
        _join_truncated(line, state.waiter_count),
    ]


def _join_truncated(names: list[str], count: int) -> str:
    return "; ".join([*names, *([f"{count - len(names):,} more"] if count > len(names) else [])])


def _format_age_suffix(age_ms: int) -> str:
    return "" if age_ms == UNKNOWN_AGE else f" for {_format_duration(age_ms / 1000)}"


def _format_duration(seconds: float | None) -> str:
    if seconds is None:
        return "unknown"
    for unit, unit_seconds in (("d", 86400), ("h", 3600)):
        if seconds >= 2 * unit_seconds:
            return f"{seconds / unit_seconds:.1f} {unit}"
    return f"{int(seconds)} s" if seconds < 120 else f"{int(seconds) // 60} min"


def _lock_request_as_dict(request: list[Any], names: Mapping[int, str]) -> dict[str, JsonValue]:
    session, _, age_ms, token, *key = request
    return {
        "session": session,
        "name": names.get(session),
        "age_ms": None if age_ms == UNKNOWN_AGE else age_ms,
        "token": token or None,
        **({"key": key_to_json(*key)} if key else {}),
    }


async def _list_locks(shell: ShellClient, options: Namespace) -> tuple[list[LockState], dict[int, str], str]:
    """Return the state of each lock, the names of the sessions involved, and a note to print if there are no locks.

    The note says that permissions may hide some locks. It is "" if they cannot.
    """
    listed = [each for each in await shell.list_resources(options.prefix) if each.type_name in LOCK_TYPE_NAMES]
    found: list[LockState] = []
    for start in range(0, len(listed), CONCURRENT_CALLS_MAX):
        some = listed[start : start + CONCURRENT_CALLS_MAX]
        answers = await asyncio.gather(*(_query_lock_state(shell, each) for each in some))
        found += [
            LockState(each.path, each.type_name, *answer)
            for each, answer in zip(some, answers, strict=True)
            if answer is not None and (answer[0] != 0 or not _is_table_of_leftovers(each.path, each.type_name))
        ]
    sessions = await shell.describe_sessions(claim[0] for each in found for claim in (*each.holders, *each.line))
    names = {id_: name for id_, (_, name) in sessions.items() if name}
    return found, names, "" if found else await shell.explain_empty_listing()


async def _query_lock_state(shell: ShellClient, listed: ListedResource) -> Any:
    """Return the counts and lists of a lock's holders and waiters, or None if the lock was deleted in the meantime."""
    hidden: tuple[None, None, list[list[int]], list[list[int]]] = None, None, [], []
    if not listed.is_readable:
        return hidden
    try:
        _, handle = await open_existing_resource(shell, listed.path)
        return await _list_requests(handle, "locks")
    except UnknownResourceError:
        return None
    except PermissionDeniedError:
        return hidden


async def _list_requests(handle: Resource, what: str) -> Any:
    """Return the counts and lists of a lock's holders and waiters. For a lock table, each row ends with its key."""
    query = LIST_REQUESTS_WITH_KEYS if isinstance(handle, DistributedLocks) else LIST_REQUESTS
    return await handle.query(query, LISTED_REQUESTS_MAX, what=what)


def _is_table_of_leftovers(path: str, type_name: str) -> bool:
    return path.endswith(LEFTOVERS_PATH_SUFFIX) and type_name == LocksMachine.type_name


async def announce_leftovers(shell: ShellClient, path: str, token: int, names: str) -> None:
    """Show, until this call is cancelled, that only the named processes keep the lock at `path`."""
    with suppress(CopycatError):  # as for a lack of rights, which must not end the job
        table = await shell.create(path + LEFTOVERS_PATH_SUFFIX, DistributedLocks[str])
        async with table.hold(f"{names} of token {token}"):
            await asyncio.get_running_loop().create_future()


async def find_leftover_holders(shell: ShellClient, path: str) -> str:
    """Return the names of the leftovers that keep the lock at `path`, or "" if the lock has any other holder.

    Raises:
        UnknownResourceError: If the lock has never had leftovers.
    """
    table = await shell.get(path + LEFTOVERS_PATH_SUFFIX, DistributedLocks[str])
    names = {session: format_key(key) for session, *_, key in (await _list_requests(table, "leftovers"))[2]}
    _, handle = await open_existing_resource(shell, path)
    holders = [session for session, *_ in (await _list_requests(handle, "holders"))[2]]
    return "; ".join(names[each] for each in holders) if names.keys() >= set(holders) else ""


# -- release -----------------------------------------------------------------------------------------------------------


RELEASE_EPILOG = f"""\
example: copycat release invoices 213 --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003

Use this if a client hangs while holding a lock. If you can, kill its process instead: this command cannot cancel
threads, blocking code or child processes, which may keep running alongside the next holder.

The command ends the holder's session, which loses everything that it holds. The client cancels the body of `hold()`.
The next waiter gets the lock once the session has timed out. If you give TOKEN, as shown by `copycat locks`, nothing
happens if the lock has changed hands since. The command needs the read and administer rights.

JSON: path, token, session, name and within_ms, and for a DistributedLocks also key.

{EXIT_STATUS_HELP}"""


@Subcommand(
    summary="take a lock away from a hung client",
    settings=SETTINGS,
    epilog=RELEASE_EPILOG,
    arguments=(
        ADDRESSES_ARGUMENT,
        Argument("path", metavar="NAME", help="the path of a lock, an election, a semaphore or a queue"),
        Argument("token", metavar="TOKEN", nargs="?", type=int, help="the fencing token of the holder to release"),
        JSON_FLAG,
    ),
)
def release(options: Namespace) -> int:
    """End the session of a lock's holder, and print which client it belonged to."""
    # argparse reads two arguments as MEMBERS and NAME. With the setting `members`, they are NAME and TOKEN.
    if options.members and options.addresses is not None and options.token is None:
        try:
            options.addresses, options.path, options.token = None, options.addresses, int(options.path)
        except ValueError:
            raise SettingError(f"TOKEN must be a number, not {options.path!r}") from None
    return run_in_session(options, _release)


async def _release(shell: ShellClient, options: Namespace) -> int:
    path = options.path
    adapter, handle = await open_existing_resource(shell, path)
    if not adapter.has_wait_queue:
        raise ResourceTypeError(f"{path!r} is a {adapter.name}, which cannot be held")
    session, _, _, token, *key = find_holder_to_release(path, await _list_requests(handle, "release"), options.token)
    timeout_ms, name = (await shell.describe_sessions([session])).get(session, (None, ""))
    await shell.end_session(session)
    when = "when that has timed out" if timeout_ms is None else f"in about {timeout_ms / 1000:g} s"
    lock = f"{path!r}, key {format_inline_value(format_key(*key))}" if key else repr(path)
    text = (
        f"the session of {format_inline_value(name) or f'client {session}'} is ended: {lock}, token {token}, passes "
        f"on {when}"
    )
    facts = {"path": path, "token": token, "session": session, "name": name or None, "within_ms": timeout_ms}
    return print_result(options, text, facts | ({"key": key_to_json(*key)} if key else {}))


# -- queue -------------------------------------------------------------------------------------------------------------


QUEUE_EPILOG = f"""\
example: copycat queue mail --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003

Lists the items that workers have taken (longest-held first), the waiting items (in delivery order), and the items that
were set aside because they failed too often. The command does not take any items. It shortens long items, and shows a
Celery task by its name and id; --json prints whole items.

--revive returns an item that was set aside to its position, with its attempts reset, and --discard removes it for good.
Give the id from the list, or "all". An id that is not in that list is an error. To cancel a waiting item, use
`copycat remove`.

JSON: state (taken, waiting or dead), id, item and attempts. A taken item also has age in seconds, session and worker; a
waiting item has age and delay; a dead item has why. With --revive or --discard: path, and the number of items as
revived or discarded.

{EXIT_STATUS_HELP}"""

ITEM_CHARS_MAX: Final = 100  # enough for the name and the id of a Celery task

LIMIT_SETTING = Setting(
    name="limit",
    metavar="N",
    parse=make_number_parser(Range(1, 1000)),
    default=20,
    help="the maximum number of items in each list (default: 20)",
)


def _parse_dead_item(text: str) -> int | str:
    if text != "all" and not (text.isdecimal() and 0 < int(text) < 2**63):
        raise ArgumentTypeError(f'expected the id of an item that was set aside, or "all", not {text!r}')
    return text if text == "all" else int(text)


@Subcommand(
    summary="list the items of a queue, or revive or discard those set aside",
    settings=(*SETTINGS, STALE_READ_SETTING, LIMIT_SETTING),
    epilog=QUEUE_EPILOG,
    arguments=(
        ADDRESSES_ARGUMENT,
        Argument("path", metavar="PATH", help="the path of a queue"),
        Argument("--revive", metavar="ID", type=_parse_dead_item, help='retry an item that was set aside, or "all"'),
        Argument("--discard", metavar="ID", type=_parse_dead_item, help='remove an item that was set aside, or "all"'),
        JSON_LINES_FLAG,
    ),
)
def queue(options: Namespace) -> int:
    """Print the taken, waiting and dead-lettered items of a queue, or revive or discard dead-lettered items."""
    if options.revive and options.discard:
        raise ConfigurationError("give --revive or --discard, not both")
    if options.revive or options.discard:
        return run_in_session(options, _revive_or_discard)
    lists = run_in_session(options, _fetch_queue_items)
    if options.json:
        for state, (_, items) in lists.items():
            for item in items:
                fields = ("id", "item", "attempts", *QUEUE_TABLE_FORMATS[state].fields)
                print_result(options, "", {"state": state, **{name: getattr(item, name) for name in fields}})
        return 0
    parts = []
    for state, (count, items) in lists.items():
        shown = QUEUE_TABLE_FORMATS[state]
        title = f"{shown.title}: {count:,}" + (f", of which the first {len(items):,}" if len(items) < count else "")
        rows = [
            [str(each.id), _summarize_item(each.item), str(each.attempts), *shown.format_cells(each)] for each in items
        ]
        parts.append(f"{title}\n{format_table(['id', 'item', 'attempts', *shown.headings], rows)}" if rows else title)
    print("\n\n".join(parts))
    return 0


def _summarize_item(item: JsonValue) -> str:
    """Format an item for a table, in which the longest item sets the width of every row."""
    match item:
        case {"headers": {"task": str(name), "id": str(task_id)}, "properties": {"delivery_tag": _}}:
            item = f"{name}[{task_id}]"  # as in Celery's log
    text = format_inline_value(item)
    return text if len(text) <= ITEM_CHARS_MAX else text[: ITEM_CHARS_MAX - 3] + "..."


class QueueTableFormat(NamedTuple):
    """Describes how `copycat queue` prints the items in one state: taken, waiting or dead-lettered.

    Attributes:
        fields: The additional JSON fields for this state.
        headings: The additional table columns for this state.
        format_cells: Returns an item's cells for those columns.
    """

    title: str
    fields: tuple[str, ...]
    headings: tuple[str, ...]
    format_cells: Callable[[Any], tuple[str, ...]]


QUEUE_TABLE_FORMATS: Final = {
    "taken": QueueTableFormat(
        "taken",
        ("age", "session", "worker"),
        ("for", "by"),
        lambda item: (_format_duration(item.age), item.worker or f"session {item.session}"),
    ),
    "waiting": QueueTableFormat(
        "waiting",
        ("age", "delay"),
        ("for", "due"),
        lambda item: (_format_duration(item.age), f"in {_format_duration(item.delay)}" if item.delay else "now"),
    ),
    "dead": QueueTableFormat("set aside", ("why",), ("last error",), lambda item: (item.why,)),
}


async def _open_queue(shell: ShellClient, path: str) -> DistributedQueue[JsonValue]:
    kind, handle = await open_existing_resource(shell, path)
    if not isinstance(handle, DistributedQueue):
        raise ResourceTypeError(f"{path!r} is a {kind.name}, not a queue: copycat get {path}")
    return handle


async def _revive_or_discard(shell: ShellClient, options: Namespace) -> int:
    path = options.path
    handle = await _open_queue(shell, path)
    which = options.revive or options.discard
    change, verb = (handle.revive, "revived") if options.revive else (handle.discard, "discarded")
    count = await change(None if which == "all" else which)
    if not count and which != "all":
        raise ConfigurationError(
            f"{path!r} has no item with the id {which} that was set aside: copycat queue lists the ids"
        )
    return print_result(options, f"{verb}: {count:,}", {"path": path, verb: count})


async def _fetch_queue_items(
    shell: ShellClient, options: Namespace
) -> dict[str, tuple[int, Sequence[ListedItem[JsonValue]]]]:
    """Return the total count and the first `options.limit` items for each state: taken, waiting and dead."""
    handle = await _open_queue(shell, options.path)
    lengths: list[int] = await handle.query(LENGTHS, what="queue")
    claims: list[Any] = await handle.query(LIST_REQUESTS, 1, what="queue")
    (waiting, dead_lettered), taken = lengths, claims[0]
    dead = []
    async for item in handle.dead():
        dead.append(item)
        if len(dead) == options.limit:
            break
    return {
        "taken": (taken, await handle.taken(options.limit)),
        "waiting": (waiting, await handle.waiting(options.limit)),
        "dead": (dead_lettered, dead),
    }
