"""Requests to servers that need no session: status queries, membership changes and admin commands.

Each request uses its own connection. A change is retried, at one server after another, until its outcome is certain. A
change that was already made counts as a success, so retrying is safe.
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
    """Provide `transport`, or a temporary TCP transport with `tls` if it is None, for an `async with` block.

    Raises:
        ConfigurationError: When `tls` cannot be used.
    """
    used = TcpTransport(tls=tls) if transport is None else transport
    try:
        yield used
    finally:
        if transport is None:
            await used.close()


def in_words(seconds: float) -> str:
    """Format a duration for a message, rounded to a tenth of a second. For example, 3.9948 becomes "4"."""
    return f"{round(seconds, 1) or seconds:g}"


async def ask_status(
    transport: Transport, address: Address, timeout: float, details: Details | None = None
) -> dict[str, Any]:
    """Request the status of the server at `address`, waiting up to `timeout` seconds.

    Args:
        details: The optional status sections to include.

    Raises:
        ConnectError: When the connection fails or is closed.
        HandshakeError: When the server rejects the handshake.
        ProtocolError: When the response is malformed.
        QueryTimeoutError: When the server does not respond in time.
        ClosedError: When the transport is closed.
    """
    question = HEADER_STATUS.pack(Tag.STATUS, REQUEST) + (b"" if details is None else encode_msgpack(details))
    answer = await _ask(transport, address, question, Tag.STATUS_ANSWER, timeout)
    try:
        status: dict[str, Any] = msgspec.msgpack.decode(answer, type=dict[str, Any])
    except UNREADABLE as error:
        raise ProtocolError(f"{address}: its status cannot be read: {error}") from None
    return status


async def ask_change(transport: Transport, address: Address, asked: ChangeRequest, timeout: float) -> ChangeOutcome:
    """Send a membership change to the server at `address`, which forwards it to the leader.

    This raises the same errors as `request_status`. After any error other than `DialError` and `HandshakeError`, the
    change may or may not have been made.
    """
    question = HEADER_CHANGE.pack(Tag.CHANGE_MEMBERS, REQUEST) + encode_msgpack(asked)
    return decode_change_outcome(await _ask(transport, address, question, Tag.MEMBERS_CHANGED, timeout))


async def ask_access(transport: Transport, address: Address, asked: AccessRequest, timeout: float) -> AccessOutcome:
    """Send an admin command to the server at `address`, which forwards it to the leader.

    This raises the same errors as `request_change`.
    """
    question = HEADER_ACCESS.pack(Tag.ACCESS, REQUEST) + encode_msgpack(asked)
    return decode_access_outcome(await _ask(transport, address, question, Tag.ACCESS_ANSWER, timeout))


async def _ask(transport: Transport, address: Address, question: bytes, tag: Tag, timeout: float) -> bytes:
    """Send `request` over a new connection, and return the body of the first response frame with `tag`."""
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
"""The initial and the maximum time to wait for one server's response.

A response may be lost in a leader change, and retrying is safe. The timeout doubles whenever no server has responded,
because a response takes several round trips, which is slow on long-distance links.
"""

PAUSE_SECONDS = 0.1


async def change_members(
    transport: Transport,
    addresses: Sequence[Address],
    asked: ChangeRequest,
    timeout: float | None,
    on_delay: Callable[[str], None] = lambda _why: None,
) -> ChangeOutcome:
    """Request a membership change, and retry at each of `addresses` until the outcome is certain.

    Args:
        timeout: The total number of seconds to keep trying. None means no limit.
        on_delay: Called before each new round of attempts, with the reason why the change is not done yet.

    Returns:
        The outcome, which includes the resulting configuration.

    Raises:
        ConfigurationError: When the change can never be made.
        PermissionDeniedError: When the caller may not change the membership.
        AuthenticationError: Immediately, when no server accepts this process's certificate.
        IndeterminateError: When it is not known whether the change was made. The message includes the leader's last
            objection, if any.
        NoLeaderError: When no server accepted the request, or the leader was not ready for it in time. The message
            includes the leader's last objection, if any.
    """
    what = f"{asked.change} {asked.member}" if asked.member else str(asked.change)
    return await _make_certain(
        lambda address, seconds: ask_change(transport, address, asked, seconds), addresses, what, timeout, on_delay
    )


async def administer(
    transport: Transport, addresses: Sequence[Address], asked: AccessRequest, timeout: float | None
) -> AccessOutcome:
    """Run an admin command, and retry at each of `addresses` until the outcome is certain.

    This raises the same errors as `change_members`, in addition to the one below.

    Args:
        timeout: The total number of seconds to keep trying. None means no limit.

    Raises:
        NotYetSupportedError: When not every member supports the command.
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
"""The feature levels that the client checks before it sends one of the newer admin commands.

The first release with access control does not know these commands, and would close the connection.
"""


async def _require_level(
    transport: Transport, addresses: Sequence[Address], level: Level, what: str, timeout: float | None
) -> None:
    """Wait until a server reports that feature level `level` is active, or until no server responds.

    Raises:
        NotYetSupportedError: When an up-to-date server reports a lower level.
        NoLeaderError: When, until the timeout, only servers respond that are not up to date.
    """
    loop = asyncio.get_running_loop()
    seconds = ANSWER_SECONDS if timeout is None else min(ANSWER_SECONDS, timeout / 2)  # leave time for the command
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
    """Poll the servers for up to `seconds`, and return those that stay below feature level `level`.

    Levels only rise, and a follower may lag. The result is therefore empty as soon as any server has the level.

    Returns:
        The address of each such server, mapped to the reason why it is not ready, or to None if it is ready.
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
    """The fields that the leader's responses to membership changes and admin commands have in common."""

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
    """Send a request to each of `addresses` in turn, until it succeeds, fails permanently or times out.

    Without a timeout, this keeps trying even if no server accepts this process's certificate, because the certificate
    may be replaced.

    Args:
        send: Sends the request to one address, with a timeout in seconds.
        what: The name of the request, for error messages.
        spent: The number of seconds of `timeout` that are already used.
    """
    loop = asyncio.get_running_loop()
    deadline = None if timeout is None else loop.time() + timeout - spent
    refusal: dict[str, str] = {}  # the leader's latest refusal, by the server that relayed it
    silent: dict[str, str] = {}  # errors of the servers that have not responded since
    may_be_done = False
    patience = ANSWER_SECONDS
    while True:
        unwelcome: AuthenticationError | None = None
        for address in addresses:
            left = patience if deadline is None else min(patience, deadline - loop.time())
            if left <= (PAUSE_SECONDS if refusal else 0):
                break  # a retry without time for a response would only make a known outcome uncertain
            try:
                outcome = await ask(address, left)
            except (DialError, HandshakeError) as error:
                silent[str(address)] = reason_of(error, address)
                unwelcome = error if isinstance(error, AuthenticationError) else unwelcome
                continue
            except (CopycatError, OSError) as error:
                may_be_done = True  # the request was sent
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
                raise unwelcome  # retrying does not help with a rejected certificate
            patience = min(2 * patience, ANSWER_SECONDS_MAX)
        why = "; ".join(f"{address}: {reason}" for address, reason in [*refusal.items(), *silent.items()])
        if deadline is not None and loop.time() + PAUSE_SECONDS >= deadline:
            break
        on_delay(why)
        await asyncio.sleep(PAUSE_SECONDS)
    within = in_words(timeout or 0)  # the loop above ends only if there is a timeout
    if may_be_done:
        raise IndeterminateError(f"{what}: not known whether it was done within {within} s: {why}")
    raise NoLeaderError(f"{what}: not done within {within} s: {why}")


Answers = dict[str, dict[str, Any]]
"""The status of each member by id, or {"unreachable": reason} for a member that did not respond.

The reason includes the address, unless the address is the member's name. An unreachable member may also have
"reached_by", a list of the members that can reach it, perhaps at an address that is not reachable from here.
"""


UNTOLD = "only users who may administer the cluster see it"
"""The text that is shown in place of a status field that the server has withheld from this caller."""


REMOVED = "it was removed: name it no longer, or start another in its place"
"""The advice for a listed member that does not respond because it was removed and may need a replacement."""


async def ask_all(
    members: Sequence[Member],
    timeout: float,
    tls: TlsSource | None = None,
    transport: Transport | None = None,
    details: Details | None = None,
) -> Answers:
    """Fetch the status of `members`, and then of all further members that their responses list.

    Members may know each other under other addresses than the given ones, so a member that has responded is not queried
    again. If the responses come from several clusters, only the cluster with the most responses counts.

    Args:
        timeout: Seconds to wait for each member.
        tls: The TLS credentials, as for `RaftClient`.
        transport: The transport, as for `RaftClient`.
        details: The optional status sections to include.

    Returns:
        The statuses, by member id.

    Raises:
        ConfigurationError: When `tls` cannot be used.
    """

    async def ask_each(asked: Sequence[Member]) -> Answers:
        """Fetch the status of each given member concurrently, and return the results by address."""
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
    """Return whether the member with the status `answer` is in contact with the member `name`.

    Only contact between the leader and a follower counts. Followers exchange no regular messages, so they may take a
    long time to notice that one of them is suspended.
    """
    leader = answer.get("leader")
    hears = leader is not None and leader in (answer["id"], name)
    return hears and name in answer.get("members", ()) and name not in answer.get("unreachable", ())


def _without_strangers(answers: Answers, cluster: str) -> Answers:
    """Return `answers` with the members of other clusters marked as unreachable.

    Their ids could be confused with the ids of this cluster's members.
    """
    return {
        address: answer
        # A server that reports no cluster id may belong to this cluster.
        if (theirs := answer.get("cluster_id") or cluster) == cluster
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
    """Return the status of one member, or {"unreachable": "host:port: reason"} if it does not respond.

    Raises:
        ConfigurationError: When `tls` cannot be used.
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
    """Return whether `answer` is a real status, as opposed to the placeholder for an unreachable member.

    Both have an "unreachable" key. In a real status, it lists the peers that the member cannot reach.
    """
    return "role" in answer


REFUSALS = {"low_space": "space_problem", "low_memory": "memory_problem"}
"""The problems that make a leader refuse writes, each mapped to the status field that describes it."""


def summary(answers: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Combine the members' statuses into a summary of the cluster.

    The members may briefly disagree. The statuses with the highest term are then trusted.

    Returns:
        A dict with the keys `leader` (None if there is none), `term`, `members`, `why_no_leader` and `refuses_for`. The
        last is the name of the problem that makes the leader refuse writes other than removals, or None if it accepts
        all writes.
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
    """Return the error if every member rejected the caller's certificate, or else None.

    An unreachable member does not count as a rejection.
    """
    reasons = [str(answer.get("unreachable", "")).partition(NOT_ALLOWED) for answer in answers.values()]
    return "".join(reasons[0][1:]) if reasons and all(label for _, label, _ in reasons) else None


def _why(answers: Mapping[str, Mapping[str, Any]], newest: Sequence[Mapping[str, Any]]) -> str:
    if newest:
        return "; ".join(dict.fromkeys(str(answer.get("why_no_leader", UNTOLD)) for answer in newest))
    missing = "; ".join(f"{name}: {answer['unreachable']}" for name, answer in answers.items())
    return f"no member answered: {missing}"
