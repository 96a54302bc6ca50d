"""Implements the calls that a state machine makes: it registers operations, sets timers and publishes events.

The Protocol `Executor` in `copycat.raft.protocol.state_machine` documents them.

Source: protocol §4.3, §5.7.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from math import inf
from typing import Any, TypeVar

from copycat.errors import (
    ConfigurationError,
    UsageError,
    check,
)
from copycat.raft.machine.cached_queries import publish_if_cached
from copycat.raft.machine.calls import (
    read_at_level,
)
from copycat.raft.machine.context import MachineContext
from copycat.raft.machine.handlers import (
    make_method_handler,
    make_operation_handlers,
    make_precheck_handler,
)
from copycat.raft.machine.hosted import HostedMachine
from copycat.raft.machine.pickled_state import PickledState
from copycat.raft.machine.sessions import ServerSession
from copycat.raft.machine.skips import TOKEN_RESERVING_INDEX_MAX, TOKENS_PER_INDEX
from copycat.raft.machine.tables import (
    PLAIN_TYPES,
    AnnotatedAttributes,
    OperationTable,
    TableEntry,
    unbind_callback,
)
from copycat.raft.machine.timers import (
    GraceTimer,
    Timer,
    copy_at_once,
    find_method_name,
    normalize_times,
)
from copycat.raft.machine.user_state import UserState
from copycat.raft.protocol.entries import (
    RESULT_BYTES_MAX,
)
from copycat.raft.protocol.expiries import DUE_TIME_MAX, ExpiryQueue
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.methods import Method
from copycat.raft.protocol.operations import (
    SHARED_EVENT_BYTES_MIN,
    Operation,
    OperationHandler,
    OversizedValue,
    Query,
    SharedEvent,
)
from copycat.raft.protocol.rights import Right
from copycat.raft.protocol.state_machine import (
    GAP,
    INJECTED_ATTRIBUTES,
    Commit,
    FreeableContainer,
    Many,
    Scheduled,
    Session,
    StateMachine,
    is_builtin_type,
)
from copycat.raft.protocol.value_codec import ValueCodec
from copycat.util.typedefs import TypeHint

K = TypeVar("K")

V = TypeVar("V")


DEPTH_LIMIT_LEVEL = int(Level.DEPTH_LIMITED)  # a plain int for the hot path

COMPACT_EXPIRIES_LEVEL = int(Level.COMPACT_EXPIRIES)


class MachineInterface(HostedMachine):
    """The part of `MachineHost` that the state machine sees as its `Executor`.

    Attributes:
        user_state: None for a built-in state machine.
        removed_bytes: A lower bound on the snapshot bytes of all entries that were removed in this process.
    """

    __slots__ = ("_attribute_snapshotter", "removed_bytes", "user_state")

    def __init__(
        self,
        target: int,
        machine: StateMachine,
        context: MachineContext[Any],
        codec: ValueCodec,
        where: str,
        path: str,
        infers_state: bool,
    ) -> None:
        super().__init__(target, machine, context, codec, where, path)
        self.removed_bytes = 0
        infers_state &= machine._infers_state
        state = PickledState if machine._pickles else UserState
        self.user_state = None if is_builtin_type(machine.type_name) else state(self, self, infers_state)
        self._attribute_snapshotter = self.user_state or AnnotatedAttributes(self, codec)

    @property
    def time(self) -> int:
        return self._context.time

    @property
    def _downtime_ms(self) -> int:
        return self._context.downtime_ms

    @property
    def sessions(self) -> Iterator[Session]:
        return iter(self._context.sessions)

    def session(self, session_id: int) -> Session | None:
        found = self._context.sessions.get(session_id)
        if found is not None:
            found.mark_machine_used(self.target)
        return found

    def timer(self, timer_id: int) -> Scheduled | None:
        return self._context.timers.get(self.target, timer_id)

    def overdue(self, callback: Callable[..., None]) -> int:
        name = self._stored_name(self._timer_name(callback))
        return self._context.timers.count_overdue(self.target, name, self._context.time)

    def _has_due_timer(self) -> bool:
        context = self._context
        return context.timers.may_be_due(context.time) and context.timers.has_due_timer(self.target, context.time)

    def cancel_all(self, callback: Callable[..., None]) -> None:
        self._context.timers.cancel_all(self.target, self._stored_name(self._timer_name(callback)))

    def _stored_name(self, method: str) -> str:
        return method if self.user_state is None else self.user_state.stored_name(method)

    def _timer_name(self, callback: Callable[..., None]) -> str:
        is_searched = self.user_state is not None and self.runs_plain_python
        return find_method_name(self.machine, callback) if is_searched else callback.__name__

    def check_inner_call(self, method: Method) -> None:
        """Raise UsageError unless the state machine may now use its own operation as a plain method."""
        if not self.runs_plain_python:
            raise UsageError(
                f"{method} is an operation, which the machine can call only from feature level "
                f"{Level.PLAIN_MACHINES:d}: finish the upgrade, or share a plain method with it"
            )
        if method.kind is not Query and not self._context.is_applying and hasattr(self.machine, "commit"):
            raise UsageError(f"a query runs on one member, and cannot call the command {method}: make it a @command")

    def _record_removal(self, size_bytes: int) -> None:
        self.removed_bytes += size_bytes

    def let_go(self, container: FreeableContainer) -> None:
        self._context.deallocator.add(container)

    def copy(self, entries: dict[K, V]) -> Iterator[tuple[K, V]]:
        copies = self._context.snapshot_copier
        return copy_at_once(entries) if copies is None else copies.schedule_copy(entries)

    def register(
        self,
        operation: type[Operation[Any]],
        callback: Callable[[Commit, Any], Any],
        *,
        check: Callable[[Commit, Any], None] | None = None,
        since: int = 1,
        until: int | None = None,
        needs: Right | None = None,
        frees: bool = False,
    ) -> None:
        if operation.operation_id < 0:
            raise ConfigurationError(f"operation {operation.__name__} has no id: declare it with `id=`")
        is_command = not issubclass(operation, Query)
        if needs is None:
            needs = Right.WRITE if is_command else Right.READ
        is_announced = False
        if is_command and self.user_state is not None and not self.user_state.is_configured:
            self.user_state.command_classes.append(operation)
            is_announced = True
        read, run, precheck = make_operation_handlers(self, operation, callback, check, is_announced=is_announced)
        operation_id = operation.operation_id
        self._add_table_entry(
            TableEntry(is_command, operation_id, run, None, since, until or inf, int(needs), precheck, frees, read)
        )

    def _register_methods(self, methods: list[Method]) -> None:
        """Register the state machine's `@command` and `@query` methods, which read their commit from `self.commit`."""
        if taken := vars(self.machine).keys() & INJECTED_ATTRIBUTES:
            raise ConfigurationError(
                f"{type(self.machine).__name__}.__init__ sets self.{min(taken)}, where a machine with a @command or a "
                "@query finds the commit or the executor: give it another name"
            )
        self.machine.executor = self
        calls = {} if self.user_state is None else self.user_state.calls
        for method in methods:
            is_command = not issubclass(method.operation, Query)
            read = method.reader(self._codec)
            if is_command and method._implicitly_optional:
                read = partial(read_at_level, self, method, read)
            run = publish_if_cached(self, method, make_method_handler(self, method, read, calls if is_command else {}))
            check = None if method.precheck is None else make_precheck_handler(self, method, read)
            since = method.since
            until = method.until
            needs = int(method.needs)
            frees = method.frees
            self._add_table_entry(
                TableEntry(is_command, method.operation_id, run, None, since, until, needs, check, frees, read)
            )

    def register_command(
        self,
        operation_id: int,
        callback: OperationHandler,
        *,
        many: Many | None = None,
        check: OperationHandler | None = None,
        since: int = 1,
        until: int | None = None,
        needs: Right = Right.WRITE,
        frees: bool | Callable[..., bool] = False,
    ) -> None:
        if self._reuses_existing_table:
            return
        machine = self.machine
        run = unbind_callback(machine, callback)
        together = None if many is None else unbind_callback(machine, many)
        checked = None if check is None else unbind_callback(machine, check)
        frees_memory = frees if isinstance(frees, bool) else unbind_callback(machine, frees)
        self._add_table_entry(
            TableEntry(True, operation_id, run, together, since, until or inf, int(needs), checked, frees_memory)
        )

    def register_query(
        self,
        operation_id: int,
        callback: OperationHandler,
        *,
        many: Many | None = None,
        since: int = 1,
        until: int | None = None,
        needs: Right = Right.READ,
    ) -> None:
        if self._reuses_existing_table:
            return
        run = unbind_callback(self.machine, callback)
        together = None if many is None else unbind_callback(self.machine, many)
        self._add_table_entry(TableEntry(False, operation_id, run, together, since, until or inf, int(needs)))

    def register_check(self, operation_id: int, check: OperationHandler, *, needs: Right = Right.READ) -> None:
        if not self._reuses_existing_table:
            self._writable_table().add_check(
                type(self.machine), operation_id, unbind_callback(self.machine, check), int(needs)
            )

    def _add_table_entry(self, new: TableEntry) -> None:
        if not new.is_command and self.user_state is not None:
            new = new._replace(handler=self.user_state.without_insertions(new.handler))
        self._writable_table().add(type(self.machine), self.version, new)

    def _writable_table(self) -> OperationTable:
        """Return the state machine's operation table for modification, copying it first if it is shared."""
        if self.table.reference_count:
            self.table = self.table.copy()
        return self.table

    def schedule(self, delay_ms: Any, callback: Callable[..., Any], *arguments: Any, interval_ms: Any = 0) -> Scheduled:
        context = self._context
        check(
            context.is_applying or context.is_recreating_from_snapshot,
            "timers are set only while a command or a session's start or end is applied",
        )
        if self.user_state is not None and self.runs_plain_python:
            delay_ms, interval_ms = normalize_times(delay_ms, interval_ms)
        if delay_ms <= 0 or interval_ms < 0:
            raise ConfigurationError(f"a timer's delay must be positive: {delay_ms} ms, interval {interval_ms} ms")
        if getattr(callback, "__self__", None) is not self.machine:
            raise ConfigurationError("a timer calls a method of its own state machine, so that it can be snapshotted")
        name = self._timer_name(callback)
        if self.user_state is not None or not PLAIN_TYPES.issuperset(map(type, arguments)):
            arguments = self._attribute_snapshotter.copy_timer_arguments(name, arguments)
            name = self._stored_name(name)
        due = context.time + delay_ms
        if context.is_recreating_from_snapshot:
            return Timer(due, 0, None, (self.target, name, interval_ms), arguments)
        is_grace = self.machine._is_grace_period(name, arguments, delay_ms) and context.has_level(Level.DOWNTIME)
        return context.timers.add(self.target, name, arguments, due, interval_ms, GraceTimer if is_grace else Timer)

    def _schedule_grace_period(self, delay_ms: int, callback: Callable[[int], None], argument: int) -> None:
        context = self._context
        timer = self.schedule(delay_ms, callback, argument)
        if context.has_level(Level.DOWNTIME) and timer.id and not isinstance(timer, GraceTimer):
            timer.cancel()
            context.timers.add(self.target, callback.__name__, (argument,), timer.due, 0, GraceTimer)

    def _was_skipped(self, index: int) -> bool:
        return index in self._context.skips

    def _issue_token(self) -> int:
        context = self._context
        if context.index <= TOKEN_RESERVING_INDEX_MAX or not context.has_level(Level.RELEASE_1_0):
            return context.index * TOKENS_PER_INDEX
        return context.skips.issue_token(context.index)

    def _can_schedule_expiry(self, method: str, key: bytes, ttl_ms: int) -> bool:
        context = self._context
        return (
            context.level >= COMPACT_EXPIRIES_LEVEL
            and self.user_state is None
            and key.__class__ is bytes
            and 0 < ttl_ms <= DUE_TIME_MAX - context.time
            and not self.machine._is_grace_period(method, (key,), ttl_ms)
        )

    def _create_expiry_queue(self, method: str) -> ExpiryQueue:
        return ExpiryQueue(self._context.timers, self.target, method)

    def publish(self, session: Session, instance: int, event_id: int, *arguments: Any, may_miss: bool = False) -> None:
        self.publish_to([(session.id, instance)], event_id, *arguments, may_miss=may_miss)

    def publish_to(
        self, handles: Iterable[tuple[int, int]], event_id: int, *arguments: Any, may_miss: bool = False
    ) -> None:
        context = self._context
        if context.is_recreating_from_snapshot:
            return
        check(context.is_applying, "events are published only while a command or a session's start or end is applied")
        find = context.sessions.get
        published = context.sessions_with_new_events
        index = context.index
        events: dict[int, bytes] = {}  # cached by instance; even many sessions use few distinct instances
        for session_id, instance in handles:
            receiver = find(session_id)
            if receiver is None or not receiver.secret:  # `has_overflowed`, without the cost of a call
                continue
            is_limited = receiver.rights is not None or receiver.id in context.access.evicted_sessions
            if is_limited and not self._may_receive_event(receiver, may_miss):
                if receiver.level < Level.PERMISSION_GAP_EVENTS or receiver.id in context.access.evicted_sessions:
                    continue  # an evicted client will subscribe again in its next session
                event: bytes | None = self.encode([self.target, instance, GAP, True])
            else:
                event = events.get(instance)
            if event is None:
                if events and len(next(iter(events.values()))) > SHARED_EVENT_BYTES_MIN:
                    event = self._copy_event_for_handle(*next(iter(events.items())), instance)
                else:
                    event = self.encode([self.target, instance, event_id, *arguments])
                events[instance] = event
            published[session_id] = None
            queue = receiver.events or receiver.create_event_queue()
            if not (may_miss and queue.supports_gaps):
                queue.add(index, event)
                if queue.exceeds_limits and receiver not in context.overflowing_sessions:
                    context.overflowing_sessions.append(receiver)
            elif queue.accepts_droppable_event(event):
                queue.add(index, event)
            else:
                queue.record_dropped_event(index, context.encode_event([self.target, instance, GAP]))

    def _copy_event_for_handle(self, old_instance: int, event: Any, instance: int) -> Any:
        """Return a copy of an encoded event that is addressed to the handle `instance` instead of `old_instance`.

        The copy has its own header, but shares the encoded arguments with the original.
        """
        if event.__class__ is OversizedValue:
            return event
        array_header = event[: {0xDC: 3, 0xDD: 5}.get(event[0], 1)]
        old, new = (self._context.encode_event([self.target, each])[1:] for each in (old_instance, instance))
        return SharedEvent(array_header + new, memoryview(event)[len(array_header) + len(old) :])

    def encode_as(self, value: Any, kind: TypeHint) -> bytes:
        return self._codec.encode_lasting(value, kind)

    def _encode_event(self, value: Any, kind: TypeHint) -> bytes:
        # An overriding `snapshot` returns the retained events as plain bytes, which must be the same on all members.
        if self._codec._is_exact() and not self.machine._overrides_hook("snapshot"):
            context = self._context
            return self._codec._exact((kind,)).encode_event(
                value, kind, warns=next(context.sampled_events), keeps_zones=context.level >= Level.RELEASE_1_0
            )
        return self.encode_as(value, kind)

    def all_have(self, operation_id: int) -> bool:
        recorded = self._context.recorded_capabilities
        machine = self.machine
        counts = self._context.argument_counts.get(machine.type_name)
        if counts is None:  # there is only one class, or not all members have announced their commands yet
            return (machine.type_name, machine.type_version) not in recorded
        return operation_id in counts

    def _may_receive_event(self, receiver: ServerSession, may_miss: bool) -> bool:
        """Return whether an event may be sent to a session that has limited rights or has been evicted.

        An evicted session is a session that leaders no longer respond to.

        Args:
            may_miss: Whether the event may be dropped. Such an event reports a change to the resource, so the session
                needs the right to read the resource.
        """
        context = self._context
        rights = receiver.rights
        is_left = receiver.id in context.access.evicted_sessions
        # An event that must not be dropped reports the outcome of the session's own operation, such as the grant of a
        # lock. The session needs no right for such an event, unless the session is evicted. At earlier feature levels,
        # an evicted session receives events of both kinds if it has the right to read.
        if not may_miss and not is_left:
            return True
        if is_left and context.has_level(Level.NO_EVENTS_AFTER_EVICTION):
            return False  # the session received no GAP, so it must not appear to be receiving all events
        return rights is None or rights.authorize(Right.READ, self.path)

    def encode(self, value: Any, size_max: int = RESULT_BYTES_MAX) -> Any:
        """Encode a result or an event immediately, before later commands can mutate the value.

        Returns:
            The encoded bytes, or an `OversizedValue` placeholder if the bytes would exceed `size_max`. An oversized
            event is never delivered: either the event is dropped, or the receiving session ends.

        Raises:
            SerializationError: If the value is nested too deeply.
            RecursionError: Instead of SerializationError, while the feature level is below `Level.DEPTH_LIMITED`. The
                depth limit is then the interpreter's own.
        """
        data = self._codec._encode_plain_within(value, size_max, self._context.level >= DEPTH_LIMIT_LEVEL)
        return OversizedValue(data) if data.__class__ is int else data
