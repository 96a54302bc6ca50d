"""Publishes the results of `@query(cached=True)`, so that the processes of a shared directory can read them locally.

A result is valid until anything changes its resource: see `copycat.raft.machine.changes`. The server decides what is
reused, because a caller may have another version of the class. It publishes a result only if the method has looked at
neither its commit nor the time, the sessions or the timers, which can change while the resource does not.
"""

from typing import Any, Final

from copycat.raft.machine.hosted import HostedMachine
from copycat.raft.protocol.methods import Method
from copycat.raft.protocol.operations import UnboundHandler, cached_query_key
from copycat.raft.protocol.state_machine import Commit, StateMachine

_HARMLESS_NAMES: Final = frozenset({"is_applying", "is_trial", "level", "records_commands"})
"""The attributes of the context that the host reads for its own purposes. Reading them does not prevent caching."""


def publish_if_cached(host: HostedMachine, method: Method, run: UnboundHandler) -> UnboundHandler:
    """Return the handler `run`. Wrap it for a cached query, to pass each reusable result to the change tracker."""
    if not method.operation._is_cached:
        return run
    context = host._context

    def run_and_publish(machine: StateMachine, commit: Commit, data: bytes, *more: Any) -> Any:
        publish = None if context.change_tracker is None else context.change_tracker.on_reusable_result
        # Below the level of plain machines, a new level can change the encoding of a result.
        if publish is None or context.is_applying or not host.runs_plain_python:
            return run(machine, commit, data, *more)
        # Run the query with proxies for the context and the commit, to learn which of their attributes it reads.
        names = set[str]()
        host._context = _ReadRecorder(context, names)  # type: ignore[assignment]  # the executor reads through it
        try:
            result = run(machine, _ReadRecorder(commit, names), data, *more)
        finally:
            host._context = context
        if names <= _HARMLESS_NAMES and (result is None or result.__class__ is bytes):
            publish(host.target, cached_query_key(method.operation.operation_id, data), result)
        return result

    return run_and_publish


class _ReadRecorder:
    """A proxy that adds the name of each attribute that is read to `names`."""

    def __init__(self, wrapped: object, names: set[str]) -> None:
        self._wrapped = wrapped
        self._names = names

    def __getattr__(self, name: str) -> Any:
        self._names.add(name)
        return getattr(self._wrapped, name)
