"""Parts of a session: batches, operations and their results, events, queries, reports, and what it lends.

They know no asyncio, no sockets and no clock. `session` puts them together.

Source: protocol §3.7, §5.3, §6.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from math import inf
from struct import error as StructError  # noqa: N812  # a class
from typing import Any

import msgspec
from msgspec import Struct

from copycat.errors import (
    UNKNOWN_OPERATION,
    ConfigurationError,
    CopycatError,
    DecodeError,
    Outcome,
    PermissionDeniedError,
    ProtocolError,
    ResourceTypeError,
    SerializationError,
    TooLargeError,
    UnknownResourceError,
    UnknownResourceTypeError,
    UsageError,
    application_error,
    check,
)
from copycat.io.msgpack import FLAT, is_deeper, is_of_signal_handler
from copycat.io.transport.frame import MAX_FRAME
from copycat.raft.protocol.members import Hello, encode_hello
from copycat.raft.protocol.operations import (
    RESULT_TOO_LARGE,
    RESULTS_TOO_LARGE,
    ConsistencyLevel,
    OperationFailure,
    error_for_caller,
)
from copycat.raft.protocol.wire import (
    DEPTH_MAX,
    HEADER_ANSWER,
    HEADER_BATCH,
    HEADER_EVENTS,
    HEADER_EVENTS_AFTER,
    HEADER_QUERY,
    HEADER_RESULTS,
    NOTHING,
    REQUEST_BITS,
    Reason,
    Tag,
    decode_events,
    decode_events_part,
    decode_operations,
    decode_results,
    encode_msgpack,
    join_array,
    unpack,
)
from copycat.util.waiting import Backoff

HELLO = encode_hello(Hello(role="client", parts=True))

# -- reports -----------------------------------------------------------------------------------------------------------

Token = Any
"""What the caller passes with an operation, and gets back with its result. Here it is always a future."""


class Resolved(Struct):
    """Results came, in the order of calls. A result may be a Failure.

    Attributes:
        index: in the log, of the last one, if they are of commands.
    """

    tokens: list[Token]
    results: list[Any]
    are_commands: bool
    index: int = 0


class SessionBegun(Struct):
    """The session began."""


class RegistrationRefused(Struct):
    """There will be no session: the servers do not grant what was asked for.

    Attributes:
        is_full: the user has as many sessions as it may have, so there may be one later, and the client asks again.
    """

    detail: str
    is_full: bool = False


class KeptAlive(Struct):
    """The servers know that the session lives."""


class Delivered(Struct):
    """Events came, in batches of one index each: [index, [target, instance, event id, *arguments], ...]."""

    batches: list[list[Any]]


class CommandsRefused(Struct):
    """Commands that certainly did not happen and will not, because waiting would not help.

    Attributes:
        detail: why.
        operations: theirs, if that was perhaps only for the sake of other calls.
    """

    tokens: list[Token]
    detail: str
    operations: list[bytes] = []


class QueriesRefused(Struct):
    """Queries that no server will answer."""

    tokens: list[Token]
    reason: Reason
    detail: str


class SessionOver(Struct, kw_only=True):
    """The session is over; queries are not part of it and stay.

    Attributes:
        sent: commands whose outcome will never be known.
        unsent: commands that never left, or were refused with certainty.
        refused: commands that a server refused for `detail`, which is why the session ended.
    """

    why: str
    sent: list[Token]
    unsent: list[Token]
    refused: list[Token]
    reason: Reason | None = None


SessionReport = (
    Resolved
    | SessionBegun
    | RegistrationRefused
    | KeptAlive
    | Delivered
    | CommandsRefused
    | QueriesRefused
    | SessionOver
)
"""There is one for each frame or batch, never one for each operation."""

# -- batches -----------------------------------------------------------------------------------------------------------

ENTRY_BYTES_MAX = 1 << 20  # the largest operation, and the most a batch of several holds
BATCH_COUNT_MAX = 1024
"""More would gain nothing, and their results must fit a frame."""

BATCH_COUNT_FIRST = 16  # until the size of results is known: large ones would keep others waiting

RESULTS_BYTES_AIM = 512 << 10  # where the results of earlier batches lead to expect more, batches are made smaller
RESULT_BYTES_SMALL = RESULTS_BYTES_AIM // BATCH_COUNT_MAX  # results of this size never do

HEADER_BYTES_MAX = 64
"""So much of a frame is not operations."""


def batch_bytes_max(transport: object) -> int:
    """The most that a batch sent over this transport holds. One that does not tell its `max_frame` takes any."""
    return min(ENTRY_BYTES_MAX, getattr(transport, "max_frame", MAX_FRAME) - HEADER_BYTES_MAX)


def join_operations(operations: list[bytes]) -> bytes:
    """The blob of a batch of operations encoded one by one; at most BATCH_COUNT_MAX of them."""
    count = len(operations)
    check(0 < count <= BATCH_COUNT_MAX, "a batch holds one operation at least, and BATCH_COUNT_MAX at most", count)
    return join_array(operations)


def next_count_max(count_max: int, count: int, results_bytes: int) -> int:
    """Return how many operations the next batch may hold, after `count` of them had so many bytes of results."""
    return max(1, min(2 * count_max, BATCH_COUNT_MAX, RESULTS_BYTES_AIM * count // max(1, results_bytes)))


def count_that_fits(operations: list[bytes], limit: int, bytes_max: int = ENTRY_BYTES_MAX) -> int:
    """Return how many of `operations`, at most `limit`, fit one batch of `bytes_max`: at least one."""
    if sum(map(len, operations[:limit])) <= bytes_max:
        return min(len(operations), limit)
    size = count = 0
    while size + len(operations[count]) <= bytes_max:
        size += len(operations[count])
        count += 1
    return max(count, 1)


_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Batch(Struct, eq=False):
    """The commands from the sequence `first` to `last`, joined as they were encoded at their calls.

    A batch that may have been lost is sent again, byte for byte. While any copy may still arrive, its commands may take
    effect. If it was sent only once, and a server refused this copy, its commands can be withdrawn with certainty.

    Attributes:
        sent_at: for the first time.
        copies: how often it was sent.
        given_up: why, of one in whose place commands are sent that do nothing.
    """

    first: int
    last: int
    frame: bytes
    tokens: list[Token]
    sent_at: float
    copies: int = 1
    is_refused: bool = False  # its only copy was, so it will not be executed unless it is sent again
    given_up: str = ""
    forgone: list[bytes] = []  # the operations of such a one
    is_final: bool = False  # its one command exceeded a limit, so it fails and is not sent again
    index: int = 0
    event_index: int = 0  # events up to here are shown before the results
    results: list[object] | None = None
    parts: dict[int, list[object]] = {}  # of the results, by the first command of each, until all are there

    @property
    def received(self) -> int:
        """Up to which command the results have come in parts, without a gap."""
        at = self.first
        while at in self.parts:
            at += len(self.parts[at])
        return at - 1

    def whole(self) -> list[object]:
        """All results, once they have come in parts; until then none."""
        if self.received < self.last:
            return []
        parts, self.parts = self.parts, {}
        return [result for first in sorted(parts) for result in parts[first]]

    def send_again(self) -> bytes:
        """The same frame."""
        self.copies += 1
        self.is_refused = False
        return self.frame

    def give_up(self, why: str) -> int:
        """From now on send as many commands under the same numbers that do nothing. Returns how many bytes less."""
        size = len(self.frame)
        self.forgone = self.operations()
        self.given_up = why
        self.frame = self.frame[: HEADER_BATCH.size] + join_array([NOTHING] * len(self.tokens))
        return size - len(self.frame)

    def operations(self) -> list[bytes]:
        """The operations as they were when they were called."""
        return self.forgone or [bytes(operation) for operation in _split(self.frame[HEADER_BATCH.size :])]


# -- operations and their results --------------------------------------------------------------------------------------

_ARE_FLAT = FLAT.issuperset


def encode_operation(
    target: int, instance: int, operation_id: int, arguments: Sequence[Any], what: str, limit: int = ENTRY_BYTES_MAX
) -> bytes:
    """One operation of a batch that holds at most `limit` bytes: what `encode_operations` would have made of it.

    Each operation is encoded at the call. So the caller may change the arguments afterwards, and a value that cannot be
    sent raises at the call.

    Raises SerializationError for an argument MessagePack cannot express or that is nested deeper than servers take it,
    TooLargeError for more bytes than that.
    """
    try:
        data = encode_msgpack([target, instance, operation_id, *arguments])
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise SerializationError(f"{what}: the arguments cannot be sent: {error}") from error
    if len(data) > DEPTH_MAX and not _ARE_FLAT(map(type, arguments)) and is_deeper(data, DEPTH_MAX):
        try:
            decode_operations(join_array([data]))  # as servers do, which refuse whatever came with it too
        except ProtocolError:
            raise SerializationError(
                f"{what}: the arguments cannot be sent: they are nested deeper than {DEPTH_MAX} levels"
            ) from None
    if len(data) > limit:
        way_out = (
            "send it in parts" if limit == ENTRY_BYTES_MAX else "send it in parts, or raise the transport's max_frame="
        )
        raise TooLargeError(
            f"{what}: an operation of {len(data)} bytes exceeds the limit of {limit}: {way_out}",
            size_bytes=len(data),
            limit_bytes=limit,
        )
    return data


class RefusedError(Exception):
    """An error that `decode` raises when the result says that nothing was done. `reason`: what the caller gets."""

    def __init__(self, reason: CopycatError) -> None:
        super().__init__(str(reason))
        self.reason = reason


# What a server may answer instead of executing. A state machine's own exceptions may have these names as well.
REFUSALS: dict[str, type[UsageError]] = {
    kind.__name__: kind
    for kind in (
        ConfigurationError,
        PermissionDeniedError,
        ResourceTypeError,
        SerializationError,
        TooLargeError,
        UnknownResourceError,
        UnknownResourceTypeError,
        UsageError,
    )
}


def resolve(outcome: Resolved) -> None:
    """Hand every result to its future, unless it is done."""
    for future, result in zip(outcome.tokens, outcome.results, strict=True):
        if future.done():
            continue
        if result.__class__ is OperationFailure:
            error = _error_of(result, future.what, outcome.are_commands)
            future.set_exception(error_for_caller(error, future.decode))
            continue
        decode = future.decode
        try:
            future.set_result(result if decode is None else decode(result))
        except Exception as error:  # what decodes is the program's own: it may also have cancelled the future
            if not future.done():
                future.set_exception(_undecodable(future.what, error, outcome.are_commands))


def _error_of(failure: OperationFailure, what: str, is_command: bool) -> CopycatError:
    if failure.kind == RESULT_TOO_LARGE:
        if is_command:
            message = (
                f"applied, but the result was too large to be sent: {failure.message}; await such calls one by one"
            )
            return TooLargeError(message, outcome=Outcome.APPLIED)
        return TooLargeError(f"the result is too large to be sent: {failure.message}")
    if failure.kind == RESULTS_TOO_LARGE:
        message = (
            f"applied or not: the results of several calls were too large: {failure.message}; await them one by one"
        )
        return TooLargeError(message, outcome=Outcome.UNKNOWN)
    refusal = REFUSALS.get(failure.kind)
    outcome = failure.outcome
    if outcome is Outcome.UNKNOWN:  # an earlier release answers, or wrote the log by then
        if refusal is None and failure.kind != UNKNOWN_OPERATION:
            outcome = Outcome.APPLIED  # no refusal has this name
        elif not is_command:
            outcome = Outcome.NOT_APPLIED  # whichever it is, a query changes nothing
    if refusal is None or outcome is Outcome.APPLIED:
        is_unknown = failure.kind == UNKNOWN_OPERATION and outcome is not Outcome.APPLIED
        return application_error(failure.kind, f"{what}: {failure.message}" if is_unknown else failure.message, outcome)
    # Servers know what is gone by its number only.
    message = f"{what}: {failure.message}" if refusal is UnknownResourceError else failure.message
    return refusal(message, outcome=outcome)


def _undecodable(what: str, error: Exception, is_command: bool) -> Exception:
    outcome = Outcome.APPLIED if is_command else Outcome.NOT_APPLIED
    if isinstance(error, RefusedError):
        return error.reason
    if isinstance(error, CopycatError):
        error.outcome = outcome
        return error
    if is_of_signal_handler(error):
        return error
    failure = DecodeError(f"{what}: the result cannot be decoded: {error!r}", outcome=outcome)
    failure.__cause__ = error
    return failure


# -- events ------------------------------------------------------------------------------------------------------------

ASK_SECONDS = 0.1
"""How long to wait for an event that a response spoke of before asking for it: about a heartbeat."""

PART_SECONDS = 1.0
"""Likewise, for the rest of a batch that has begun: on a slow link each part takes a while."""

UNACKNOWLEDGED_MAX = 8192
UNACKNOWLEDGED_BYTES_MAX = 1 << 20
"""So many events delivered, or so much of them, call for a keep-alive at once: servers keep events until they are
acknowledged, and bear no more than 32 MiB."""


class EventInbox:
    """The events of one session, each delivered once, in order, and before the answers that come after them.

    Servers send batches. Each names the index of the batch before it. Large ones come in parts, which say how many
    events came before. The client drops what it has delivered, and also what does not follow; for that it asks again,
    from the last batch delivered. A response names the last event before it. The client holds the response until it has
    delivered that event, and asks for events again if that takes longer than a heartbeat.

    Attributes:
        index: the last one delivered whole.
        shown: the last one of which anything was delivered.
        ask_at: when to send `ask`.
    """

    def __init__(self) -> None:
        self.index = self.shown = 0
        self._begun = 0  # how many events were delivered of the batch after `index`
        self.ask_at = inf
        self._unacknowledged = 0
        self._unacknowledged_bytes = 0

    def receive(self, frame: bytes) -> list[list[Any]]:
        """Return what is to be delivered now of an EVENTS or EVENTS_PART frame of this session, as batches.

        Raises ProtocolError.
        """
        _, _, previous = unpack(HEADER_EVENTS, frame)
        if previous > self.index:
            self.ask_at = 0.0
            return []
        batches = self._next_part(frame) if frame[0] == Tag.EVENTS_PART else self._next_batches(frame)
        if batches:
            self.shown = batches[-1][0]
            self._unacknowledged += sum(map(len, batches)) - len(batches)
            self._unacknowledged_bytes += len(frame)
            self.ask_at = inf
        return batches

    def _next_batches(self, frame: bytes) -> list[list[Any]]:
        batches = [batch for batch in decode_events(frame) if batch[0] > self.index]
        if batches:
            del batches[0][1 : 1 + self._begun]
            self.index = batches[-1][0]
            self._begun = 0
        return batches

    def _next_part(self, frame: bytes) -> list[list[Any]]:
        index, before, is_last, events = decode_events_part(frame)
        if index <= self.index:
            return []
        if before > self._begun:
            self.ask_at = 0.0
            return []
        new = events[self._begun - before :]
        if not new:
            return []
        self._begun += len(new)
        if is_last:
            self.index = index
            self._begun = 0
        return [[index, *new]]

    @property
    def are_many(self) -> bool:
        """Whether an acknowledgement, which is of whole batches, should not wait for the next keep-alive."""
        return not self._begun and (
            self._unacknowledged >= UNACKNOWLEDGED_MAX or self._unacknowledged_bytes >= UNACKNOWLEDGED_BYTES_MAX
        )

    def acknowledge(self) -> int:
        """The index to acknowledge, in a keep-alive that leaves now."""
        self._unacknowledged = self._unacknowledged_bytes = 0
        return self.index

    def wait_for(self, index: int, now: float) -> bool:
        """Whether a response that speaks of `index` must wait; then the event is asked for in time."""
        if index <= self.index:
            return False
        if self.ask_at == inf:
            self.ask_at = now + self._patience
        return True

    def ask(self, session: int, now: float) -> bytes:
        """The frame that asks for what follows the last event delivered."""
        self.ask_at = now + self._patience
        begun = self._begun.to_bytes(4, "little") if self._begun else b""
        return HEADER_EVENTS_AFTER.pack(Tag.EVENTS_AFTER, session, self.index) + begun

    @property
    def _patience(self) -> float:
        return PART_SECONDS if self._begun else ASK_SECONDS


# -- queries -----------------------------------------------------------------------------------------------------------

RESULT_BYTES_LARGE = 4 << 10
RESULT_BYTES_GUESS = 256 << 10  # after a server has said only that the results of a group are too large
ANSWERS_BYTES_AIM = 4 << 20
"""While results are large, queries with about so many bytes of answers are in flight. A server drops the answers that a
connection has no room for, so more queries would only be executed again and again."""


class QueryGroup(Struct, eq=False):
    """Queries of one consistency level that were called one after another, and are answered together.

    `sequence` is the last command called before the last of them; the first of them may see more than it must. They may
    be too many for a frame until they are sent.
    """

    consistency: int
    sequence: int = 0
    operations: list[bytes] = []
    tokens: list[Token] = []
    blob: bytes = b""  # once sent
    request: int = 0  # of the last time it was sent; 0 while it waits to be
    is_overtaken: bool = False  # it is asked again only because events were quicker than its answer
    answer: tuple[int, int, list[object]] | None = None  # index, event index, results


class Queries:
    """The queries of one client that were not released yet.

    They are sent in groups, answered in any order, and released in the order of the calls, never back in time.

    Two rules make a client's reads monotone. An answer is released only after those of all earlier queries. And an
    answer from below the floor, the highest index that this client was shown, is dropped, and the query sent again.

    The second time it is LINEARIZABLE. Otherwise the answers to a steady stream of commands could stay ahead of a
    follower's forever; what the leader sends arrives in the order of its indices. Events are shown, too, and come from
    the server at hand, so a steady stream of them could stay ahead of every answer. So events send a query back only
    once: then it sees all events there were.

    Args:
        bytes_max: the most that leaves in a frame.
    """

    def __init__(self, backoff: Backoff, bytes_max: int = ENTRY_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self.groups: deque[QueryGroup] = deque()  # in the order of calls
        self._growing: QueryGroup | None = None  # the last one, until it is sent
        self.to_send: list[QueryGroup] = []
        self._later: list[QueryGroup] = []  # servers asked to come back at `retry_at`
        self._asked: dict[int, QueryGroup] = {}  # by request
        self.last_request = 0
        self._backoff = backoff
        self._count_max = BATCH_COUNT_FIRST
        self.result_bytes = 0  # expected of each query
        self.retry_at = inf

    @property
    def are_waiting(self) -> bool:
        """Whether a server owes an answer."""
        return bool(self._asked)

    def has_asked(self, request: int) -> bool:
        """Whether an answer to this very request is still wanted."""
        return request in self._asked

    def number_from(self, first: int) -> None:
        """Requests have numbers above this one from now on."""
        self.last_request = first + self.last_request % (1 << REQUEST_BITS)

    def add(self, operation: bytes, token: Token, consistency: int, sequence: int) -> None:
        """A query was called after the command `sequence`."""
        group = self._growing
        if group is None or group.consistency != consistency:
            group = self._growing = QueryGroup(consistency)
            self.groups.append(group)
            self.to_send.append(group)
        group.sequence = sequence
        group.operations.append(operation)
        group.tokens.append(token)

    def take_frames(self, session: int, last_sent: int, floor: int, now: float) -> list[bytes]:
        """The frames to send now. A query leaves only after the commands called before it."""
        if now >= self.retry_at:
            self.to_send += self._later
            self._later = []
            self.retry_at = inf
        if not self.to_send:
            return []
        groups, self.to_send, self._growing = self.to_send, [], None
        room = inf  # for further queries in flight
        if self.result_bytes > RESULT_BYTES_LARGE:
            room = ANSWERS_BYTES_AIM / self.result_bytes - sum(len(each.tokens) for each in self._asked.values())
            groups = list(filter(set(groups).__contains__, self.groups))  # oldest first, as they are released
        frames = []
        for group in groups:
            for part in (group,) if group.blob or group.sequence > last_sent else self._parts(group):
                if part.sequence > last_sent or (room <= 0 and part is not self.groups[0]):
                    self.to_send.append(part)
                else:
                    room -= len(part.tokens)
                    frames.append(self._frame(part, session, floor))
        return frames

    def _parts(self, group: QueryGroup) -> list[QueryGroup]:
        """The group, cut into as many as it takes for each to fit a frame."""
        parts = [group]
        while (count := count_that_fits(group.operations, self._count_max, self._bytes_max)) < len(group.operations):
            group = self._cut(group, count)
            parts.append(group)
        return parts

    def _cut(self, group: QueryGroup, count: int) -> QueryGroup:
        """Leave so many in the group. Returns another with the rest, after it."""
        rest = QueryGroup(group.consistency, group.sequence, group.operations[count:], group.tokens[count:])
        del group.operations[count:], group.tokens[count:]
        self.groups.insert(self.groups.index(group) + 1, rest)
        return rest

    def _frame(self, group: QueryGroup, session: int, floor: int) -> bytes:
        if not group.blob:
            group.blob = join_operations(group.operations)
        self.last_request += 1  # another each time, so that no answer to an earlier sending is taken for this one's
        group.request = self.last_request
        self._asked[group.request] = group
        header = HEADER_QUERY.pack(
            Tag.QUERY, group.request, session, group.sequence, floor, group.consistency, len(group.tokens)
        )
        return header + group.blob

    def answered(self, frame: bytes) -> None:
        """An ANSWER came. Raises ProtocolError."""
        _, request, index, event_index = unpack(HEADER_ANSWER, frame)
        group = self._asked.get(request)
        if group is None:
            return
        results = decode_results(frame[HEADER_ANSWER.size :])
        if len(results) != len(group.tokens):
            raise ProtocolError(f"{len(group.tokens)} queries were answered with {len(results)} results")
        del self._asked[request]
        group.answer = (index, event_index, results)
        self._count_max = next_count_max(self._count_max, len(results), len(frame))
        self.result_bytes = max(len(frame) // len(results), self.result_bytes * 7 // 8)
        self._backoff.reset()

    def release(self, floor: int, events: EventInbox, now: float, held_from: float = inf) -> tuple[list[Resolved], int]:
        """Return what may be shown now, after the events that came before it, and the floor afterwards.

        Args:
            floor: the highest index of what was shown, events apart.
            held_from: the first command that may be renumbered.
        """
        released = []
        while self.groups and self.groups[0].answer is not None and self.groups[0].sequence < held_from:
            group = self.groups[0]
            index, event_index, results = group.answer or (0, 0, [])
            if index < floor or (index < events.shown and not group.is_overtaken):
                group.is_overtaken = index >= floor
                self._ask_again(group)
                break
            if events.wait_for(event_index, now):
                break
            floor = max(floor, index)
            self.groups.popleft()
            released.append(Resolved(group.tokens, results, are_commands=False))
        return released, floor

    def _ask_again(self, group: QueryGroup) -> None:
        group.answer = None
        group.consistency = ConsistencyLevel.LINEARIZABLE
        self.to_send.append(group)

    def refused(self, request: int, reason: Reason, detail: str, now: float) -> QueriesRefused | None:
        """A server does not answer; None when it will be asked again."""
        group = self._asked.pop(request, None)
        if group is None:
            return None
        if reason is Reason.TOO_LARGE and len(group.tokens) > 1:
            self._split(group)
            return None
        if reason in (Reason.MALFORMED, Reason.TOO_LARGE):
            self.groups.remove(group)
            return QueriesRefused(group.tokens, reason, detail)
        if reason is Reason.OVERLOADED:
            self._later.append(group)
            self.retry_at = min(self.retry_at, now + self._backoff.next_delay())
        elif reason is Reason.STALE:
            self._ask_again(group)
        else:
            self.to_send.append(group)
        return None

    def _split(self, group: QueryGroup) -> None:
        """Ask again in two halves: the answers are too large together."""
        self.result_bytes = max(self.result_bytes, RESULT_BYTES_GUESS)
        half = len(group.tokens) // 2
        self._count_max = max(1, min(self._count_max, half))
        rest = self._cut(group, half)
        group.blob, rest.blob = join_operations(group.operations), join_operations(rest.operations)
        self.to_send += [group, rest]

    def send_again(self) -> None:
        """Everything unanswered is to be sent again: it may be lost."""
        self._asked.clear()
        self.to_send = [group for group in self.groups if group.answer is None]
        self._later = []
        self.retry_at = inf

    def forget_sequences(self) -> None:
        """The session ended: its commands are no longer something to wait for."""
        for group in self.groups:
            group.sequence = 0
            if group.answer is not None:
                index, _, results = group.answer
                group.answer = (index, 0, results)  # its events will not come any more
        self.send_again()

    def renumbered(self, first: float, shift: int) -> None:
        """Add `shift` to the numbers of the commands from `first` on, and repeat the queries that follow them."""
        for group in self.groups:
            if group.sequence >= first:
                group.sequence += shift
                group.answer = None
        self.send_again()

    def withdrawn(self, sequences: list[int]) -> None:
        """These commands, in order, were called but will never be sent: later ones take their numbers.

        Servers that wait for one of them, which was sent and taken back, are asked again.
        """
        for group in self.groups:
            fewer = bisect_right(sequences, group.sequence)
            group.sequence -= fewer
            if fewer and self._asked.get(group.request) is group:
                del self._asked[group.request]
                self.to_send.append(group)

    def waiting(self) -> Iterator[list[Token]]:
        """The tokens of everything not released, in the order of calls."""
        return (group.tokens for group in self.groups)

    def operations(self) -> Iterator[bytes]:
        """Everything not released, in the order of calls."""
        return (operation for group in self.groups for operation in group.operations)

    def drop(self, is_done: Callable[[Token], bool]) -> None:
        """Forget groups whose queries are all done, so that later ones need not wait for their answers."""
        gone = [group for group in self.groups if all(map(is_done, group.tokens))]
        for group in gone:
            self.groups.remove(group)
            if group is self._growing:
                self._growing = None
            self._asked.pop(group.request, None)
            for waiting in (self.to_send, self._later):
                if group in waiting:
                    waiting.remove(group)

    def take_all(self) -> list[Token]:
        """Forget every query; returns their tokens."""
        tokens = [token for group in self.groups for token in group.tokens]
        self.groups.clear()
        self._growing = None
        self.send_again()
        return tokens


# -- loans -------------------------------------------------------------------------------------------------------------

_BATCH, _RESULTS, _QUERY, _ANSWER = map(int, (Tag.BATCH, Tag.RESULTS, Tag.QUERY, Tag.ANSWER))  # looked up once


class LentSession(Struct):
    """The numbers of a session with which a thread makes one call after the other, as long as each is simply answered.

    Attributes:
        sequence: of the last command and the last query that were.
        request: of the last command and the last query that were.
        event_index: of the last event delivered.
    """

    id: int
    sequence: int
    request: int
    floor: int
    event_index: int

    def frame(self, operation: bytes, consistency: int | None) -> bytes:
        """The frame that the session would send for this command, or for a query with its `consistency`."""
        if consistency is None:
            header = HEADER_BATCH.pack(_BATCH, self.id, self.sequence + 1, self.sequence, 1)
        else:
            header = HEADER_QUERY.pack(_QUERY, self.request + 1, self.id, self.sequence, self.floor, consistency, 1)
        return header + join_array([operation])

    def results(self, frame: bytes, consistency: int | None) -> list[Any] | None:
        """The result of that call, in a list, if the session would show it as soon as this frame has come.

        Otherwise None, and nothing is changed: the frame is for the session.
        """
        try:
            if consistency is None:
                tag, session, first, count, index, event_index = HEADER_RESULTS.unpack_from(frame)
                is_its = (tag, session, first, count) == (_RESULTS, self.id, self.sequence + 1, 1)
                start = HEADER_RESULTS.size
            else:
                tag, request, index, event_index = HEADER_ANSWER.unpack_from(frame)
                is_its = tag == _ANSWER and request == self.request + 1 and index >= self.floor
                start = HEADER_ANSWER.size
            if not is_its or event_index > self.event_index or len(results := decode_results(frame[start:])) != 1:
                return None
        except (StructError, ProtocolError):
            return None
        if index > self.floor:
            self.floor = index
        if consistency is None:
            self.sequence += 1
        else:
            self.request += 1
        return results

    def before(self, sequence: int, request: int) -> "LentSession":
        """The same, before a call that is to count as unanswered."""
        return LentSession(self.id, sequence, request, self.floor, self.event_index)
