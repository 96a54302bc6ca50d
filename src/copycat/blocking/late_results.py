"""The blocking form of `copycat.resource.late_results`, for calls whose steps run on the caller's thread."""

from typing import Any

from copycat.blocking.pending import Pending
from copycat.errors import CommandTimeoutError
from copycat.resource.late_results import Interpreter
from copycat.util.waiting import Duration


def interpret_operation(error: CommandTimeoutError, interpret: Interpreter) -> None:
    """Replace `error.operation` with a `Pending` whose outcome is that of `interpret`."""
    if isinstance(error.operation, Pending):
        error.operation = _InterpretedCall(error.operation, interpret)


class _InterpretedCall(Pending[Any]):
    """The outcome of a call, derived from that of its last command. It needs no event loop, which may be closing."""

    def __init__(self, command: Pending[Any], interpret: Interpreter) -> None:
        self._command = command
        self._interpret = interpret

    @property
    def is_done(self) -> bool:
        return self._command.is_done

    def get(self, timeout: Duration | None = None) -> Any:
        if (failure := self.exception(timeout)) is not None:
            raise failure
        return self._interpret(self._command.get)

    def exception(self, timeout: Duration | None = None) -> BaseException | None:
        try:
            self._command.exception(timeout)
        except CommandTimeoutError as error:
            if error.operation is self._command:
                error.operation = self
            raise
        try:
            self._interpret(self._command.get)
        except Exception as failure:
            return failure
        return None
