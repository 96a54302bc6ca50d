"""Remembers the `upgrade` hooks that have raised, for the health checks and for `copycat replay`.

A resource whose hook raises still becomes the new version, with whatever the hook had changed until then. A leader
therefore tries the hook on copies first: see `copycat.raft.server.checks.upgrade_trials`. A logged version can still
fail under a leader of release 0.18, or on a member with other code. The record is in no snapshot.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from copycat.raft.machine.failures import describe_failure
from copycat.raft.machine.hosted import HostedMachine

# One class may fail in thousands of resources, and an exception may quote a large value.
_NAMED_FAILURES_MAX: Final = 3
_MESSAGE_CHARS_MAX: Final = 200


class _Failure(NamedTuple):
    level: int  # the version that the log had activated, which can be later than the version that failed
    text: str


class FailedUpgrades:
    """The resources of one replica whose `upgrade` has raised in this process."""

    def __init__(self) -> None:
        self._failures: dict[int, _Failure] = {}  # by resource id

    def add(self, host: HostedMachine, error: BaseException) -> None:
        """Record that the upgrade of a resource to its present version has raised `error`."""
        level = host._context.levels[host.machine.type_name]
        earlier = self._failures.get(host.target)
        if earlier is not None and earlier.level == level:
            return  # one entry has activated several versions, and the first error has probably caused this one
        failure = describe_failure(error)
        place = f" of {host.path!r}" if host.path else ""
        call = f"{type(host.machine).__name__}.upgrade({host.version}){place}"
        text = f"{call} raised {failure.kind}: {failure.message[:_MESSAGE_CHARS_MAX]}"
        self._failures[host.target] = _Failure(level, text)

    def describe(self, hosts: Mapping[int, HostedMachine]) -> str:
        """Describe the failures of the resources that still exist and have had no further upgrade, or return ""."""
        texts = [
            failure.text
            for target, failure in self._failures.items()
            if target in hosts and hosts[target].version == failure.level
        ]
        if len(texts) > _NAMED_FAILURES_MAX:
            texts[_NAMED_FAILURES_MAX:] = [f"and {len(texts) - _NAMED_FAILURES_MAX:,} more"]
        return "; ".join(texts)
