"""The operation ids of the catalog, the state machine that maps paths to resources.

The catalog is target 0, and every other target is a resource. A resource's id is the log index of the command that
created it, so ids increase and are never reused. Operation ids are never reused either.
"""

from typing import Any, Final

from copycat.errors import ConfigurationError, ResourceTypeError, SerializationError, TooLargeError

CATALOG: Final = 0

CREATE: Final = 1  # path, type name, type version, encoding version -> the new or existing entry
DELETE: Final = 2  # path, resource id (0 matches any) -> whether a resource was deleted
# Runs encoded operations atomically. Returns the list of their results or, if none ran, a dict of refusals by position.
# See `AtomicRunner` in the manager.
TOGETHER: Final = 3
SET_DURABLE: Final = 4  # resource id, whether it is durable

GET: Final = 16  # path -> [resource id, type name, type version, encoding version], or None
EXISTS: Final = 17  # path -> bool
PATHS: Final = 18  # prefix, type name or None, after, limit -> up to `limit` sorted paths after `after`
LIST: Final = 19  # prefix, after, limit -> like PATHS for all types, with [path, *entry] items
# after, limit, substring of a name -> up to `limit` of [id, timeout in ms, name], after the id `after`.
SESSIONS: Final = 20
SESSIONS_BY_ID: Final = 21  # ids -> like SESSIONS, for those that are open; empty without the ADMINISTER right
RIGHTS: Final = 22  # paths -> the caller's rights at each path, when permissions are enabled
# Fails as an unknown operation until SET_DURABLE may be sent. A leader of release 0.18 can run below that level, with
# members that would store another failure for the command, so it must not enter the log before then.
SUPPORTS_NON_DURABLE: Final = 23
# with evidence? -> [type name, type version, recorded schema] for each type that has a schema. The schema is "" unless
# the type has a readable resource. The evidence then adds the calls of its pending timers, and facts about a sample of
# its data. See `copycat.resource.checks.edits`.
SCHEMAS: Final = 24
SCHEMA: Final = 25  # path -> the recorded schema of the resource's type, or ""

PATH_BYTES_MAX: Final = 512
PAGE_ITEMS_MAX: Final = 1000  # paths per response, which keeps it well within a frame

NON_DURABLE_TYPE_NAMES: Final = ("copycat.cache", "copycat.map")
"""The resource types that accept `durable=False`. They hand out no tokens, and can be emptied at any time."""

Entry = list[Any]
"""A resource's id, type name, type version and encoding version, followed by False if the resource is not durable.

GET always omits that fifth field.
"""


def is_durable(entry: Entry) -> bool:
    """Return whether the writes to a resource are synced, according to its entry from CREATE, LIST or a snapshot."""
    return len(entry) == 4


def check_path(path: object) -> str:
    """Validate a resource path and return it.

    Raises:
        SerializationError: If the path is not a string that UTF-8 can encode.
        ConfigurationError: If the path is empty.
        TooLargeError: If the path is longer than 512 bytes in UTF-8.
    """
    if not isinstance(path, str):
        raise SerializationError(f"a path is a str, not {type(path).__name__}: {path!r}")
    if not path:
        raise ConfigurationError("a path must not be empty")
    try:
        size = len(path.encode())
    except UnicodeEncodeError:
        raise SerializationError(f"path {path!r} has a lone surrogate, which UTF-8 cannot express") from None
    if size > PATH_BYTES_MAX:
        raise TooLargeError(
            f"path {path[:40]!r}... has {size} bytes; the limit is {PATH_BYTES_MAX}",
            size_bytes=size,
            limit_bytes=PATH_BYTES_MAX,
        )
    return path


def check_type(entry: Entry, path: str, type_name: str, type_version: int) -> None:
    """Raise ResourceTypeError unless the catalog entry has the given type name and version."""
    if entry[1:3] != [type_name, type_version]:
        raise ResourceTypeError(
            f"path {path!r} holds a {entry[1]!r} of version {entry[2]}, not a {type_name!r} of version {type_version}"
        )
