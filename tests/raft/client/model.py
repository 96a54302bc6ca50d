"""The servers of a cluster as one client sees them: each sequence executed once, in order, and nothing else.

`serve` takes a frame of a connection and returns the answers to it. A command's result is its place in the log; a
query's is how many commands had been executed where it was answered.
"""

from dataclasses import dataclass, field

from copycat.errors import Outcome
from copycat.raft.protocol.entries import SessionEndReason
from copycat.raft.protocol.operations import ConsistencyLevel, OperationFailure
from copycat.raft.protocol.wire import (
    HEADER_BATCH,
    HEADER_KEEP_ALIVE,
    HEADER_QUERY,
    HEADER_REGISTER,
    HEADER_UNREGISTER,
    KEEP_ALIVE_ENTRY,
    Reason,
    Tag,
)
from tests.raft.client.frames import (
    answer,
    ended,
    kept,
    leader,
    query_refused,
    register_refused,
    registered,
    rejected,
    results,
    words,
)

HUGE, ODD = "huge", "odd"  # how words begin that are refused as too large and as malformed
FREES = "remove"  # ... and those that are taken without memory
NOTHING = OperationFailure("UnknownResourceError", "there is no such resource", Outcome.NOT_APPLIED)


@dataclass
class ServedSession:
    id: int
    origin: object
    indices: list[int] = field(default_factory=list)  # of each sequence executed
    batches: dict[int, bytes] = field(default_factory=dict)  # answers, by first sequence
    is_kept: bool = False  # its client has shown that it knows it

    @property
    def sequence(self) -> int:
        return len(self.indices)


class Model:
    """Everything is executed at once. What is set here decides how the next frames are answered."""

    def __init__(self) -> None:
        self.leader = "a"
        self.term = 1
        self.is_overloaded = False
        self.is_full = False
        self.is_short = False  # of memory
        self.registration_refusal = ""
        self.query_refusal: Reason | None = None
        self.lag = 0  # how far a server that answers SERIALIZABLE queries is behind
        self.timeout_ms = 3000
        self.members: dict[str, str] = {}
        self.index = 0
        self.executed: dict[str, int] = {}  # word to index
        self.sessions: dict[int, ServedSession] = {}
        self._by_nonce: dict[bytes, int] = {}

    def notice(self) -> bytes:
        return leader(self.leader, self.term, self.members)

    def end(self, session: int, why: SessionEndReason = SessionEndReason.EXPIRED) -> bytes:
        """End a session; returns what its client is told."""
        self.sessions.pop(session, None)
        self.index += 1
        return ended(why, session)

    def serve(self, frame: bytes, origin: object) -> list[bytes]:
        """The answers to a frame that came over the connection `origin`."""
        match Tag(frame[0]):
            case Tag.REGISTER:
                return self._register(frame, origin)
            case Tag.KEEP_ALIVE:
                said = KEEP_ALIVE_ENTRY.iter_unpack(frame[HEADER_KEEP_ALIVE.size :])
                return [self._keep_alive(session, origin) for session, *_ in said]
            case Tag.UNREGISTER:
                session = HEADER_UNREGISTER.unpack(frame)[1]
                return [self.end(session, SessionEndReason.UNREGISTERED)]
            case Tag.BATCH:
                return self._batch(frame, origin)
            case Tag.QUERY:
                return [self._query(frame)]
        raise AssertionError(f"no client sends {frame!r}")

    def _keep_alive(self, session: int, origin: object) -> bytes:
        if session not in self.sessions:
            return ended(SessionEndReason.UNKNOWN, session)
        self.sessions[session].origin = origin
        self.sessions[session].is_kept = True
        return kept(session)

    def _register(self, frame: bytes, origin: object) -> list[bytes]:
        _, nonce, _ = HEADER_REGISTER.unpack_from(frame)
        if self.is_overloaded:
            return [register_refused(nonce, Reason.OVERLOADED)]
        if self.registration_refusal:
            return [register_refused(nonce, Reason.MALFORMED, self.registration_refusal)]
        self.index += 1
        session = self._by_nonce.get(nonce, 0)
        if session not in self.sessions:
            session = self._by_nonce[nonce] = self.index
            self.sessions[session] = ServedSession(session, origin)
        elif self.sessions[session].is_kept:
            return []  # it registers again to say what it knows
        self.sessions[session].origin = origin
        return [registered(nonce, session, self.timeout_ms)]

    def _batch(self, frame: bytes, origin: object) -> list[bytes]:
        _, session_id, first, *_ = HEADER_BATCH.unpack_from(frame)
        session = self.sessions.get(session_id)
        if session is None:
            return [ended(SessionEndReason.UNKNOWN, session_id)]
        if session.origin != origin:
            return []  # no longer this connection's session
        expected = session.sequence + 1
        said = words(frame[HEADER_BATCH.size :])
        if self.is_full and first >= expected and (first > expected or any(said)):  # no-ops are accepted
            return [rejected(first, Reason.NO_SPACE, "no room", session=session_id)]
        if self.is_short and first >= expected and not (first == expected and all(map(_frees, said))):
            return [rejected(first, Reason.NO_MEMORY, "no memory", session=session_id)]
        if first > expected:
            return [rejected(expected, Reason.GAP, session=session_id)]
        if first < expected:
            return [session.batches[first]]
        refusal = self._refusal(said)
        if refusal is not None:
            return [rejected(first, refusal, session=session_id)]
        values: list[int | OperationFailure] = []
        for word in said:
            assert word not in self.executed, f"{word} is executed twice"
            self.index += 1
            session.indices.append(self.index)
            if word:
                self.executed[word] = self.index
            values.append(self.index if word else NOTHING)
        session.batches[first] = results(first, *values, session=session_id, index=self.index)
        return [session.batches[first]]

    def _refusal(self, said: list[str]) -> Reason | None:
        if self.is_overloaded:
            return Reason.OVERLOADED
        if any(word and word.startswith(HUGE) for word in said):
            return Reason.TOO_LARGE
        return Reason.MALFORMED if any(word and word.startswith(ODD) for word in said) else None

    def _query(self, frame: bytes) -> bytes:
        _, request, session_id, sequence, floor, consistency, count = HEADER_QUERY.unpack_from(frame)
        session = self.sessions.get(session_id)
        if session is None:
            return query_refused(request, Reason.UNKNOWN_SESSION)
        if session.sequence < sequence or self.query_refusal is not None:  # a real server waits for the sequence
            return query_refused(request, self.query_refusal or Reason.OVERLOADED)
        index = self.index
        if consistency == ConsistencyLevel.SERIALIZABLE:
            reached = session.indices[sequence - 1] if sequence else session_id
            index = max(floor, reached, self.index - self.lag)
        executed = sum(each <= index for each in self.executed.values())
        return answer(request, index, *[executed] * count)


def _frees(word: str) -> bool:
    """Whether it is taken without memory: also what does nothing, and says nothing."""
    return not word or word.startswith(FREES)
