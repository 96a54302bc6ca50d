"""Questions to servers that are neither commands nor queries, and the answers.

Clients ask for details of the status, and for acts of administration. Members send each other hashes of their
states, to compare them.

Source: protocol §5.10, §8.10, §10.8.
"""

import enum
from typing import Any

import msgspec

from copycat.errors import ProtocolError
from copycat.io.msgpack import UNREADABLE
from copycat.raft.protocol.rights import Act


class Details(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The details that a client asks for with the status, which then has `details`, a map with the same names.

    They stand behind the request for the status, where earlier releases ignore them.

    Attributes:
        history: how much was written in the last hour -> rows of `raft.server.status.Sample`.
        sessions: to which member each of these is connected, and how long ago it was heard last -> rows of session,
            member, ms. Only the leader knows.
        quotas: how much is used of each -> rows as those of `Quotas.usage`. Likewise.
        queries: operations as in a batch, to be answered by this member alone -> `StaleAnswer`. None: nothing is read;
            of an empty list only how old the state is.
    """

    history: bool = False
    sessions: tuple[int, ...] = ()
    quotas: bool = False
    queries: list[msgspec.Raw] | None = None


class StaleAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The answer of one member to queries, from what it has applied: committed, and perhaps old.

    Attributes:
        index: of the log, up to which the state goes.
        written_ms: when the last of that was written, in ms since 1970; 0 for an empty state.
        age_ms: for so long the state may lack what was committed since; None if it has not been up to date since the
            member started, and is that of its newest snapshot.
        results: as those of a batch; None if they are too large together.
    """

    index: int
    written_ms: int
    age_ms: int | None
    results: bytes | None


_decode_details = msgspec.msgpack.Decoder(Details).decode


def decode_details(data: bytes) -> Details | None:
    """Decode what follows a request for a status; None for nothing. Raises ProtocolError when it cannot be read."""
    try:
        return _decode_details(data) if data else None
    except UNREADABLE as error:
        raise ProtocolError(f"what is asked with a status cannot be read: {error}") from None


DIGEST_BYTES = 16
NOT_HASHED = b""
"""In the place of a digest: this state could not be encoded, so it is not compared."""

Hashes = list[tuple[int, bytes]]
"""Of each section of a state, in the order of the state.

A state is hashed in sections, so that a difference has a name. Each state machine is a section, named by its target.
Sections that belong to no state machine have negative names (`raft.machine.snapshot.Section`)."""

AttributeHash = tuple[int, str, bytes]
"""A section, and one attribute of the state machine that it is, with its digest: so that a difference has a name."""


class Finding(enum.IntEnum):
    """The findings of a leader about the state of a member. Ids are never reused."""

    EQUAL = 1
    DIFFERS = 2  # this member's state is not that of a majority
    NO_MAJORITY = 3  # whatever those say that have not answered


class StateReport(msgspec.Struct, frozen=True, array_like=True):
    """One member's state when everything up to `index` was applied. `format`: what was hashed, and how.

    Attributes:
        attributes: those of state machines whose state is annotated attributes; none from members up to 0.4.
    """

    index: int
    format: int
    hashes: Hashes
    attributes: list[AttributeHash] = []


class StateVerdict(msgspec.Struct, frozen=True, array_like=True):
    """The leader's finding about all members, as one of them gets it.

    Attributes:
        hashes: those of the majority where the receiver's differ; NOT_HASHED for what the majority does not have.
        detail: for people: who the majority is; without one, who has what.
        attributes: by section, the names of those that differ, as far as they are known.
    """

    index: int
    finding: int
    hashes: Hashes
    detail: str
    attributes: dict[int, list[str]] = {}


def attributes_apart(one: StateReport, other: StateReport) -> dict[int, list[str]]:
    """By section, the attributes in which these two differ; none where one of them does not tell."""
    theirs = {(section, name): digest for section, name, digest in other.attributes}
    found: dict[int, list[str]] = {}
    for section, name, digest in one.attributes:
        if theirs.get((section, name), digest) != digest:
            found.setdefault(section, []).append(name)
    return found


_decode_report = msgspec.msgpack.Decoder(StateReport).decode
_decode_verdict = msgspec.msgpack.Decoder(StateVerdict).decode


def decode_report(data: bytes) -> StateReport:
    """Raises ProtocolError."""
    try:
        return _decode_report(data)
    except UNREADABLE as error:
        raise ProtocolError(f"the hashes of a state cannot be read: {error}") from None


def decode_verdict(data: bytes) -> StateVerdict:
    """Raises ProtocolError."""
    try:
        return _decode_verdict(data)
    except UNREADABLE as error:
        raise ProtocolError(f"what was found of a state cannot be read: {error}") from None


class AccessRequest(msgspec.Struct, frozen=True):
    """An act of administration that a client asks for, of users and permissions, and what it is about."""

    act: Act
    arguments: list[str | int] = []


class AccessOutcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """`error` is empty when it is done; `is_final` tells whether asking again may help. `found`: what was asked for."""

    index: int = 0
    error: str = ""
    is_final: bool = False
    found: Any = None


_decode_access = msgspec.msgpack.Decoder(AccessRequest).decode
_decode_access_outcome = msgspec.msgpack.Decoder(AccessOutcome).decode


def decode_access_request(data: bytes) -> AccessRequest:
    """Raises ProtocolError."""
    try:
        return _decode_access(data)
    except UNREADABLE as error:
        raise ProtocolError(f"an act of administration cannot be read: {error}") from None


def decode_access_outcome(data: bytes) -> AccessOutcome:
    """Raises ProtocolError."""
    try:
        return _decode_access_outcome(data)
    except UNREADABLE as error:
        raise ProtocolError(f"the outcome of an act of administration cannot be read: {error}") from None
