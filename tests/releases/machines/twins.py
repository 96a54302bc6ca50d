"""Applies the same log with an earlier release and with this one."""

from typing import Any

from tools.release.released import Release

from copycat.raft.machine.executor import Results, SessionRegistered
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.wire import decode_results


class Twin:
    """A replica of the built-in resources that runs the given release."""

    def __init__(self, release: Release) -> None:
        self._module = release.module
        self._chunks = self._module("raft.protocol." + ("chunks" if release.has("raft/protocol/chunks") else "wire"))
        context = _find(self._module("raft.machine.host"), "ReplicaContext", "Clockwork")()
        own = [self._module("etcd.store").EtcdStore] if release.has("etcd") else []
        make_machines = _find(self._module("builtin_resources"), "machine_factory", "machines_for")(own)
        machines = make_machines(context, self._module("io.serializer").Serializer())
        self.levels: dict[str, int] = getattr(machines, "levels", {})
        self._executor = self._module("testing.replicas").Replica(context, machines).executor

    def apply(self, block: Any) -> list[Any]:
        """Apply a block. Return its outcomes, the sessions that have events, and the resulting state hashes."""
        told = [_comparable_outcome(outcome) for outcome in self._executor.apply(block)]
        return [told, self._executor.take_published(), self.hashes()]

    def hashes(self) -> Any:
        """Return the hashes that state checks compare. They cover pending events, too."""
        hasher = self._module("raft.server.checks.state_checks").StateHasher(self._executor)
        for piece in hasher.pieces():
            hasher.add(piece)
        return hasher.hashes()

    def install_snapshot(self, other: "Twin") -> "Twin":
        """Install a snapshot of `other`."""
        chunks = other._chunks.encode_chunks(other._module("raft.machine.snapshot").capture(other._executor))
        records = self._chunks.decode_chunks(chunks)
        self._module("raft.machine.snapshot").restore(self._executor, records)
        return self


def _find(module: Any, *names: str) -> Any:
    """Return the attribute of a module that different releases call by these names."""
    return next(getattr(module, name) for name in names if hasattr(module, name))


RENAMED_OUTCOMES = {
    "AdministrationDone": "AdminCommandApplied",
    "CheckDue": "StateCheckDue",
    "Configured": "ConfigurationCommitted",
    "Ended": "SessionTerminated",
    "Kept": "KeepAlivesApplied",
    "Raised": "LevelsRaised",
    "Refused": "BatchRefused",
    "Registered": "SessionRegistered",
}
"""The current name of each class of outcomes that releases up to 0.9 call differently."""

RENAMED_FIELDS = {"first": "first_sequence", "act": "command", "found": "result"}
"""Fields of outcomes that earlier releases call differently."""


def _comparable_outcome(outcome: Any) -> list[Any]:
    """Return an outcome's name and fields, because each release has its own classes. Failure messages may differ."""
    name = RENAMED_OUTCOMES.get(type(outcome).__name__, type(outcome).__name__)
    if name == SessionRegistered.__name__:
        return [name, outcome.session.id]
    names = getattr(outcome, "_fields", ()) or type(outcome).__slots__
    fields = {RENAMED_FIELDS.get(field, field): _plain(getattr(outcome, field)) for field in names}
    if name == Results.__name__:
        fields["data"] = list(map(_plain, decode_results(fields["data"])))
    return [name, fields]


def _plain(value: Any) -> Any:
    return (value.kind, value.outcome.name) if type(value).__name__ in (OperationFailure.__name__, "Failure") else value


ENTRY_TYPES = ["copycat.map", "copycat.cache", "copycat.set", "copycat.value", "copycat.counter"]
