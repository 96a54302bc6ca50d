"""The fence of a holder whose claim is an entry of a map: a member of a group, or the holder of Django's lock.

Such an entry can pass to another process while the holder's session lives, so the order of the session's commands
protects nothing. A write therefore carries a check of the entry, which the servers evaluate. See `copycat.util.fences`.
"""

from asyncio import Future
from collections.abc import Callable, Hashable, Sequence
from typing import Any, Final, Self
from weakref import WeakSet

from copycat.collections.map import DistributedMap
from copycat.collections.map_machine import CHECK_VALUES
from copycat.errors import CopycatError
from copycat.raft.client.options import ClientState
from copycat.resource.guard import FenceCheck
from copycat.resource.subscription import mark_to_fail_if_blocking_others
from copycat.util.clock import running_loop
from copycat.util.fences import caller_id, current_fences, drop_fences, drop_lost_fences_from_sockets, enclosing_fences

_clients_with_checks: Final = WeakSet[object]()  # those whose cluster is known to have CHECK_VALUES


class EntryFence:
    """Lets writes pass while `key` has `value` in the map `entries`. It is a `Fence` and its own `WriteFence`.

    Attributes:
        is_lost: Whether this process knows that the entry is no longer the holder's.
    """

    covers_listeners = False
    has_outlived_block = False
    is_lost = False
    _may_be_absent = False  # whether only another value refuses a write
    _has_ended = False
    _caller_id = 0

    def __init__(self, entries: DistributedMap[Any, Any], key: Hashable, value: object) -> None:
        self.client: Any = entries.session
        self._entries = entries
        self._target = entries._target
        self._key = key
        self._value = value

    @staticmethod
    def ask_for_support(entries: DistributedMap[Any, Any]) -> None:
        """Find out whether the cluster has the check, which needs level 35. Call this before writing the entry."""
        client: Any = entries.session

        def on_answer(asked: Future[None]) -> None:
            if not asked.cancelled() and asked.exception() is None:
                _clients_with_checks.add(client)

        if client not in _clients_with_checks and client.holders.has_fences:
            asked: Future[None] = entries._original_handle.command(CHECK_VALUES, [], timeout=None)
            mark_to_fail_if_blocking_others(asked)
            asked.add_done_callback(on_answer)

    # -- for subclasses ------------------------------------------------------------------------------------------------

    def _error(self, what: str, keys: str) -> CopycatError:
        """Return the error for the refused write `what`, which names the lost entry as `keys`."""
        raise NotImplementedError

    def _may_be_lost(self) -> bool:
        """Return whether to assume a loss where the servers cannot be asked."""
        return self.is_lost

    # -- the holder ----------------------------------------------------------------------------------------------------

    def enter(self) -> None:
        """Fence the caller, which stops depending on any earlier hold of the same entry."""
        self._caller_id = caller_id()
        if self.client.holders.has_fences:
            kept = [each for each in current_fences() if not (each.has_ended or self._has_same_entry(each))]
            enclosing_fences.set((*kept, self))

    def _has_same_entry(self, other: object) -> bool:
        own = self.client, self._target, self._key
        return isinstance(other, EntryFence) and (other.client, other._target, other._key) == own

    def leave(self) -> None:
        """Stop fencing the caller. After a loss, keep fencing the code that it has started. The first call decides."""
        if not (self._has_ended or self.has_outlived_block):
            # If another task or thread leaves, the holder still has the fence, which must end.
            if self._caller_id == caller_id() and self._may_be_lost():
                self.has_outlived_block = True
                if (loop := running_loop()) is not None:
                    drop_lost_fences_from_sockets(loop)
            else:
                self._has_ended = True
        drop_fences(lambda fence: fence is self)

    def end(self) -> None:
        """Stop fencing any code."""
        self._has_ended = True

    # -- as a fence ----------------------------------------------------------------------------------------------------

    @property
    def has_ended(self) -> bool:
        """Whether the fence no longer applies to any code."""
        return self._has_ended

    def for_write(self) -> Self | None:
        """Return the condition for a write that is submitted now, or None if there is none."""
        return None if self.has_ended else self

    @property
    def checks_on_servers(self) -> bool:
        """Whether a write that is submitted now must carry the check."""
        return self.client in _clients_with_checks

    @property
    def is_released(self) -> bool:
        """Whether the holder has ended its work normally, without a loss."""
        return self._has_ended and not self.is_lost

    def is_lock_gone(self) -> bool:
        """Return whether the loss is known. A closed client refuses the write itself, with ClosedError."""
        return self.is_lost and self.client.state is not ClientState.CLOSED

    def refuse(self, what: str) -> CopycatError:
        """Return the error for the refused write `what`."""
        return self._error(what, repr(self._key))

    def add_check(self, submit: Callable[..., Any], target: int, checking: Sequence[object]) -> Callable[..., Any]:
        """See `WriteFence.add_check`."""
        # A caller may hold hundreds of locks, so the first fence of a map adds one check for all.
        fences = (each for each in checking if isinstance(each, EntryFence) and each._target == self._target)
        if next(fences) is not self:
            return submit
        return _EntryCheck([self, *fences]).add_to(submit, self.client.command, target)


class _EntryCheck(FenceCheck):
    """The check that a write carries for its fences on one map."""

    def __init__(self, fences: list[EntryFence]) -> None:
        self._fences = fences

    def _condition(self) -> tuple[int, int, Any]:
        expected = [
            [each._entries._encode_key(each._key), each._entries._encode_typed_value(each._value), each._may_be_absent]
            for each in self._fences
        ]
        return self._fences[0]._target, CHECK_VALUES, expected

    def _refusal(self, what: str) -> CopycatError:
        first, *others = self._fences
        if not others:
            first.is_lost = True
        return first._error(what, " or ".join(repr(each._key) for each in self._fences))

    def _check_deletion(self, what: str) -> None:
        if lost := [each for each in self._fences if each._may_be_lost()]:
            raise lost[0].refuse(what)
