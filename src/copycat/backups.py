"""The state of a cluster's backups: how often one is wanted, and when the last one succeeded.

A program that takes backups, on whatever host, writes that into an ordinary value, so it outlives every leader. The
members look at it, and report when a backup is missing.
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

PATH: Final = "copycat/backup"

LATE: Final = 1.25
"""A backup counts as missing so many intervals after the last: it takes time, and one that fails is tried again."""


class BackupNote(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's note of its backups.

    Attributes:
        every_s: seconds from one backup to the next.
        last: when the last one was begun that succeeded, in ISO 8601; None: there was none.
        problem: why they fail now; None: they do not.
    """

    every_s: float
    last: str | None = None
    problem: str | None = None


def why_no_backup(machines: "Machines", now_ms: int) -> str | None:
    """Say what is wrong with the backups, by the state of this member; None: nothing, or none are wanted.

    Args:
        now_ms: the time, in milliseconds since 1970.
    """
    entry = _ask(machines, CATALOG, GET, PATH)
    if entry is None or entry[1] != value.ValueMachine.type_name:
        return None
    data = _ask(machines, entry[0], value.GET)
    if data is None:
        return None
    try:
        note = msgspec.convert(decode_value(data), BackupNote)
        last = None if note.last is None else datetime.fromisoformat(note.last).timestamp()
    except (CopycatError, msgspec.ValidationError, ValueError):  # another program has written there
        return None
    since = f"the last one is of {note.last}" if note.last else "there is none yet"
    if note.problem is not None:
        return f"no backup: {note.problem}; {since}"
    if last is None or now_ms / 1000 <= last + LATE * note.every_s:
        return None
    every = f"{note.every_s / 3600:g} h" if note.every_s >= 3600 else f"{note.every_s / 60:g} min"
    return f"no backup: one is wanted every {every}, and {since}"


def _ask(machines: "Machines", target: int, operation_id: int, *arguments: str) -> Any:
    (found,) = machines.query(None, [[target, 0, operation_id, *arguments]], alike=False)
    return msgspec.msgpack.decode(found) if isinstance(found, msgspec.Raw) else found
