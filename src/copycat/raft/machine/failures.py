"""Decides whether an exception in a state machine becomes the operation's result, or halts the member."""

from copycat.errors import Outcome, StorageError, UsageError
from copycat.raft.protocol.operations import OperationFailure


# ImportError is a base class because an ImportError from a state machine halts the member, while most other exceptions
# become results.
class MissingCommandError(UsageError, ImportError):
    """The log calls a command that this member's state machine class no longer has.

    This error halts the member, and does not become the command's result. Other members may still execute the command,
    so this member's state would diverge if it continued.
    """


class EditedClassError(UsageError):
    """This member's state machine class would misread the stored data, so the member does not start."""


class HaltingEntryError(StorageError):
    """A log entry has met an error that may be specific to this process, which is the `__cause__`. The member halts."""


def is_process_specific_error(error: BaseException) -> bool:
    """Return whether `error` may have a local cause, so that other replicas may not raise the same error.

    Local causes are this process, its module path and its host.
    """
    # An OSError from the operating system has an errno. An OSError without an errno was raised deliberately by the
    # state machine, as in `raise PermissionError("not yours")`.
    if isinstance(error, OSError):
        return isinstance(error.errno, int)
    if not isinstance(error, Exception):  # such as SystemExit, which no release has turned into a result
        return True
    return isinstance(error, MemoryError | RecursionError | ImportError | HaltingEntryError)


def raise_if_process_specific(error: Exception) -> None:
    """Re-raise `error` if it may be specific to this process, such as a MemoryError.

    Re-raising halts the member. Such an error must not become the operation's result, because other replicas may have
    executed the operation successfully.
    """
    if is_process_specific_error(error):
        raise error


def exception_to_failure(error: Exception, outcome: Outcome = Outcome.APPLIED) -> OperationFailure:
    """Return the `OperationFailure` for an exception that an operation raised.

    An exception that may be specific to this process, such as MemoryError, is re-raised instead.

    Args:
        outcome: NOT_APPLIED if it is certain that the operation had no effect.
    """
    raise_if_process_specific(error)
    return describe_failure(error, outcome)


def describe_failure(error: BaseException, outcome: Outcome = Outcome.UNKNOWN) -> OperationFailure:
    """Return the `OperationFailure` that names an exception, whatever its cause."""
    try:
        return OperationFailure(type(error).__name__, str(error), outcome)
    except Exception:
        # `str(error)` itself has failed. Use an empty message, so that the member does not halt.
        return OperationFailure(type(error).__name__, "", outcome)
