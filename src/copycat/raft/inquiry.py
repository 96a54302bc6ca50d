"""Questions to servers that need no session: the status of one or all, changes of members, and administration.

Each question has a connection of its own. A change is repeated, at one server after another, until its outcome is
certain. A change that was made already counts as done, so repeating does no harm.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import Any, Final, Protocol, TypeVar

import msgspec

from copycat.errors import (
    NOT_ALLOWED,
    AuthenticationError,
    ConfigurationError,
    ConnectError,
    CopycatError,
    HandshakeError,
    IndeterminateError,
    NoLeaderError,
    NotYetSupportedError,
    PermissionDeniedError,
    ProtocolError,
    QueryUnansweredError,
)
from copycat.io.msgpack import UNREADABLE
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Connection, DialError, TlsSource, Transport, reason_of
from copycat.raft.protocol.levels import OWN, Level
from copycat.raft.protocol.members import (
    ChangeOutcome,
    ChangeRequest,
    Hello,
    Member,
    decode_change_outcome,
    encode_hello,
)
from copycat.raft.protocol.rights import Act
from copycat.raft.protocol.status import AccessOutcome, AccessRequest, Details, decode_access_outcome
from copycat.raft.protocol.wire import HEADER_ACCESS, HEADER_CHANGE, HEADER_STATUS, Tag, encode_msgpack
from copycat.util.address import Address

REQUEST = 1
HELLO = encode_hello(Hello(role="client"))


@asynccontextmanager
async def dialling(transport: Transport | None, tls: TlsSource | None = None) -> AsyncIterator[Transport]:
    """The transport that dials servers: this one, or else TCP with this `tls`, until the end of the block.

    Raises ConfigurationError for a `tls` that cannot be used.
    """
    used = TcpTransport(tls=tls) if transport is None else transport
    try:
        yield used
    finally:
        if transport is None:
            await used.close()


def in_words(seconds: float) -> str:
    """Write what is left of a time as people do: 4 for 3.9948."""
    return f"{round(seconds, 1) or seconds:g}"


async def ask_status(
    transport: Transport, address: Address, timeout: float, details: Details | None = None
) -> dict[str, Any]:
    """Ask the server at `address` about itself, within `timeout` seconds.

    Raises: ConnectError, HandshakeError, ProtocolError, QueryTimeoutError, ClosedError.

    Args:
        details: what it is to add.
    """
    question = HEADER_STATUS.pack(Tag.STATUS, REQUEST) + (b"" if details is None else encode_msgpack(details))
    answer = await _ask(transport, address, question, Tag.STATUS_ANSWER, timeout)
    try:
        status: dict[str, Any] = msgspec.msgpack.decode(answer, type=dict[str, Any])
    except UNREADABLE as error:
        raise ProtocolError(f"{address}: its status cannot be read: {error}") from None
    return status


async def ask_change(transport: Transport, address: Address, asked: ChangeRequest, timeout: float) -> ChangeOutcome:
    """Ask the server at `address` for a change of members, which it passes to its leader; returns what came of it.

    Raises: as `ask_status`; but for DialError and HandshakeError, it may have been done or not.
    """
    question = HEADER_CHANGE.pack(Tag.CHANGE_MEMBERS, REQUEST) + encode_msgpack(asked)
    return decode_change_outcome(await _ask(transport, address, question, Tag.MEMBERS_CHANGED, timeout))


async def ask_access(transport: Transport, address: Address, asked: AccessRequest, timeout: float) -> AccessOutcome:
    """Ask the server at `address` for an act of administration, which it passes to its leader; returns what came of it.

    Raises: as `ask_change`.
    """
    question = HEADER_ACCESS.pack(Tag.ACCESS, REQUEST) + encode_msgpack(asked)
    return decode_access_outcome(await _ask(transport, address, question, Tag.ACCESS_ANSWER, timeout))


async def _ask(transport: Transport, address: Address, question: bytes, tag: Tag, timeout: float) -> bytes:
    """Ask, and return what follows the header of the first frame with this tag."""
    answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def take(_connection: Connection, frames: list[bytes]) -> None:
        found = next((frame for frame in frames if frame[:1] == bytes([tag])), None)
        if found is not None and not answer.done():
            answer.set_result(found[HEADER_STATUS.size :])

    def lost(_connection: Connection, error: Exception | None) -> None:
        if not answer.done():
            answer.set_exception(
                error or ConnectError(f"{address}: closed the connection", tried={str(address): "closed"})
            )

    connection: Connection | None = None
    try:
        async with asyncio.timeout(timeout):
            connection = await transport.connect(address, HELLO, take, timeout=timeout)
            connection.on_close.append(lost)
            if connection.is_closed:
                lost(connection, None)
            connection.send(question)
            return await answer
    except TimeoutError:
        if connection is None:
            raise DialError(address, f"no answer within {in_words(timeout)} s") from None
        raise QueryUnansweredError(f"{address}: no answer within {in_words(timeout)} s") from None
    finally:
        if connection is not None:
            connection.close()


ANSWER_SECONDS, ANSWER_SECONDS_MAX = 1.0, 8.0
"""Of one server: its answer may be lost with its leader, and asking again does no harm. When none has answered all get
twice as much: on long links an answer takes several round trips."""

PAUSE_SECONDS = 0.1


async def change_members(
    transport: Transport,
    addresses: Sequence[Address],
    asked: ChangeRequest,
    timeout: float | None,
    on_delay: Callable[[str], None] = lambda _why: None,
) -> ChangeOutcome:
    """Have a change of members made, within `timeout` seconds (None: no limit); the configuration it led to.

    Raises: ConfigurationError when it can never be; PermissionDeniedError; AuthenticationError, at once, when no server
    takes this process's certificate; IndeterminateError when it may have been made or not; NoLeaderError when no server
    took it, or the leader would not yet. Both say what the leader had against it, if it did.

    Args:
        on_delay: hears why it is not done yet, each time before all are asked again.
    """
    what = f"{asked.change} {asked.member}" if asked.member else str(asked.change)
    return await _make_certain(
        lambda address, seconds: ask_change(transport, address, asked, seconds), addresses, what, timeout, on_delay
    )


async def administer(
    transport: Transport, addresses: Sequence[Address], asked: AccessRequest, timeout: float | None
) -> AccessOutcome:
    """Have an act of administration done, within `timeout` seconds (None: no limit). Raises: as `change_members`; and
    NotYetSupportedError for one that not every member knows.
    """
    what = str(asked.act)
    loop = asyncio.get_running_loop()
    began = loop.time()
    if asked.act in SINCE:
        await _require_level(transport, addresses, SINCE[asked.act], what, timeout)
    return await _make_certain(
        lambda address, seconds: ask_access(transport, address, asked, seconds),
        addresses,
        what,
        timeout,
        spent=loop.time() - began,
    )


SINCE: Final = {Act.QUOTA: Level.QUOTAS, Act.QUOTAS: Level.QUOTAS, Act.OPEN_ETCD: Level.ETCD_STAYS_CLOSED}
"""Acts that the first release with users does not know: it would hang up."""


async def _require_level(
    transport: Transport, addresses: Sequence[Address], level: Level, what: str, timeout: float | None
) -> None:
    """Wait until the cluster is known to have this level, or no server answers.

    Raises NotYetSupportedError if it has not; NoLeaderError if in time only servers answer that cannot know.
    """
    loop = asyncio.get_running_loop()
    seconds = ANSWER_SECONDS if timeout is None else min(ANSWER_SECONDS, timeout / 2)  # the act needs time, too
    last_at = inf if timeout is None else loop.time() + timeout - seconds
    while short := await _short_of(transport, addresses, level, seconds):
        if None in short.values():
            raise NotYetSupportedError(
                f"{what}: not every member knows this yet, and nothing happened: `copycat status` says who holds the "
                "level of copycat back"
            )
        if loop.time() >= last_at:
            why = "; ".join(f"{address}: {reason}" for address, reason in short.items())
            raise NoLeaderError(f"{what}: not done within {in_words(timeout or 0)} s: {why}")


async def _short_of(
    transport: Transport, addresses: Sequence[Address], level: Level, seconds: float
) -> dict[Address, str | None]:
    """Find the servers that stay below this level for `seconds`, each with why it is not ready, if it is not.

    Levels only rise, and a follower may lag. So there are none as soon as one server has the level.
    """
    short: dict[Address, str | None] = {}

    async def comes_to_it(address: Address) -> bool:
        with suppress(CopycatError, OSError):
            while (status := await ask_status(transport, address, seconds)).get("levels", {}).get(OWN, level) < level:
                short[address] = status.get("why_not_ready")
                await asyncio.sleep(PAUSE_SECONDS)
            return True
        return False

    async with asyncio.TaskGroup() as group:
        asked = [group.create_task(comes_to_it(address)) for address in addresses]
        with suppress(TimeoutError):
            for answer in asyncio.as_completed(asked, timeout=seconds):
                if await answer:
                    short = {}
                    break
        for task in asked:
            task.cancel()
    return short


class Answered(Protocol):
    """An answer in which a leader says what has become of a request."""

    @property
    def error(self) -> str: ...

    @property
    def is_final(self) -> bool: ...


R = TypeVar("R", bound=Answered)


async def _make_certain(
    ask: Callable[[Address, float], Awaitable[R]],
    addresses: Sequence[Address],
    what: str,
    timeout: float | None,
    on_delay: Callable[[str], None] = lambda _why: None,
    spent: float = 0.0,
) -> R:
    """Ask until it is done. `ask` asks the server at an address, for so many seconds.

    Without a timeout it goes on also when no server takes this process's certificate, for that may be replaced.

    Args:
        spent: of `timeout`, before.
    """
    loop = asyncio.get_running_loop()
    deadline = None if timeout is None else loop.time() + timeout - spent
    refusal: dict[str, str] = {}  # the leader's latest, by who passed it on
    silent: dict[str, str] = {}  # who could not tell anything since
    may_be_done = False
    patience = ANSWER_SECONDS
    while True:
        unwelcome: AuthenticationError | None = None
        for address in addresses:
            left = patience if deadline is None else min(patience, deadline - loop.time())
            if left <= (PAUSE_SECONDS if refusal else 0):
                break  # without time for an answer, asking again would only make uncertain what is known
            try:
                outcome = await ask(address, left)
            except (DialError, HandshakeError) as error:
                silent[str(address)] = reason_of(error, address)
                unwelcome = error if isinstance(error, AuthenticationError) else unwelcome
                continue
            except (CopycatError, OSError) as error:
                may_be_done = True  # it was asked
                silent[str(address)] = reason_of(error, address)
                continue
            if not outcome.error:
                return outcome
            if outcome.error.startswith(NOT_ALLOWED):
                raise PermissionDeniedError(outcome.error)
            if outcome.is_final:
                raise ConfigurationError(outcome.error)
            refusal = {str(address): outcome.error}
            silent = {}
            break
        else:
            if unwelcome is not None and deadline is not None and not may_be_done:
                raise unwelcome  # time mends no certificate
            patience = min(2 * patience, ANSWER_SECONDS_MAX)
        why = "; ".join(f"{address}: {reason}" for address, reason in [*refusal.items(), *silent.items()])
        if deadline is not None and loop.time() + PAUSE_SECONDS >= deadline:
            break
        on_delay(why)
        await asyncio.sleep(PAUSE_SECONDS)
    within = in_words(timeout or 0)  # without one the loop has no end
    if may_be_done:
        raise IndeterminateError(f"{what}: not known whether it was done within {within} s: {why}")
    raise NoLeaderError(f"{what}: not done within {within} s: {why}")


Answers = dict[str, dict[str, Any]]
"""By member: its status, or {"unreachable": reason}, which names the address if the member has another name. Then there
may be "reached_by": the members that do reach it, at an address that may lead nowhere from here."""


UNTOLD = "only users who may administer the cluster see it"
"""Stands for what a server keeps to itself."""


REMOVED = "it was removed: name it no longer, or start another in its place"
"""Of a member that is named, and silent: it may be missing for good, or about to be replaced."""


async def ask_all(
    members: Sequence[Member],
    timeout: float,
    tls: TlsSource | None = None,
    transport: Transport | None = None,
    details: Details | None = None,
) -> Answers:
    """Ask these members and then those that they know of, each for `timeout` seconds; the answers by id.

    Members may reach one another at other addresses than these: who has answered is not asked again. If they belong to
    several clusters, it is the one of most.

    Args:
        tls: as for RaftClient.
        transport: as for RaftClient.
        details: as for `ask_status`. Raises ConfigurationError for a `tls` that cannot be used.
    """

    async def ask_each(asked: Sequence[Member]) -> Answers:
        """The answers, by address."""
        answers = await asyncio.gather(*(ask(member, timeout, tls, transport, details) for member in asked))
        return {member.address: answer for member, answer in zip(asked, answers, strict=True)}

    answers = await ask_each(members)
    clusters = Counter(answer["cluster_id"] for answer in answers.values() if answer.get("cluster_id"))
    cluster = max(clusters, key=clusters.__getitem__, default="")
    answers = _without_strangers(answers, cluster)
    present = {answer["id"] for answer in answers.values() if has_answered(answer)}
    known = {
        address: Member.parse(f"{name}={address}")
        for answer in answers.values()
        for name, address in answer.get("members", {}).items()
    }
    others = [each for each in known.values() if each.id not in present and each.address not in answers]
    answers |= _without_strangers(await ask_each(others), cluster)
    names = {member.address: member.id for member in (*members, *known.values())}
    removed = {name for answer in answers.values() for name in answer.get("removed", ())}
    found: Answers = {}
    for address, answer in answers.items():
        name = str(answer.get("id", names[address]))
        if has_answered(answer):
            found[name] = answer
        elif name not in found:
            reason = answer["unreachable"].removeprefix(f"{name}: ")
            found[name] = {"unreachable": f"{reason}; {REMOVED}" if name in removed else reason}
    for name in [name for name, answer in found.items() if not has_answered(answer)]:
        if reached_by := [other for other, answer in sorted(found.items()) if _reaches(answer, name)]:
            found[name]["reached_by"] = reached_by
    return dict(sorted(found.items()))


def _reaches(answer: Mapping[str, Any], name: str) -> bool:
    """Whether the member that says this of itself hears another one.

    A leader hears all, and the others hear it. Of one another they may not notice for long that one is suspended.
    """
    leader = answer.get("leader")
    hears = leader is not None and leader in (answer["id"], name)
    return hears and name in answer.get("members", ()) and name not in answer.get("unreachable", ())


def _without_strangers(answers: Answers, cluster: str) -> Answers:
    """The same, where members of other clusters than this one say only that: their ids may be those of its members."""
    return {
        address: answer
        if (theirs := answer.get("cluster_id") or cluster) == cluster  # who has none yet, or does not tell, may be ours
        else {"unreachable": f"{address}: is member {answer['id']} of another cluster, {theirs[:8]}"}
        for address, answer in answers.items()
    }


async def ask(
    member: Member,
    timeout: float,
    tls: TlsSource | None = None,
    transport: Transport | None = None,
    details: Details | None = None,
) -> dict[str, Any]:
    """One member's status, or {"unreachable": "host:port: reason"}.

    Raises ConfigurationError when `tls` cannot be used.
    """
    try:
        async with asyncio.timeout(timeout), dialling(transport, tls) as used:
            return await ask_status(used, member.endpoint, timeout, details)
    except TimeoutError:
        return {"unreachable": f"{member.address}: no answer within {in_words(timeout)} s"}
    except ConfigurationError:
        raise
    except (CopycatError, OSError) as error:
        return {"unreachable": f"{member.address}: {reason_of(error, member.address)}"}


def has_answered(answer: Mapping[str, Any]) -> bool:
    """Whether this is a status. (One has an "unreachable" too: the others that this member cannot reach.)"""
    return "role" in answer


REFUSALS = {"low_space": "space_problem", "low_memory": "memory_problem"}
"""The problems for which a leader refuses writes, by name, and where its status has them."""


def summary(answers: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """The cluster as a whole: `leader` (None: there is none), `term`, `members`, `why_no_leader`, and `refuses_for`.

    That is the problem for which the leader takes no writes, or only removals; None while it takes all.

    Members may differ for a moment; who speaks of the highest term is believed.
    """
    present = [answer for answer in answers.values() if has_answered(answer)]
    term = max((answer["term"] for answer in present), default=0)
    newest = [answer for answer in present if answer["term"] == term]
    leader = next((answer["leader"] for answer in newest if answer["leader"]), None)
    told = answers.get(leader or "", {})
    return {
        "leader": leader,
        "refuses_for": next((name for name, field in REFUSALS.items() if told.get(field)), None),
        "term": term,
        "members": answers,
        "why_no_leader": None if leader else _why(answers, newest),
    }


def why_refused(answers: Mapping[str, Mapping[str, Any]]) -> str | None:
    """Return why no member takes who asks, by its certificate; None if one does, or is not reached."""
    reasons = [str(answer.get("unreachable", "")).partition(NOT_ALLOWED) for answer in answers.values()]
    return "".join(reasons[0][1:]) if reasons and all(label for _, label, _ in reasons) else None


def _why(answers: Mapping[str, Mapping[str, Any]], newest: Sequence[Mapping[str, Any]]) -> str:
    if newest:
        return "; ".join(dict.fromkeys(str(answer.get("why_no_leader", UNTOLD)) for answer in newest))
    missing = "; ".join(f"{name}: {answer['unreachable']}" for name, answer in answers.items())
    return f"no member answered: {missing}"
