"""Captures a server's whole replicated state as snapshot records, and restores the state from them.

Taking a snapshot must not stall the server, so `capture` does as little as possible up front. It copies mutable data,
and only keeps references to data that is replaced rather than mutated. The records are generated later, a few at a
time, while commands continue. Their order depends only on the state, so all replicas produce the same bytes.

There may be very many resources, so most are captured only when they are about to be written, or just before they first
change (see `LazyCapture`). A large resource is captured incrementally, and the member handles other messages between
the steps.

A record is a list that starts with its type. The number of records in each section is stored ahead of the section, so a
missing record is detected. An unknown record is never skipped, because a replica that omitted part of the state would
diverge.

Source: protocol §8.4, §10.11; ARCHITECTURE.md "Apply is total".
"""

import enum
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Any

from copycat.errors import CorruptionError, InvariantError, SnapshotError, check
from copycat.raft.machine.access import ACCESS as ACCESS_TARGET
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.host import MachineHost, Part, concerns_process
from copycat.raft.machine.sessions import EventBatch, Results, ServerSession
from copycat.raft.machine.tables import Steps, at_once
from copycat.raft.machine.timers import Copies, Timer
from copycat.raft.protocol.entries import NOT_YET, RECORDS
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import ValueCodec

FORMAT = 1
FORMAT_WITH_LEVELS = 2
"""The snapshot format that includes feature levels, used only once a level is above 1.

Until then, members of all releases write identical snapshots.
"""

WEIGHED_AT_ONCE = 1000  # less than 1 ms of work


class Kind(enum.IntEnum):
    """The type of a snapshot record, which determines its fields.

    Ids are never reused. A member halts if it meets an unknown id.
    """

    HEAD = 1  # format, index, log time, wall time, session count, timer count, newest timer id, machine count
    # id, nonce, secret, timeout, sequence, ack, activity index, event index, event ack, RUN count, EVENTS count. Three
    # optional fields follow: the feature level, if it is above 1; the index of the last dropped event with the pending
    # GAP events, if there are any; and the session's name, if it has one.
    SESSION = 2
    RUN = 3  # first sequence, count, last index, event index, results
    EVENTS = 4  # index, index of the batch before, the events
    TIMER = 5  # sequence, target, method, due, interval, arguments; a time beyond 64 bits is an encoded value
    MACHINE = 6  # target, type name, type version; then its parts
    PART = 7  # one encoded part of the state machine's state
    END = 8  # marks the end of the state machine's parts
    LEVELS = 9  # sorted (name, level) pairs for levels above 1; follows a HEAD with FORMAT_WITH_LEVELS


class Section(enum.IntEnum):
    """The ids of the sections of the state that do not belong to a resource. Ids are never reused.

    The section id of a resource's state machine is its target.
    """

    CLOCK = -1
    SESSIONS = -2
    TIMERS = -3
    REST = -4  # the remaining state machines, hashed together when there are too many
    ACCESS = ACCESS_TARGET  # users and permissions, see `access`


SectionView = tuple[int, Iterator[list[Any]]]
"""The id of a section of the state, paired with an iterator over its records."""


_LENGTHS = {
    Kind.HEAD: 9, Kind.SESSION: 12, Kind.RUN: 6, Kind.EVENTS: 4, Kind.TIMER: 7, Kind.MACHINE: 4, Kind.PART: 2,
    Kind.END: 1, Kind.LEVELS: 2,
}  # fmt: skip


# -- capturing ---------------------------------------------------------------------------------------------------------


def capture(executor: LogExecutor) -> Iterator[list[Any]]:
    """Capture the current state, and return an iterator that lazily generates its snapshot records.

    Call this only between two blocks.

    Raises:
        SnapshotError: If a resource's state cannot be captured or encoded. The message names the resource. The iterator
            may also raise it.
    """
    found = at_once(_sections(executor, lambda host: _machine_view(host, host.look())))
    return (record for _, records in found for record in records if record is not NOT_YET)


def capture_in_steps(executor: LogExecutor) -> Steps[Iterator[list[Any]]]:
    """Capture the state like `capture`, but incrementally. No entry may be applied until the generator finishes.

    The records include RECORD_PENDING markers, and a state machine's parts may be `FragmentedPart` objects.
    `encode_chunks` handles both.
    """
    found = yield from _sections(executor, lambda host: _machine_view(host, host.capture()))
    return chain.from_iterable(chain(records, [NOT_YET]) for _, records in found)


def sections(executor: LogExecutor) -> Steps[Iterator[SectionView]]:
    """Incrementally capture the state as (section id, records) pairs, in order, for comparison between members.

    Call this only between two blocks. The records include RECORD_PENDING markers. If a state machine cannot be captured
    or encoded, only the iterator of its own section raises SnapshotError.
    """
    view = partial(_patient_view, to_compare=compares_without_defaults(executor))
    return (yield from _sections(executor, view))


def is_exact(executor: LogExecutor) -> bool:
    """Return whether a member that restores a snapshot taken now would behave exactly like this member.

    This is always true at the newest feature levels. Before version 5 of the queue, it is false while expired items are
    waiting for timers that will fire with later blocks.
    """
    context = executor.context
    hosts = executor.machines.hosts
    late = context.timers.targets_due(context.time) & hosts.keys()
    return all(hosts[target].machine._is_snapshot_exact() for target in late)


def compares_without_defaults(executor: LogExecutor) -> bool:
    """Return whether state comparisons omit fields with default values, as they do once all members support it."""
    return RECORDS in executor.machines.allowed


def _sections(
    executor: LogExecutor, view: Callable[[MachineHost], Steps[Iterator[list[Any]]]]
) -> Steps[Iterator[SectionView]]:
    context = executor.context
    machines = executor.machines
    hosts = executor.hosts
    check(not context.applying and not context.overflowing, "a snapshot is taken between two blocks")
    sessions = list[_SessionView]()
    for session in executor.sessions:
        sessions.append(_session_view(session))
        yield None
    copies = Copies()
    timers, dues = context.timers.view(copies)
    yield from copies.make()
    targets = list(hosts)
    looks = Looks(hosts, view)
    for target in dict.fromkeys([targets[0], *context.own, ACCESS_TARGET]):
        host = hosts.get(target)
        if host is not None and (target == targets[0] or not host.is_small):
            looks.seen(host, (yield from view(host)))
            yield host.where
    head = [
        Kind.HEAD,
        FORMAT_WITH_LEVELS if context.levels else FORMAT,
        executor.applied_index,
        context.time,
        context.wall_ms,
        len(sessions),
        len(context.timers),
        context.timers.sequence,
        len(targets),
    ]
    levels = [[Kind.LEVELS, sorted(context.levels.items())]] if context.levels else []
    first: list[SectionView] = [
        (Section.CLOCK, chain([head, *levels], looks.weigh())),
        (Section.SESSIONS, chain.from_iterable(map(_session_records, sessions))),
        (Section.TIMERS, _timer_records(timers, dues, dict(machines.hosts), machines.codec)),
    ]
    found = _in_turn(first, targets, looks, context.looks)
    return chain([next(found)], found)


def _in_turn(first: list[SectionView], targets: list[int], looks: "Looks", told: list[Any]) -> Iterator[SectionView]:
    """Yield all sections, with `lazy_capture` registered for change notifications until the generator is closed."""
    told.append(looks)
    try:
        yield from first
        for target in targets:
            yield target, looks.records(target)
    finally:
        told.remove(looks)


class Looks:
    """Captures each state machine of a running snapshot on demand: when it is written, or before it first changes.

    Code that changes a state machine must first call `ReplicaContext.before_change`.

    Args:
        hosts: The state machines that existed when the snapshot started, by target.

    Attributes:
        large_targets: The targets that should be captured incrementally. Until `classify_by_size` has run, it contains
            all targets.
    """

    def __init__(
        self, hosts: dict[int, MachineHost], view: Callable[[MachineHost], Steps[Iterator[list[Any]]]]
    ) -> None:
        self.large = set(hosts)
        self._unseen = hosts
        self._view = view
        self._begun: dict[int, Steps[Iterator[list[Any]]]] = {}
        self._seen: dict[int, Iterator[list[Any]]] = {}

    def seen(self, host: MachineHost, records: Iterator[list[Any]]) -> None:
        """Store the records of a state machine that has been captured."""
        del self._unseen[host.target]
        self.large.discard(host.target)
        self._begun.pop(host.target, None)
        self._seen[host.target] = records

    def weigh(self) -> Iterator[list[Any]]:
        """Remove the small state machines from `large_targets`, yielding RECORD_PENDING after each slice of work."""
        for number, target in enumerate(list(self.large), 1):
            if (host := self._unseen.get(target)) is None or not host.is_large:
                self.large.discard(target)
            if number % WEIGHED_AT_ONCE == 0:
                yield NOT_YET

    def steps(self, target: int) -> Iterator[None]:
        """Run the remaining steps of capturing `target`, yielding after each step.

        A SnapshotError is deferred until the state machine's records are read.
        """
        while (host := self._unseen.get(target)) is not None:
            if target not in self._begun:
                self._begun[target] = self._view(host)
            try:
                next(self._begun[target])
            except StopIteration as end:
                self.seen(host, end.value)
            except SnapshotError as error:
                self.seen(host, _refuse(error))
            else:
                yield None

    def look(self, target: int) -> None:
        """Finish capturing `target` immediately, unless it has already been captured."""
        if target in self._unseen:
            for _ in self.steps(target):
                pass

    def records(self, target: int) -> Iterator[list[Any]]:
        """Yield the records of `target`, capturing it first if necessary.

        While a large state machine is being captured, RECORD_PENDING is yielded after each step.
        """
        for _ in self.steps(target):
            if target in self.large:
                yield NOT_YET
        yield from self._seen.pop(target)


_SessionView = tuple[list[Any], list[Results], list[EventBatch]]


def _session_view(session: ServerSession) -> _SessionView:
    runs = list(session.runs)
    queue = session.events
    batches = [] if queue is None else queue.waiting()
    fields = [
        session.id,
        session.nonce,
        session.secret,
        session.timeout_ms,
        session.sequence,
        session.ack,
        session.activity_index,
        0 if queue is None else queue.index,
        0 if queue is None else queue.ack,
        len(runs),
        len(batches),
    ]
    if session.level > Level.FIRST:
        fields.append(session.level)
    if queue is not None and queue.gaps:
        fields.append([queue.missed_index, *queue.gaps])
    if session.name:
        fields.append(session.name)
    return [Kind.SESSION, *fields], runs, batches


def _session_records(view: _SessionView) -> Iterator[list[Any]]:
    head, runs, batches = view
    yield head
    for run in runs:
        yield [Kind.RUN, *run[1:]]
    for batch in batches:
        yield [Kind.EVENTS, batch.index, batch.previous, batch.events]


def _timer_records(
    timers: Iterator[Timer], dues: dict[int, int], hosts: dict[int, MachineHost], codec: ValueCodec
) -> Iterator[list[Any]]:
    for timer in timers:
        sequence = timer.sequence
        target = timer.target
        due = _written_time(dues.get(sequence, timer.due), codec)
        try:
            arguments = codec.encode_state(list(timer.arguments))
        except Exception as error:
            raise _not_taken(error, f"a timer of {hosts[target].where}") from error
        yield [Kind.TIMER, sequence, target, timer.method, due, _written_time(timer.interval_ms, codec), arguments]


def _written_time(time: float, codec: ValueCodec) -> float | bytes:
    """Return `time` unchanged, or encoded as bytes if it exceeds MessagePack's 64-bit integers.

    A command may request any delay, and snapshots must be able to store it.
    """
    return codec.encode_state(time) if isinstance(time, int) and time >> 64 else time


def _machine_view(host: MachineHost, looking: Steps[Iterator[Part]]) -> Steps[Iterator[list[Any]]]:
    try:
        parts = yield from looking
    except Exception as error:
        raise _not_taken(error, host.where) from error
    head = [Kind.MACHINE, host.target, host.machine.type_name, host.version]
    return chain([head], _part_records(parts, host.where), [[Kind.END]])


def _patient_view(host: MachineHost, *, to_compare: bool) -> Steps[Iterator[list[Any]]]:
    """Capture a state machine's records, deferring any SnapshotError until the first record is read."""
    try:
        return (yield from _machine_view(host, host.look(to_compare=to_compare)))
    except SnapshotError as error:
        return _refuse(error)


def _refuse(error: SnapshotError) -> Iterator[list[Any]]:
    yield from ()
    raise error


def _part_records(parts: Iterator[Part], where: str) -> Iterator[list[Any]]:
    try:
        for part in parts:
            yield NOT_YET if part is None else [Kind.PART, part]
    except Exception as error:
        raise _not_taken(error, where) from error


def _not_taken(error: Exception, where: str) -> SnapshotError:
    """Wrap `error` in a SnapshotError that names the resource whose state could not be captured.

    Capturing changes no state, so no error in it halts the member. Otherwise a backup or a state check would halt all
    members.
    """
    return SnapshotError(f"{where} cannot be put into a snapshot: {str(error) or repr(error)}")


# -- restoring ---------------------------------------------------------------------------------------------------------


def restore(executor: LogExecutor, records: Iterable[list[Any]]) -> None:
    """Restore the state of a new executor from the records of a snapshot.

    After any exception, the executor is unusable and the member must halt.

    Raises:
        SnapshotError: If a resource cannot be restored. The message names the resource.
        MissingTypeError: If this member lacks the state machine type of a resource.
        InvariantError: If a newer version wrote the records.
    """
    check(executor.applied_index == 0 and not executor.sessions, "a snapshot is restored into a new executor")
    context = executor.context
    timers = executor.context.timers
    left = iter(records)
    form, index, context.time, context.wall_ms, sessions, waiting, newest, machines = _take(left, Kind.HEAD)
    if form not in (FORMAT, FORMAT_WITH_LEVELS):
        raise InvariantError(
            f"the snapshot has format {form}, and this version reads {FORMAT_WITH_LEVELS}: a newer one wrote it"
        )
    if form == FORMAT_WITH_LEVELS:
        (levels,) = _take(left, Kind.LEVELS)
        executor.require_fit(dict(levels), "the snapshot cannot be used")
        context.levels = dict(levels)
        for host in executor.machines.hosts.values():
            while host.is_behind:
                host.upgrade(again=True)
    executor.applied_index = context.index = index
    left = _sharing_equal_bytes(left)
    for _ in range(sessions):
        executor.sessions.add(_restored_session(left))
    decode = executor.machines.codec.decode_state
    for _ in range(waiting):
        sequence, target, method, *times, arguments = _take(left, Kind.TIMER)
        due, interval_ms = [decode(each) if each.__class__ is bytes else each for each in times]
        arguments = tuple(decode(arguments))
        timers.put(sequence, target, method, arguments, due, interval_ms)
    timers.sequence = newest
    for _ in range(machines):
        _restore_machine(executor, left)
    if next(left, None) is not None:
        raise InvariantError("the snapshot continues after its end: a newer version wrote it")


def _sharing_equal_bytes(records: Iterator[list[Any]]) -> Iterator[list[Any]]:
    """Yield `records` with identical results and events deduplicated in memory, as in the original executor."""
    copies: dict[bytes, bytes] = {}
    for record in records:
        if record[:1] == [Kind.RUN] and record[-1].__class__ is bytes:
            record[-1] = copies.setdefault(record[-1], record[-1])
        elif record[:1] == [Kind.EVENTS] and record[-1].__class__ is list:
            record[-1] = [copies.setdefault(each, each) if each.__class__ is bytes else each for each in record[-1]]
        yield record


def _restored_session(left: Iterator[list[Any]]) -> ServerSession:
    record = _next(left)
    size = _LENGTHS[Kind.SESSION]
    *record, name = record if record[-1:] and record[-1].__class__ is str else (*record, "")
    *record, missed = record if len(record) > size + 1 else (*record, [0])
    *record, level = record if len(record) > size else (*record, Level.FIRST)
    head = _fields(record, Kind.SESSION)
    session = ServerSession(*head[:4])
    session.level = level
    session.name = name
    session.sequence, session.ack, session.activity_index, event_index, event_ack, runs, batches = head[4:]
    for _ in range(runs):
        session.runs.append(Results(session.id, *_take(left, Kind.RUN)))
    if event_index:
        queue = session.begin_events()
        queue.index = event_index
        queue.ack = event_ack
        for _ in range(batches):
            queue.put_back(*_take(left, Kind.EVENTS))
        queue.missed_index, *gaps = missed
        queue.gaps = dict.fromkeys(gaps)
    return session


def _restore_machine(executor: LogExecutor, left: Iterator[list[Any]]) -> None:
    target, name, version = _take(left, Kind.MACHINE)
    host = executor.find_host(target)
    if host is None:
        raise InvariantError(f"the snapshot holds a resource {target} that is not in its catalog")
    if (name, version) != (host.machine.type_name, host.version):
        raise SnapshotError(
            f"the snapshot holds a state machine {name!r} version {version}, and this member runs "
            f"{host.where}: start it with the same one"
        )
    try:
        host.restore(_parts(left))
    except Exception as error:
        raise _not_restored(error, host.where) from error


def _parts(left: Iterator[list[Any]]) -> Iterator[bytes]:
    while True:
        record = _next(left)
        if record == [Kind.END]:
            return
        (part,) = _fields(record, Kind.PART)
        yield part


def _take(left: Iterator[list[Any]], kind: Kind) -> list[Any]:
    return _fields(_next(left), kind)


def _next(left: Iterator[list[Any]]) -> list[Any]:
    record = next(left, None)
    if record is None:
        raise InvariantError("the snapshot ends before its end")
    return record


def _fields(record: list[Any], kind: Kind) -> list[Any]:
    """Return the fields of `record` after checking that it has the expected type and length."""
    if record[:1] != [kind] or len(record) != _LENGTHS[kind]:
        raise InvariantError(
            f"the snapshot holds a record of kind {record[:1]} and {len(record)} fields where {kind.name} of "
            f"{_LENGTHS[kind]} is due: a newer version wrote it"
        )
    return record[1:]


def _not_restored(error: Exception, where: str) -> Exception:
    """Wrap `error` in a SnapshotError that names the resource.

    Invariant violations, corruption and process-specific errors are returned unchanged.
    """
    if isinstance(error, InvariantError | CorruptionError) or concerns_process(error):
        return error
    return SnapshotError(f"{where} cannot be restored from a snapshot: {str(error) or repr(error)}")
