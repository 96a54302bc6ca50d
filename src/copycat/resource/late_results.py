"""Makes `await error.operation` report on a whole call, although only one of its commands has timed out.

The result of that command is not the result of the call. A conflict, for example, is an ordinary result of a
conditional write, but it means that the call has written nothing.
"""

from asyncio import Future
from collections.abc import Callable
from typing import Any

from copycat.errors import CommandTimeoutError
from copycat.raft.client.submitter import retrieve_exception

Interpreter = Callable[[Callable[[], Any]], object]
"""Returns the result of a call, or raises its error. Its argument returns the command's result, or raises its error."""


def interpret_operation(error: CommandTimeoutError, interpret: Interpreter) -> None:
    """Replace `error.operation` with a future whose outcome is that of `interpret`."""
    command = error.operation
    if not isinstance(command, Future):
        return
    call: Future[object] = command.get_loop().create_future()
    call.add_done_callback(retrieve_exception)  # nobody has to await it, because the timeout is raised

    def on_command_done(_command: object) -> None:
        if command.cancelled():
            call.cancel()
            return
        try:
            result = interpret(command.result)
        except Exception as failure:
            if not call.done():
                call.set_exception(failure)
        else:
            if not call.done():
                call.set_result(result)

    command.add_done_callback(on_command_done)
    error.operation = call
