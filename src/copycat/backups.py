"""Tracks a cluster's backup schedule: how often a backup is expected, and when the last one succeeded.

The program that takes backups, on any host, writes this status to an ordinary replicated value, so it survives leader
changes. The members read that value, and report a problem when a backup is overdue.
"""

from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec

from copycat.atomic import value
from copycat.errors import CopycatError
from copycat.io.serializer import decode_value
from copycat.resource.operations import CATALOG, GET

if TYPE_CHECKING:
    from copycat.raft.machine.executor import Machines

BACKUP_STATUS_PATH: Final = "copycat/backup"

OVERDUE_AFTER_INTERVALS: Final = 1.25
"""The number of backup intervals after which a backup counts as overdue.

The margin allows for the time that a backup takes, and for retries.
"""


class BackupStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The backup status that is stored in the cluster.

    Attributes:
        every_s: The interval between backups, in seconds.
        last: The start time of the last successful backup, in ISO 8601 format, or None if there was none.
        problem: Why backups are currently failing, or None if they are not.
    """

    every_s: float
    last: str | None = None
    problem: str | None = None


def describe_backup_problem(machines: "Machines", now_ms: int) -> str | None:
    """Return a description of a failing or overdue backup, according to this member's state.

    Return None if the backups are up to date, or none are scheduled.

    Args:
        now_ms: The current time, in milliseconds since the Unix epoch.
    """
    entry = _query_locally(machines, CATALOG, GET, BACKUP_STATUS_PATH)
    if entry is None or entry[1] != value.ValueMachine.type_name:
        return None
    data = _query_locally(machines, entry[0], value.GET)
    if data is None:
        return None
    try:
        note = msgspec.convert(decode_value(data), BackupStatus)
        last = None if note.last is None else datetime.fromisoformat(note.last).timestamp()
    except CopycatError, msgspec.ValidationError, ValueError:  # another program has written to that path
        return None
    since = f"the last backup was taken at {note.last}" if note.last else "no backup has been taken yet"
    if note.problem is not None:
        return f"no backup: {note.problem}; {since}"
    if last is None or now_ms / 1000 <= last + OVERDUE_AFTER_INTERVALS * note.every_s:
        return None
    every = f"{note.every_s / 3600:g} h" if note.every_s >= 3600 else f"{note.every_s / 60:g} min"
    return f"no backup: a backup is due every {every}, and {since}"


def _query_locally(machines: "Machines", target: int, operation_id: int, *arguments: str) -> Any:
    (found,) = machines.query(None, [[target, 0, operation_id, *arguments]], alike=False)
    return msgspec.msgpack.decode(found) if isinstance(found, msgspec.Raw) else found
