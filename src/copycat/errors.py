"""Every error Copycat raises, in one tree whose branches answer: what may I do now?

    CopycatError
    ├── RetryableError            try again; nothing happened
    │   ├── UnavailableError      the cluster does not answer, whatever the call
    │   │   ├── NoLeaderError
    │   │   ├── ConnectError      (also ConnectionError)
    │   │   └── QueryUnansweredError (also QueryTimeoutError)
    │   ├── QueryTimeoutError     (also TimeoutError)
    │   ├── OverloadedError
    │   │   └── QueueFullError
    │   ├── ConflictError
    │   └── LockTimeoutError      (also TimeoutError)
    │       ├── NoAnswerError     (also NoLeaderError)
    │       ├── AlreadyHeldError  (also UsageError)
    │       └── QueueEmptyError
    ├── IndeterminateError        it may or may not have happened; look before repeating
    │   └── CommandTimeoutError   (also TimeoutError)
    ├── SessionError              start over: what rested on the session is gone
    │   ├── SessionExpiredError
    │   ├── ClosedError
    │   └── LostError
    │       ├── LockLostError
    │       ├── LeadershipLostError
    │       └── MembershipLostError
    ├── UsageError                fix my code or my configuration
    │   ├── ConfigurationError    (also ValueError)
    │   ├── SerializationError    (also TypeError)
    │   │   ├── DecodeError
    │   │   └── RegistrationError
    │   ├── SnapshotError
    │   ├── TooLargeError         (also ValueError)
    │   ├── ResourceError
    │   │   ├── UnknownResourceError (also LookupError)
    │   │   ├── ResourceTypeError    (also TypeError)
    │   │   └── UnknownResourceTypeError
    │   ├── PermissionDeniedError I have no right to do this; nothing happened
    │   ├── NotHeldError
    │   ├── ForkedError
    │   └── ThreadError
    ├── ApplicationError          the state machine raised; the command was applied with that result
    │   └── NotYetSupportedError  it has no such operation, until every member runs a version that has; nothing happened
    ├── WatchGapError             changes that I did not see yet are gone: read the map again
    ├── TransportError            the wire: refused or broken by the peer
    │   ├── ProtocolError         bytes that are not Copycat's
    │   └── HandshakeError        another cluster, another incarnation, a removed id
    │       └── AuthenticationError  no certificate, or one that does not let this process be who it says
    ├── StorageError              call someone: the disk or its contents
    │   ├── CorruptionError
    │   ├── DirectoryInUseError
    │   ├── DirectoryGoneError
    │   ├── ForeignDirectoryError
    │   └── LogError
    └── InvariantError            a bug in Copycat: the member has stopped itself
        └── DivergenceError       or in a state machine: its state is not that of the other members

Every error carries `outcome`: whether the operation it speaks of took effect.

Source: STYLE.md "Errors".
"""

import enum
from typing import Any, ClassVar


class Outcome(enum.Enum):
    """Whether the operation took effect: the one thing a caller must know before repeating it."""

    NOT_APPLIED = "not applied"
    APPLIED = "applied"
    UNKNOWN = "unknown"


class CopycatError(Exception):
    """The base of all errors of Copycat. `outcome` says whether the call took effect."""

    default_outcome: ClassVar[Outcome] = Outcome.NOT_APPLIED

    def __init__(self, message: str = "", *, outcome: Outcome | None = None) -> None:
        super().__init__(message)
        self.outcome = self.default_outcome if outcome is None else outcome


class RetryableError(CopycatError):
    """Nothing happened; the same call may succeed later."""


class UnavailableError(RetryableError):
    """The base of the errors of an outage: the cluster did not answer, whatever the call was."""


class NoLeaderError(UnavailableError):
    """No leader could be reached; a majority of the members is needed."""


class ConnectError(UnavailableError, ConnectionError):
    """No server answered. `tried` maps each address to why it failed."""

    def __init__(self, message: str = "", *, tried: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.tried: dict[str, str] = dict(tried or {})


class QueryTimeoutError(RetryableError, TimeoutError):
    """Time is up for a query, or for the condition of a `wait_for`. Both are safe to repeat."""


class QueryUnansweredError(QueryTimeoutError, UnavailableError):
    """The cluster did not answer a query in time."""


class OverloadedError(RetryableError):
    """Refused without effect, because a limit was reached: calls in flight, space on a disk, or memory."""


class QueueFullError(OverloadedError):
    """The queue has as many waiting items as `limit` allows. Nothing was put."""


class ConflictError(RetryableError):
    """Other programs kept changing the data that a transaction had read. Nothing was written."""


class LockTimeoutError(RetryableError, TimeoutError):
    """The lock was not granted in time. The request was withdrawn, so nothing is held for it."""


class NoAnswerError(LockTimeoutError, NoLeaderError):
    """The cluster did not answer in time, so it is not known whether another process has the lock. The request was
    withdrawn."""


class QueueEmptyError(LockTimeoutError):
    """The queue had no item to hand out in time."""


class IndeterminateError(CopycatError):
    """The command was sent and its outcome cannot be known: read before repeating."""

    default_outcome = Outcome.UNKNOWN


class CommandTimeoutError(IndeterminateError, TimeoutError):
    """A command got no answer in time. The session keeps sending it, and it takes effect once.

    `operation` is the future of the command itself: `await error.operation` keeps waiting. It is None if the error was
    sent to another process.
    """

    def __init__(self, message: str = "", *, operation: Any = None) -> None:
        super().__init__(message)
        self.operation = operation

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self.args, {**vars(self), "operation": None}


class SessionError(CopycatError):
    """The session has ended, with everything that depended on it. Unless the Copycat was closed, it begins another by
    itself."""


class SessionExpiredError(SessionError):
    """The cluster ended the session because it heard nothing from it for the session timeout."""


class ClosedError(SessionError, RuntimeError):
    """Used before `open()` or after `close()`."""


class LostError(SessionError):
    """The base of errors for something held that may be lost: another process may have it now. `token` is the token
    with which it was held."""

    default_outcome = Outcome.UNKNOWN

    def __init__(self, message: str = "", *, token: int = 0, outcome: Outcome | None = None) -> None:
        super().__init__(message, outcome=outcome)
        self.token = token


class LockLostError(LostError):
    """The lock was lost. What this process did last may have happened after another process got the lock."""


class LeadershipLostError(LostError):
    """The leadership was lost. What this process did last may have happened after another was elected."""


class MembershipLostError(LostError):
    """Another process has joined the group with this name, and replaces this one."""


class UsageError(CopycatError):
    """The call or the configuration is wrong; repeating it cannot help."""


class ConfigurationError(UsageError, ValueError):
    """A setting is missing, out of range, or contradicts another.

    `option` names the argument that is wrong or missing, such as "session_timeout"; it is "" if that is not an option
    of `copycat.open`, or of a class.
    """

    def __init__(self, message: str = "", *, option: str = "", outcome: Outcome | None = None) -> None:
        super().__init__(message, outcome=outcome)
        self.option = option


class SerializationError(UsageError, TypeError):
    """A value cannot be encoded."""


class DecodeError(SerializationError):
    """Bytes do not decode as the expected type."""


class RegistrationError(SerializationError):
    """A type or an id is registered twice, or the id is reserved."""


class SnapshotError(UsageError):
    """The state of a state machine cannot be put into a snapshot, or not be restored from one."""


class TooLargeError(UsageError, ValueError):
    """A key, value, entry or frame exceeds its limit. `size_bytes` and `limit_bytes` say by how much."""

    def __init__(
        self, message: str = "", *, size_bytes: int = 0, limit_bytes: int = 0, outcome: Outcome | None = None
    ) -> None:
        super().__init__(message, outcome=outcome)
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class ResourceError(UsageError):
    """A path or a resource is not what the caller expects."""


class UnknownResourceError(ResourceError, LookupError):
    """No resource is registered at the path, or it has been deleted."""


class ResourceTypeError(ResourceError, TypeError):
    """The path holds a resource of another type."""


class UnknownResourceTypeError(ResourceError):
    """A server does not allow this resource type."""


class PermissionDeniedError(UsageError):
    """The caller has no right to do this. An administrator of the cluster can grant it. Nothing happened.

    It is not a subclass of Python's PermissionError.
    """


PERMISSION_DENIED = PermissionDeniedError.__name__
"""What a result is called that stands for it."""


class AlreadyHeldError(UsageError, LockTimeoutError):
    """A body asked, with a timeout, for a lock that it holds already. Repeating the call cannot help."""


class NotHeldError(UsageError, RuntimeError):
    """A handle tried to release a lock or a leadership that it does not have."""


class ForkedError(UsageError, RuntimeError):
    """A handle opened in one process was used in its child."""


class ThreadError(UsageError, RuntimeError):
    """A handle was used from a thread that is not its event loop's."""


class ApplicationError(CopycatError):
    """The state machine raised; every replica recorded this as the command's result.

    `kind` is the class name of the exception raised on the servers.
    """

    default_outcome = Outcome.APPLIED

    def __init__(self, message: str = "", *, kind: str = "", outcome: Outcome | None = None) -> None:
        super().__init__(message, outcome=outcome)
        self.kind = kind


class NotYetSupportedError(ApplicationError):
    """The cluster does not have this operation yet. Nothing happened.

    Start every member with a release, or a version of the class, that has it.
    """

    default_outcome = Outcome.NOT_APPLIED


UNKNOWN_OPERATION = "UnknownOperation"
"""The `kind` of such an error."""


def application_error(kind: str, message: str, outcome: Outcome | None = None) -> ApplicationError:
    """Make the error that a caller gets for a result that stands for an exception of this class, with this message.

    Args:
        outcome: None: what the error says by itself. With APPLIED it is the state machine's own, whatever its name.
    """
    if kind != UNKNOWN_OPERATION or outcome is Outcome.APPLIED:
        return ApplicationError(message, kind=kind, outcome=outcome)
    happened = "" if outcome is Outcome.UNKNOWN else ", and nothing happened"
    return NotYetSupportedError(
        f"{message} in the version that the cluster runs{happened}: start every member with a version that has it; "
        "`copycat status` says who is missing",
        kind=kind,
        outcome=outcome,
    )


class WatchGapError(CopycatError):
    """Changes that were not read yet are gone, because the cluster keeps only the last ones. Start another watch, read
    everything again in the body of its `async with`, and continue with its changes."""


class TransportError(CopycatError, ConnectionError):
    """A connection failed or was refused."""


class ProtocolError(TransportError):
    """The peer sent bytes that are not a valid Copycat frame or message."""


class HandshakeError(TransportError):
    """The peer is of another cluster, incarnation or protocol version, or was removed."""


class AuthenticationError(HandshakeError):
    """The other side does not accept this one's certificate, or has no valid one itself.

    Its message begins with NOT_ALLOWED. Certificates decide: see docs/how-to/secure-a-cluster.md.
    """


NOT_ALLOWED = "not allowed: "


def refusal(text: str) -> HandshakeError:
    """The error for what a listener answered to a hello that it refuses."""
    return AuthenticationError(text) if text.startswith(NOT_ALLOWED) else HandshakeError(text)


class StorageError(CopycatError):
    """The disk, or the data on it, needs an operator."""


class CorruptionError(StorageError):
    """Stored data fails its checksum. Nothing was truncated."""


class DirectoryInUseError(StorageError):
    """Another process has the data directory open."""


class DirectoryGoneError(StorageError):
    """The data directory, or what was in it, is no longer where this process opened it."""


class ForeignDirectoryError(StorageError):
    """The data directory belongs to another cluster, member or format."""


class LogError(StorageError):
    """The log was used against its contract, such as an append out of order."""


class InvariantError(CopycatError):
    """Something on which the code relies is not true; the member stops."""

    default_outcome = Outcome.UNKNOWN


class DivergenceError(InvariantError):
    """Members that applied the same log hold different states; this one has stopped itself.

    Args:
        index: where in the log.
        differences: by name of the resource, the hash of this member's state and that of the majority's, "" for one
            that has no such resource; empty when no majority agrees.
        dump: the file with this member's state, or "".
    """

    def __init__(
        self,
        message: str = "",
        *,
        index: int = 0,
        differences: dict[str, tuple[str, str]] | None = None,
        dump: str = "",
    ) -> None:
        super().__init__(message)
        self.index = index
        self.differences = dict(differences or {})
        self.dump = dump


def check(condition: object, message: str, *details: object) -> None:
    """Raise InvariantError unless `condition` holds. Unlike `assert` it survives `python -O`.

    `details` are formatted only on failure. For truths about our own code, never for input.
    Source: reliability §5 (54).
    """
    if not condition:
        raise broken(message, *details)


def broken(message: str, *details: object) -> InvariantError:
    """Make the error that `check` raises; for the few checks that every turn makes, where even a call that finds
    nothing costs."""
    return InvariantError(" ".join([message, *map(repr, details)]))
