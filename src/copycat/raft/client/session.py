"""A client's session, without any I/O: what to send, and what became of it.

Commands get consecutive sequence numbers when they are put into a batch. The session keeps the batch, byte for byte,
until it is answered, and sends it again whenever it may have been lost. The servers execute each sequence number once,
so sending too often is harmless, and only sending too little does damage. Hence one rule for all trouble: at every
notice of a leader, everything unanswered is sent again, oldest first, after a keep-alive that ties the session to the
connection.

A command that is in no batch yet has no number and was never sent, so it can be withdrawn with certainty. A leader
without space refuses commands until it has some. A refused batch counts as unsent again once no copy of it can take
effect: at once if it was sent only once, and otherwise when no-ops have been executed under its sequence numbers.

A session that may have expired is `suspect`: commands are held back until a keep-alive confirms it. If it has ended,
those that were called since the suspicion began move to the next session. They were never sent, so that is safe.

Drive the session with `command` and `query`, `receive` for each frame, and `suspend` when the connection is lost. After
any of these, send what `take_frames` returns, and call it again at `due`. Times are seconds on any clock that never
goes back.

Source: protocol §3.7, §5, §5.6.
"""

from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain
from math import inf
from os import urandom
from random import Random

from copycat.errors import Outcome, ProtocolError
from copycat.raft.client.in_flight import (
    BATCH_COUNT_FIRST,
    BATCH_COUNT_MAX,
    ENTRY_BYTES_MAX,
    RESULT_BYTES_SMALL,
    Batch,
    CommandsRefused,
    Delivered,
    EventInbox,
    KeptAlive,
    LentSession,
    Queries,
    RegistrationRefused,
    Resolved,
    SessionBegun,
    SessionOver,
    SessionReport,
    Token,
    count_that_fits,
    next_count_max,
)
from copycat.raft.client.keep_alive import LOST_SHARE as LOST_SHARE
from copycat.raft.client.keep_alive import KeepAlive
from copycat.raft.protocol.entries import CLIENT_LEVEL, SESSION_WINDOW, End
from copycat.raft.protocol.levels import NEWEST
from copycat.raft.protocol.operations import RESULT_TOO_LARGE, RESULTS_TOO_LARGE, OperationFailure
from copycat.raft.protocol.wire import (
    HEADER_BATCH,
    HEADER_ENDED,
    HEADER_EVENTS,
    HEADER_KEEP_ALIVE,
    HEADER_KEPT,
    HEADER_QUERY_REFUSED,
    HEADER_REGISTER,
    HEADER_REGISTER_REFUSED,
    HEADER_REGISTERED,
    HEADER_REJECTED,
    HEADER_RESULTS,
    HEADER_UNREGISTER,
    KEPT_ALIVE,
    KEPT_SESSION,
    NO_RESOURCE,
    LeaderNotice,
    Reason,
    Tag,
    decode_notice,
    decode_results,
    join_array,
    unpack,
)
from copycat.util.waiting import Backoff

NONCE_BYTES = 16
IN_FLIGHT_BYTES_MAX = 16 << 20
"""A server takes no more frames at once than fit its buffers: beyond this, batches wait for earlier answers."""

STAMP_SECONDS = 2e-6  # the stamp of a keep-alive is rounded down by less than this
PATIENT_SECONDS = 1.0  # sessions with a shorter timeout cannot wait

UNKNOWN_SESSION = "the servers do not know it: it expired while they did not hear this client, or is another user's"

RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.01, 0.5  # a busy server catches up within a few fsyncs

_BATCH = int(Tag.BATCH)  # looked up once, for every batch


class ClientSession:
    """One client's session, and the next one after it is lost.

    Args:
        timeout_ms: what to ask the servers for.
        random: for jitter.
        nonces: gives so many bytes that no other client has; servers take two with one nonce for one client, so it is
            not drawn from `random`, which may be seeded alike.
        bytes_max: the most a batch holds.
        name: what to call the sessions, for people.
    """

    __slots__ = (
        "_backoff", "_bytes_max", "_count_max", "_floor", "_in_flight", "_in_flight_bytes", "_is_awaited", "_movable",
        "_moves_commands", "_name", "_new_nonce", "_nonce", "_operations", "_outbox", "_registering_at", "_resend_from",
        "_retry_at", "_secret", "_skipped", "_suspected_at", "_timeout_ms", "_tokens", "ack", "before_commands",
        "events", "gives_way", "id", "is_bound", "is_leaving", "is_lent", "is_ready", "is_suspect", "keep_alive",
        "last_sent", "notice", "obstacle", "queries",
    )  # fmt: skip

    def __init__(
        self,
        *,
        timeout_ms: int,
        random: Random,
        nonces: Callable[[int], bytes] = urandom,
        bytes_max: int = ENTRY_BYTES_MAX,
        name: str = "",
    ) -> None:
        self.id = 0  # 0 while there is no session
        self._floor = 0  # the highest index of a result or an answer that was shown, also by earlier sessions
        self.ack = 0  # results of all sequences up to here have been received
        self.last_sent = 0
        self.notice = LeaderNotice(0, "", {})
        self.is_ready = False  # this connection's server knows a leader
        self.is_bound = False  # and has confirmed the session
        self.is_leaving = False  # nothing unsent leaves any more
        self.is_lent = False  # nothing may be called or sent before `take_back`
        self.is_suspect = False  # no command is sent until a keep-alive confirms the session
        self.before_commands: Callable[[], object] = int  # may call `suspect`; once for those that leave together
        self._suspected_at = inf
        self._moves_commands = False
        self._movable = 0  # so many of the unsent commands, at their end, move to the next session
        self.obstacle = ""  # why a leader refused commands, until one is executed
        self.gives_way: Callable[[Token], bool] = lambda _: False  # whether a command stops waiting for disk space
        self.queries = Queries(Backoff(RETRY_SECONDS_MIN, RETRY_SECONDS_MAX, random=random), bytes_max)
        self.keep_alive = KeepAlive(timeout_ms / 1000)
        self.events = EventInbox()
        self._is_awaited = False  # the newest keep-alive, by a server with more events to send
        self._new_nonce = nonces
        self._nonce = nonces(NONCE_BYTES)
        self._registering_at = inf  # when it was sent first
        self._secret = b""
        self._timeout_ms = timeout_ms
        self._name = name.encode()
        self._bytes_max = bytes_max
        self._in_flight: deque[Batch] = deque()
        self._in_flight_bytes = 0
        self._skipped: list[Batch] = []  # replaced by no-ops; they wait for the outcome of those in flight
        self._count_max = BATCH_COUNT_FIRST
        self._operations: list[bytes] = []  # called and not sent, with their tokens
        self._tokens: list[Token] = []
        self._outbox: list[bytes] = []
        self._resend_from = 0  # the sequence a server last wanted, until it is answered
        self._retry_at = inf
        self._backoff = Backoff(RETRY_SECONDS_MIN, RETRY_SECONDS_MAX, random=random)

    @property
    def floor(self) -> int:
        """The highest index that was shown to this client, by a result, an answer or an event."""
        return max(self._floor, self.events.shown)

    # -- what is called ------------------------------------------------------------------------------------------------

    def command(self, operation: bytes, token: Token) -> None:
        """A command was called; `token` comes back with its result."""
        if not (self._operations and self.is_ready) or self.obstacle:
            self.before_commands()
        self._operations.append(operation)
        self._tokens.append(token)
        if self._moves_commands:
            self._movable += 1

    def query(self, operation: bytes, token: Token, consistency: int) -> None:
        """A query was called; `token` comes back with its result."""
        self.queries.add(operation, token, consistency, self.last_sent + len(self._tokens))

    def suspect(self, now: float, *, moves_commands: bool) -> None:
        """Hold back commands until a keep-alive, which is sent now, confirms the session.

        With `moves_commands`, those that are called from now on move to the next session if this one ends.
        """
        self.is_suspect = True
        self._suspected_at = now
        self._moves_commands = moves_commands
        if self.is_ready:
            self._outbox.append(self._keep_alive(now))

    def _end_suspicion(self) -> None:
        self.is_suspect = False
        self._moves_commands = False
        self._movable = 0

    def leave(self) -> None:
        """End the session in order, after everything sent so far. Nothing unsent leaves any more."""
        self.is_leaving = True
        if self.is_ready and self.id:
            self._outbox.append(self.farewell())

    # -- what to send --------------------------------------------------------------------------------------------------

    def take_frames(self, now: float) -> list[bytes]:
        """The frames to send now, in order, on the connection last heard from."""
        if not self.is_ready:
            return []
        if now >= self._retry_at or (self.obstacle and self._is_giving_way):
            self._retry(now)
        frames, self._outbox = self._outbox, []
        if not self.id:
            self._registering_at = min(self._registering_at, now)
            return frames
        keep_alive = self.keep_alive
        if now >= keep_alive.due or keep_alive.events_since != inf:
            frames += self.take_keep_alive(now)
        if now >= self.events.ask_at:
            frames.append(self.events.ask(self.id, now))
        if self._operations and self._retry_at == inf and not (self.is_leaving or self.is_suspect):
            frames += self.take_commands(now)
        if self.queries.to_send or now >= self.queries.retry_at:
            frames += self.queries.take_frames(self.id, self.last_sent, self.floor, now)
        return frames

    @property
    def _is_giving_way(self) -> bool:
        """Whether the next command would stop waiting if it were refused now. Later calls need not wait for a retry."""
        return bool(self._tokens) and not self._in_flight and self.gives_way(self._tokens[0])

    def take_keep_alive(self, now: float) -> list[bytes]:
        """A keep-alive if it is time for one: it leaves also when there is no room for anything else.

        A session that is refused commands registers again with it. If it began before the cluster was upgraded, it
        learns at once from then on which commands find no room, and does not wait for them with all others.
        """
        is_asked_for = self.is_ready and self.events.are_many and not self.keep_alive.is_waiting
        if not is_asked_for and now < self.keep_alive_due:
            return []
        return [self._keep_alive(now), self._register()] if self.obstacle else [self._keep_alive(now)]

    @property
    def due(self) -> float:
        """The time at which `take_frames` will have something to send even if nothing happens; infinity for never."""
        if not self.is_ready:
            return inf
        if not self.id:
            return min(self._retry_at, self.queries.retry_at)
        return min(self._retry_at, self.queries.retry_at, self.keep_alive.due, self.events.ask_at)

    @property
    def keep_alive_due(self) -> float:
        """The time at which `take_keep_alive` will have one; infinity for never."""
        return self.keep_alive.due if self.is_ready and self.id else inf

    @property
    def has_calls(self) -> bool:
        """Whether anything was called that has not been sent."""
        return bool(self._operations or self.queries.to_send or self._outbox)

    @property
    def is_patient(self) -> bool:
        """Whether a keep-alive may wait for a moment."""
        is_urgent = self._is_awaited or self.is_suspect
        return self.is_bound and not is_urgent and self.keep_alive.timeout >= PATIENT_SECONDS

    @property
    def is_waiting(self) -> bool:
        """Whether a server owes an answer, be it who leads."""
        return (
            bool(self._in_flight)
            or not self.is_ready
            or not self.id
            or self.keep_alive.is_waiting
            or self.is_leaving
            or self.queries.are_waiting
        )

    @property
    def is_owed_results(self) -> bool:
        """Whether a server owes the results of commands, and did not ask for patience."""
        return bool(self._in_flight) and self._retry_at == inf

    def take_commands(self, now: float) -> list[bytes]:
        """The batches to send now, in order, as long as no server has asked for patience."""
        frames: list[bytes] = []
        while self._operations and self._in_flight_bytes < IN_FLIGHT_BYTES_MAX:
            operations = self._operations
            tokens = self._tokens
            first = self.last_sent + 1
            room = min(self.ack + SESSION_WINDOW - self.last_sent, self._count_max)
            if self.obstacle:  # one command tries whether the leader still refuses
                room = min(room, 0 if self._in_flight else 1)
            if room <= 0:
                break
            count = 1 if len(operations) == 1 else count_that_fits(operations, room, self._bytes_max)
            self._operations = operations[count:]
            self._tokens = tokens[count:]
            if self._tokens:
                operations = operations[:count]
                tokens = tokens[:count]
            frame = HEADER_BATCH.pack(_BATCH, self.id, first, self.ack, count) + join_array(operations)
            self.last_sent += count
            self._in_flight.append(Batch(first, self.last_sent, frame, tokens, now))
            self._in_flight_bytes += len(frame)
            frames.append(frame)
        return frames

    def _keep_alive(self, now: float) -> bytes:
        self._is_awaited = self.events.are_many
        stamp = self.keep_alive.sent(now)
        kept = KEPT_ALIVE.pack(self.id, self._secret, self.ack, self.events.acknowledge(), stamp)
        return HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, 1) + kept

    def _register(self) -> bytes:
        return (
            HEADER_REGISTER.pack(Tag.REGISTER, self._nonce, self._timeout_ms) + CLIENT_LEVEL.pack(NEWEST) + self._name
        )

    def farewell(self) -> bytes:
        """Encode the frame that ends the session."""
        return HEADER_UNREGISTER.pack(Tag.UNREGISTER, self.id, self._secret)

    def _retry(self, now: float) -> None:
        """The pause a server asked for is over."""
        self._retry_at = inf
        if not self.id:
            self._outbox.append(self._register())
        elif (batch := self._batch_at(self._resend_from)) is not None:
            if batch.parts:  # the server is to send the others, and learns from this which have come
                self._outbox.append(self._keep_alive(now))
            self._send_batches_again()

    def _send_batches_again(self) -> None:
        """Send each batch again once, also if some wait to leave already. They come after the keep-alive that ties the
        session to its connection, without which a leader accepts none, and before the frame that ends the session."""
        last = [frame for frame in self._outbox if frame[0] == Tag.UNREGISTER]
        first = [frame for frame in self._outbox if frame[0] not in (Tag.BATCH, Tag.UNREGISTER)]
        self._outbox = [*first, *(batch.send_again() for batch in self._in_flight if batch.results is None), *last]

    def _send_all_again(self, now: float) -> None:
        self._retry_at = inf
        self._resend_from = 0
        if not self.id:
            self._outbox = [] if self.is_leaving else [self._register()]
            return
        self._outbox = [self._keep_alive(now)]
        self._send_batches_again()
        if self.is_leaving:
            self._outbox.append(self.farewell())
        self.queries.send_again()

    # -- what comes ----------------------------------------------------------------------------------------------------

    def suspend(self) -> None:
        """The connection is lost, or its server knows no leader: nothing can be sent until one is named."""
        self.is_ready = self.is_bound = self.keep_alive.is_waiting = False
        self._outbox = []

    def receive(self, frame: bytes, now: float) -> list[SessionReport]:
        """A server's frame. Raises ProtocolError for one that no server sends to a client."""
        handler = HANDLERS.get(frame[0] if frame else 0)
        if handler is None:
            raise ProtocolError(f"a server sent a frame with tag {frame[:1].hex() or 'none'}, unknown to clients")
        return handler(self, frame, now)

    def _on_leader(self, frame: bytes, now: float) -> list[SessionReport]:
        notice = decode_notice(frame)
        is_news = (notice.term, notice.leader) != (self.notice.term, self.notice.leader)
        self.notice = notice
        if not notice.leader:
            self.suspend()
            return []
        self.is_bound = self.is_bound and not is_news
        self.is_ready = True
        self._send_all_again(now)
        return []

    def _on_registered(self, frame: bytes, now: float) -> list[SessionReport]:
        _, nonce, session, secret, timeout_ms = unpack(HEADER_REGISTERED, frame)
        if self.id or nonce != self._nonce:
            return []
        self.id = session
        self._secret = secret
        self.keep_alive.granted(timeout_ms / 1000)
        self.keep_alive.confirm(self._registering_at)
        self.is_bound = True
        self._backoff.reset()
        return [SessionBegun()]

    def _on_register_refused(self, frame: bytes, now: float) -> list[SessionReport]:
        _, nonce, number = unpack(HEADER_REGISTER_REFUSED, frame)
        if self.id or nonce != self._nonce:
            return []
        reason = _reason(number)
        if reason is Reason.NO_LEADER:
            self.suspend()
            return []
        if reason in (Reason.OVERLOADED, Reason.QUOTA):
            self._retry_at = now + self._backoff.next_delay()
        if reason is Reason.OVERLOADED:
            return []
        return [RegistrationRefused(_detail(frame, HEADER_REGISTER_REFUSED.size), is_full=reason is Reason.QUOTA)]

    def _on_results(self, frame: bytes, now: float) -> list[SessionReport]:
        _, session, first, count, index, event_index = unpack(HEADER_RESULTS, frame)
        in_flight = self._in_flight
        batch = in_flight[0] if in_flight else None
        if batch is None or batch.first != first or session != self.id:
            batch = self._batch_at(first) if session == self.id else None
        if batch is None:
            return []  # an answer repeated because its batch was sent again
        results = decode_results(frame[HEADER_RESULTS.size :])
        if first != batch.first or not count == len(results) == len(batch.tokens):
            self._add_part(batch, first, count, results)
            index = max(index, batch.index)
            event_index = max(event_index, batch.event_index)
            results = batch.whole()
        batch.index = index
        batch.event_index = event_index
        if not results:
            return []
        batch.results = results
        if batch.given_up and not all(map(_has_not_happened, results)):
            batch.given_up = ""  # an earlier copy was let in, by another leader
        if self._count_max < BATCH_COUNT_MAX or len(frame) > count * RESULT_BYTES_SMALL:
            self._count_max = next_count_max(self._count_max, count, len(frame))
        if results[-1].__class__ is OperationFailure and results[-1].kind in (RESULT_TOO_LARGE, RESULTS_TOO_LARGE):
            self._count_max = max(1, min(self._count_max, count // 2))  # fewer may fit
        self.is_bound = True
        return self._release(now)

    def _add_part(self, batch: Batch, first: int, count: int, part: list[object]) -> None:
        """Some results of a batch have come, and servers need not keep them. Raises ProtocolError."""
        if not (0 < count == len(part) and first + count - 1 <= batch.last):
            raise ProtocolError(
                f"{len(batch.tokens)} commands were answered with {len(part)} results from {first - batch.first + 1} on"
            )
        self.is_bound = True
        batch.parts[first] = part
        if batch is self._in_flight[0]:
            self.ack = max(self.ack, batch.received)

    def _batch_at(self, sequence: int) -> Batch | None:
        return next((batch for batch in self._in_flight if batch.first <= sequence <= batch.last), None)

    def _release(self, now: float) -> list[SessionReport]:
        """Results are shown in order, even when an answer was lost on the way and a later one was not.

        Each waits for the events that came before it (protocol §6).
        """
        released: list[SessionReport] = []
        in_flight = self._in_flight
        events = self.events
        obstacle = self.obstacle
        while in_flight and (results := (batch := in_flight[0]).results) is not None:
            if batch.event_index > events.index and events.wait_for(batch.event_index, now):
                break
            in_flight.popleft()
            self._in_flight_bytes -= len(batch.frame)
            self.ack = batch.last
            if batch.index > self._floor:
                self._floor = batch.index
            self.keep_alive.confirm(batch.sent_at)
            if batch.given_up:
                if batch.is_final and not self._skipped:
                    released.append(_given_up(batch))
                else:
                    self._skipped.append(batch)
                continue
            if self._skipped:  # they cannot be executed in the order of calls any more
                released += map(_given_up, self._skipped)
                self._skipped = []
            if not (obstacle and in_flight and in_flight[-1].given_up):  # else new commands would overtake it
                self.obstacle = ""
            released.append(Resolved(batch.tokens, results, True, batch.index))
        if released:
            self._backoff.reset()
        if obstacle:
            self._requeue_skipped()
            released += self._release_queries(now)
        return released

    def _requeue_skipped(self) -> None:
        """Count skipped commands as unsent, once it is certain that no later command was executed."""
        if self._skipped and not self._in_flight:
            skipped, self._skipped = self._skipped, []
            self.queries.renumbered(skipped[0].first, self.last_sent + 1 - skipped[0].first)
            for batch in reversed(skipped):
                self._requeue(batch)
            self._retry_at = inf

    def _requeue(self, batch: Batch) -> None:
        self._operations = batch.operations() + self._operations
        self._tokens = batch.tokens + self._tokens

    def _on_rejected(self, frame: bytes, now: float) -> list[SessionReport]:
        _, session, sequence, number = unpack(HEADER_REJECTED, frame)
        if session != self.id or sequence <= self.ack:
            return []
        reason = _reason(number)
        detail = _detail(frame, HEADER_REJECTED.size)
        if reason is Reason.NO_LEADER:
            self.suspend()
        elif reason is Reason.UNKNOWN_SESSION:
            return self.end(detail or UNKNOWN_SESSION)
        elif reason in (Reason.TOO_LARGE, Reason.MALFORMED) and not self._is_given_up(sequence):
            return self.end(detail, refused_from=sequence, reason=reason)
        elif reason in (Reason.NO_SPACE, Reason.NO_MEMORY):
            return self._on_no_room(sequence, detail, now, may_wait=reason is Reason.NO_SPACE)
        elif reason is Reason.GAP and self._resend_from != sequence:
            self._resend_from = sequence
            self._send_batches_again()
        elif self._retry_at == inf:
            # Every batch after a rejected one is rejected, too: only the first answer may cause a sending at once.
            self._resend_from = sequence
            self._retry_at = now + self._backoff.next_delay()
        return []

    def _put_back(self, first: int, why: str, now: float, *, may_wait: bool) -> None:
        """This batch was refused. If that was its only copy, it is as if it had never left; likewise those after it,
        when each has been refused, because the numbers of commands have no gap.

        Otherwise another copy may still be executed. No-ops, which a leader accepts, are then sent under the numbers of
        all batches in flight. Whichever is executed first counts.
        """
        self.obstacle = why
        refused = self._batch_at(first)
        if refused is not None and refused.copies == 1:
            refused.is_refused = True
        else:
            self._resend_from = first
            unanswered = [batch for batch in self._in_flight if batch.results is None]
            if unanswered and unanswered[0] is refused:  # later ones are refused for its sake, whatever they hold
                self._in_flight_bytes -= sum(batch.give_up(why) for batch in unanswered)
                # Another attempt could be sent twice again, without end, if each refusal takes long.
                unanswered[0].is_final = not may_wait and len(unanswered[0].tokens) == 1
        while self._in_flight and self._in_flight[-1].is_refused:
            batch = self._in_flight.pop()
            self._in_flight_bytes -= len(batch.frame)
            self.last_sent = batch.first - 1
            self._requeue(batch)
        self._requeue_skipped()
        if self._retry_at == inf:
            self._retry_at = now + self._backoff.next_delay()

    def _is_given_up(self, first: int) -> bool:
        """Whether a batch was, so that what becomes of its earlier copies is of no importance."""
        batch = self._batch_at(first)
        return batch is not None and bool(batch.given_up)

    def _on_no_room(self, first: int, why: str, now: float, *, may_wait: bool) -> list[SessionReport]:
        """Handle a batch that found no room. Unless its first command waits for disk space, a later one may free some:
        so a command that was alone fails, and several are sent one by one, without a pause."""
        was_alone = len(self._in_flight) == 1 and self.last_sent == first and not self._skipped
        self._put_back(first, why, now, may_wait=may_wait)
        if self._in_flight or (may_wait and not self._is_giving_way):
            return []
        self._retry_at = inf
        if not was_alone:
            return []
        operation = self._operations.pop(0)
        self.queries.withdrawn([first])
        return [CommandsRefused([self._tokens.pop(0)], why, [operation] if may_wait else [])]

    def _on_kept(self, frame: bytes, now: float) -> list[SessionReport]:
        _, count = unpack(HEADER_KEPT, frame)
        if len(frame) != HEADER_KEPT.size + count * KEPT_SESSION.size:
            raise ProtocolError(f"a list of {count} kept sessions does not fit {len(frame)} bytes")
        stamp = dict(KEPT_SESSION.iter_unpack(frame[HEADER_KEPT.size :])).get(self.id)
        if stamp is None:
            return []
        self.keep_alive.kept(stamp)
        if self.is_suspect and self.keep_alive.confirmed_at + STAMP_SECONDS >= self._suspected_at:
            self._end_suspicion()
        self.is_bound = True
        return [KeptAlive()]

    def _on_events(self, frame: bytes, now: float) -> list[SessionReport]:
        _, session, _ = unpack(HEADER_EVENTS, frame)
        batches = self.events.receive(frame) if self.id and session == self.id else []
        if not batches:
            return []
        self.keep_alive.events_wait(now)
        return [Delivered(batches), *self._release(now), *self._release_queries(now)]

    def _on_ended(self, frame: bytes, now: float) -> list[SessionReport]:
        _, session, number = unpack(HEADER_ENDED, frame)
        if not self.id or session != self.id:
            return []
        try:
            why = End(number).name.lower()
        except ValueError:
            raise ProtocolError(f"a session ended for reason {number}, which is unknown") from None
        told = frame[HEADER_ENDED.size :].decode("utf-8", "replace")  # by servers from 0.9 on, where they know
        return self.end(told or (UNKNOWN_SESSION if number == End.UNKNOWN else why))

    def _on_answer(self, frame: bytes, now: float) -> list[SessionReport]:
        self.queries.answered(frame)
        return [*self._release_queries(now)]

    def _release_queries(self, now: float) -> list[Resolved]:
        held_from = self._first_given_up() if self.obstacle else inf
        released, self._floor = self.queries.release(self._floor, self.events, now, held_from)
        return released

    def _first_given_up(self) -> float:
        """Return the first sequence number that a no-op may take, or has taken; infinity for none."""
        return next((batch.first for batch in chain(self._skipped, self._in_flight) if batch.given_up), inf)

    def _on_query_refused(self, frame: bytes, now: float) -> list[SessionReport]:
        _, request, number = unpack(HEADER_QUERY_REFUSED, frame)
        reason = _reason(number)
        detail = _detail(frame, HEADER_QUERY_REFUSED.size)
        if not self.queries.has_asked(request):
            return []
        if reason is Reason.UNKNOWN_SESSION:
            return self.end(detail)
        if reason is Reason.NO_LEADER:
            self.suspend()
        refused = self.queries.refused(request, reason, detail, now)
        if refused is None:
            return []
        return [refused, *self._release_queries(now)]  # those after it may have been answered before

    # -- the end, and what is given up ---------------------------------------------------------------------------------

    def end(self, why: str, *, refused_from: int = 0, reason: Reason | None = None) -> list[SessionReport]:
        """Give the session up. Commands are reported as `SessionOver` says; queries wait for the next session.

        Args:
            reason: for which a server refused the batch that begins with `refused_from`.
        """
        ended = SessionOver(why=why, sent=[], unsent=[], refused=[], reason=reason)
        outcomes: list[SessionReport] = []
        self.queries.renumbered(self._first_given_up(), 0)  # no later answer might come to release those held back
        for batch in chain(self._skipped, self._in_flight):
            if batch.results is not None:
                self._floor = max(self._floor, batch.index)
                resolved = Resolved(batch.tokens, batch.results, True, batch.index)
                outcomes.append(_given_up(batch) if batch.given_up else resolved)
            elif reason is None or batch.first < refused_from:
                ended.sent += batch.tokens
            elif batch.first == refused_from:
                ended.refused += batch.tokens
            else:
                ended.unsent += batch.tokens
        failed = len(self._tokens) - (0 if self.is_leaving else self._movable)
        ended.unsent += self._tokens[:failed]
        outcomes.append(ended)
        operations = self._operations[failed:]
        tokens = self._tokens[failed:]
        # A query must still see the moved commands that were called before it.
        sequences = [max(0, group.sequence - self.last_sent - failed) for group in self.queries.groups]
        self._start_anew()
        self._operations = operations
        self._tokens = tokens
        for group, sequence in zip(self.queries.groups, sequences, strict=True):
            group.sequence = sequence
        return outcomes

    def _start_anew(self) -> None:
        self.id = self.ack = self.last_sent = self._resend_from = 0
        self.is_bound = False
        self.obstacle = ""
        self._secret, self._nonce = b"", self._new_nonce(NONCE_BYTES)
        self._floor = self.floor
        self.keep_alive, self.events = KeepAlive(self._timeout_ms / 1000), EventInbox()
        self._registering_at = inf
        self._retry_at = inf
        self._in_flight.clear()
        self._skipped = []
        self._in_flight_bytes = 0
        self._end_suspicion()
        self.queries.forget_sequences()
        self._outbox = [self._register()] if self.is_ready and not self.is_leaving else []

    # -- what waits, for deadlines -------------------------------------------------------------------------------------

    def sent(self) -> Iterator[list[Token]]:
        """The tokens of each batch in flight. A token may be exchanged in its place for another."""
        return (batch.tokens for batch in chain(self._skipped, self._in_flight))

    @property
    def unsent(self) -> list[Token]:
        """The tokens of the commands that never left, in the order of calls."""
        return self._tokens

    def waiting(self) -> Iterator[bytes]:
        """The operations that never left, and those of all queries."""
        return chain(self._operations, self.queries.operations())

    def withdraw(self, is_withdrawn: Callable[[Token], bool]) -> None:
        """Take back unsent commands: they will not be sent."""
        kept = [not is_withdrawn(token) for token in self._tokens]
        self._movable = sum(kept[len(kept) - self._movable :])
        first = self.last_sent + 1
        if self.obstacle and kept and not kept[0] and not self._in_flight:
            self._retry_at = inf  # the pause was for the refused command, and the next one may be a removal
        self.queries.withdrawn([first + at for at, is_kept in enumerate(kept) if not is_kept])
        self._operations = [each for each, is_kept in zip(self._operations, kept, strict=True) if is_kept]
        self._tokens = [each for each, is_kept in zip(self._tokens, kept, strict=True) if is_kept]

    def drop_queries(self, is_done: Callable[[Token], bool], now: float) -> list[Resolved]:
        """Forget queries that are done; returns those after them that were answered already."""
        self.queries.drop(is_done)
        return self._release_queries(now)

    # -- lending -------------------------------------------------------------------------------------------------------

    @property
    def has_commands(self) -> bool:
        """Whether a command has no result yet."""
        return bool(self._in_flight or self._operations)

    @property
    def is_busy(self) -> bool:
        """Whether a call has no result yet."""
        return bool(self._in_flight or self._operations or self.queries.groups)

    def lend(self) -> LentSession | None:
        """Let a thread make calls until `take_back`; None unless the session stands, with nothing under way."""
        if self.is_waiting or self.is_busy or self._outbox or self.obstacle or self.is_suspect or not self.is_bound:
            return None
        self.is_lent = True
        return LentSession(self.id, self.last_sent, self.queries.last_request, self.floor, self.events.index)

    def take_back(self, lent: LentSession) -> None:
        """Continue after the calls that were answered meanwhile."""
        self.is_lent = False
        self.ack = self.last_sent = lent.sequence
        self.queries.last_request = lent.request
        self._floor = max(self._floor, lent.floor)

    def count_as_sent(self, sent_at: float) -> None:
        """The only call since `take_back` has left before, no earlier than `sent_at`, in the same frame."""
        self.take_commands(sent_at)
        self._movable = 0
        self.queries.take_frames(self.id, self.last_sent, self.floor, sent_at)


def _given_up(batch: Batch) -> CommandsRefused:
    return CommandsRefused(batch.tokens, batch.given_up, batch.forgone)


def _has_not_happened(result: object) -> bool:
    if not isinstance(result, OperationFailure):
        return False
    # At level 1 a failure has no outcome, and only its message identifies a no-op.
    return result.outcome is Outcome.NOT_APPLIED or f"no resource {NO_RESOURCE}" in result.message


def _reason(number: int) -> Reason:
    try:
        return Reason(number)
    except ValueError:
        raise ProtocolError(f"a server refused for reason {number}, which is unknown") from None


def _detail(frame: bytes, start: int) -> str:
    return frame[start:].decode(errors="replace")


HANDLERS: dict[int, Callable[[ClientSession, bytes, float], list[SessionReport]]] = {
    Tag.LEADER: ClientSession._on_leader,
    Tag.REGISTERED: ClientSession._on_registered,
    Tag.REGISTER_REFUSED: ClientSession._on_register_refused,
    Tag.RESULTS: ClientSession._on_results,
    Tag.REJECTED: ClientSession._on_rejected,
    Tag.KEPT: ClientSession._on_kept,
    Tag.ENDED: ClientSession._on_ended,
    Tag.ANSWER: ClientSession._on_answer,
    Tag.QUERY_REFUSED: ClientSession._on_query_refused,
    Tag.EVENTS: ClientSession._on_events,
    Tag.EVENTS_PART: ClientSession._on_events,
}
