"""Says which absent members hold back a class or a feature level, in the status and in refusals.

The result of a refused call is replicated, so it cannot say who is connected. The member that sends the result adds
that to the message. The text precedes the message, because clients parse the message's end.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from copycat.errors import (
    ABSENCE_SEPARATOR,
    UNKNOWN_OPERATION_ERROR_NAME,
    Outcome,
    ProtocolError,
    UnknownResourceTypeError,
)
from copycat.raft.machine.context import CHECKED_COMMANDS_LEVEL
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.protocol.entries import COMMAND_RECORDING_MARKER, SCHEMA_PREFIX, is_command_capability, type_name_of
from copycat.raft.protocol.levels import Level, cap_levels
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.status import describe_absence
from copycat.raft.protocol.wire import decode_results, encode_msgpack, encode_results
from copycat.raft.server.identity import Identity

_REFUSAL_KINDS: Final = (UNKNOWN_OPERATION_ERROR_NAME, UnknownResourceTypeError.__name__)
_REFUSAL_KIND_PREFIX: Final = b"Unknown"
_SEARCHED_BYTES_MAX: Final = 16 << 10
_EXPLAINED_BYTES_MAX: Final = 1 << 20  # larger results could outgrow their frame
_EXPLAINED_SUBJECTS_MAX: Final = 3


class AbsentMembers:
    """Finds the members that this member cannot reach, and for which the cluster waits.

    Args:
        executor: Returns the current executor, which an installed snapshot replaces.
    """

    def __init__(self, identity: Identity, is_up: Callable[[str], bool], executor: Callable[[], LogExecutor]) -> None:
        self._identity = identity
        self._is_up = is_up
        self._executor = executor

    def held_back(self) -> dict[str, list[str]]:
        """Return the levels and classes that wait for each absent member, as in `Status.held_back`."""
        identity = self._identity
        absent = [name for name in identity.ids if name != identity.member.id and not self._is_up(name)]
        if not absent:
            return {}
        wanted: dict[str, int] = {}
        for levels in (cap_levels(identity.levels, identity.level_max), *identity.announced_levels.values()):
            wanted |= {name: level for name, level in levels.items() if level > wanted.get(name, Level.FIRST)}
        active = identity.active_levels
        pending = [f"level {level:d} of {name}" for name, level in wanted.items() if level > active.get(name, 1)]
        found = {name: [*self._classes_awaiting(name), *sorted(pending)] for name in absent}
        return {name: subjects for name, subjects in found.items() if subjects}

    def _classes_awaiting(self, member: str) -> list[str]:
        """Name the types of which the log lacks something that another member has, and `member` has not announced."""
        identity = self._identity
        executor = self._executor()
        new = {*identity.types}.union(*identity.announced_types.values()) - {COMMAND_RECORDING_MARKER}
        new = new.difference(executor.context.recorded_capabilities, identity.announced_types.get(member, ()))
        if not executor.machines.types:  # the log lists only the commands of a single state machine
            is_listed = executor.context.level >= CHECKED_COMMANDS_LEVEL
            new = {*filter(is_command_capability, new)} if is_listed else set()
        names = {type_name_of(each) for each in new if not each[0].startswith(SCHEMA_PREFIX)}
        return [f"the new code of {name or 'the state machine'}" for name in sorted(names)]

    def explain(self, message: str) -> str:
        """Return the message of a refusal, preceded by the absent members that hold something back, if any."""
        return self._explanation() + message

    def explain_results(self, data: bytes) -> bytes:
        """Return the encoded results of a batch, in which `explain` is applied to refusals of something new.

        Every result passes through here, and a search takes up to a millisecond per megabyte. So a batch is explained
        only if a refusal is among its first `_SEARCHED_BYTES_MAX` bytes.
        """
        if data.find(_REFUSAL_KIND_PREFIX, 0, _SEARCHED_BYTES_MAX) < 0 or len(data) > _EXPLAINED_BYTES_MAX:
            return data
        names_a_refusal = any(data.find(kind.encode(), 0, _SEARCHED_BYTES_MAX) >= 0 for kind in _REFUSAL_KINDS)
        if not names_a_refusal or not (prefix := self._explanation()):
            return data
        try:
            decoded = decode_results(data)
        except ProtocolError, TypeError:  # msgspec 0.21 raises TypeError for a key that is a map
            # A handler has returned something that the client will refuse, too.
            return data
        results = msgspec.msgpack.decode(data, type=list[msgspec.Raw])
        for position, result in enumerate(decoded):
            is_refusal = isinstance(result, OperationFailure) and result.outcome is not Outcome.APPLIED
            if is_refusal and result.kind in _REFUSAL_KINDS:
                result.message = prefix + result.message
                results[position] = msgspec.Raw(encode_results([result], with_outcomes=True)[1:])
        return encode_msgpack(results)

    def _explanation(self) -> str:
        found = [describe_absence(name, each[:_EXPLAINED_SUBJECTS_MAX]) for name, each in self.held_back().items()]
        return "; ".join(found) + ABSENCE_SEPARATOR if found else ""
