"""Limits how many commands of users' classes a batch holds.

A member applies a batch in one step, during which it renews no session. The time of a built-in command follows from the
data that it touches, but a user's command may take any time. A full batch of such commands could cost other clients
their locks. Only the client can split a batch, because a resent batch must have the same boundaries.
"""

import msgspec

from copycat.raft.client.in_flight import ENTRY_BYTES_MAX, count_operations_that_fit
from copycat.raft.protocol.wire import join_msgpack_array

USER_COMMANDS_PER_BATCH_MAX = 64
"""The limit per batch. At 10 ms each they take under a second, and fast commands still share a batch's fixed cost."""

TARGET_SLOTS = 1 << 14
"""Targets are remembered modulo this number, which bounds the memory. A collision only makes some batches smaller."""


class _OperationHead(msgspec.Struct, array_like=True, gc=False):
    target: int


_decode_head = msgspec.msgpack.Decoder(_OperationHead).decode
_decode_heads = msgspec.msgpack.Decoder(list[_OperationHead]).decode
_SHORT_ARRAY_HEADER_MAX = 0x9F  # of MessagePack


class UserCommandLimit:
    """Knows which targets run users' code, and ends a batch before it has too many of their commands."""

    def __init__(self) -> None:
        self._slots: set[int] = set()

    def add_target(self, target: int) -> None:
        """Count the commands for this state machine as users' commands."""
        # Target 0 is the sole state machine, or the catalog, whose transactions and guarded commands wrap others.
        self._slots.update((0, target % TARGET_SLOTS))

    def count_that_fit(self, operations: list[bytes], count_max: int, bytes_max: int = ENTRY_BYTES_MAX) -> int:
        """Return how many of the first encoded commands may form a batch, within the given limits."""
        if self._slots and _decode_head(operations[0]).target % TARGET_SLOTS in self._slots:
            count_max = min(count_max, USER_COMMANDS_PER_BATCH_MAX)  # the usual case, which needs no search
        count = count_operations_that_fit(operations, count_max, bytes_max)
        if self._slots:
            # Only the last part of a batch may have users' commands, so that part need not be decoded.
            for end in range(USER_COMMANDS_PER_BATCH_MAX, count, USER_COMMANDS_PER_BATCH_MAX):
                for target in _find_targets(operations[end - USER_COMMANDS_PER_BATCH_MAX : end]):
                    if target % TARGET_SLOTS in self._slots:
                        return end
        return count


def _find_targets(operations: list[bytes]) -> set[int]:
    # Comparing is much cheaper than decoding. An operation begins with its length, which takes one byte if it is short,
    # and its target. If the smallest and the greatest operation agree in both, then all do.
    smallest, greatest = min(operations), max(operations)
    if smallest[0] == greatest[0] <= _SHORT_ARRAY_HEADER_MAX:
        first, last = _decode_heads(join_msgpack_array([smallest, greatest]))
        if first.target == last.target:
            return {first.target}
    return {head.target for head in _decode_heads(join_msgpack_array(operations))}
