"""Requests to servers that need no session: status queries, membership changes and admin commands.

Each request uses its own connection, and has no id by which the leader could recognize a second copy. A request is
retried at one server after another only if a second copy does no harm: if it only reads, or can never be undone.

Any other request, such as a grant, is sent once, because its copy could undo a revocation that came in between. During
an election, servers drop requests in silence, which looks like a lost answer. Such a request is therefore preceded by a
query, which can be retried until a leader answers it. If the leader changes just then, the audit log shows whether an
admin command was applied, provided that it can no longer be on its way.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from math import inf
from typing import Any, Final, Protocol, TypeVar

import msgspec

from copycat.errors import (
    NOT_ALLOWED_MESSAGE_PREFIX,
    AuthenticationError,
    ConfigurationError,
    ConnectError,
    CopycatError,
    HandshakeError,
    IndeterminateError,
    NoLeaderError,
    Outcome,
    PermissionDeniedError,
    ProtocolError,
    QueryUnansweredError,
)
from copycat.io.msgpack import DECODE_ERRORS
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Connection, DialError, TlsSource, Transport, connection_error_reason
from copycat.raft.protocol.members import (
    ChangeOutcome,
    ChangeRequest,
    Hello,
    Member,
    decode_change_outcome,
    decode_hello,
    encode_hello,
    require_supported_release,
)
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.status import (
    AccessOutcome,
    AccessRequest,
    StatusDetailsRequest,
    StatusDocument,
    StatusView,
    decode_access_outcome,
)
from copycat.raft.protocol.wire import (
    HEADER_ACCESS,
    HEADER_ANSWER,
    HEADER_CHANGE_MEMBERS,
    HEADER_QUERY,
    HEADER_STATUS,
    Tag,
    encode_msgpack,
    encode_operations,
)
from copycat.util.address import Address
from copycat.util.typedefs import JsonObject

REQUEST_ID = 1
CLIENT_HELLO = encode_hello(Hello(role="client"))

_LEADER_PROBE: Final = HEADER_QUERY.pack(
    Tag.QUERY, REQUEST_ID, 0, 0, 0, ConsistencyLevel.LINEARIZABLE, 1
) + encode_operations([[-5, 0, 0]])
"""A query that only a confirmed leader answers. No operation reaches its target, so it needs no right."""

_READING_COMMANDS: Final = frozenset({AdminCommand.SHOW, AdminCommand.LOG, AdminCommand.QUOTAS})
_IRREVERSIBLE_COMMANDS: Final = frozenset({AdminCommand.END_SESSION, AdminCommand.REVOKE_CERTIFICATE})

_LookUpOutcome = Callable[[int], Awaitable[AccessOutcome | None]]
"""Searches the audit log after a log index, and returns a command's outcome, or None if it cannot read that log."""


@asynccontextmanager
async def given_or_temporary_transport(
    transport: Transport | None, tls: TlsSource | None = None
) -> AsyncIterator[Transport]:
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


def format_seconds(seconds: float) -> str:
    """Format a duration for a message, rounded to a tenth of a second. For example, 3.9948 becomes "4"."""
    return f"{round(seconds, 1) or seconds:g}"


async def request_status(
    transport: Transport, address: Address, timeout: float, details: StatusDetailsRequest | None = None
) -> StatusDocument:
    """Request the status of the server at `address`, waiting up to `timeout` seconds.

    Args:
        details: The optional status sections to include.

    Raises:
        ConnectError: When the connection fails or is closed.
        HandshakeError: When the server rejects the handshake, or its release is too old.
        ProtocolError: When the response is malformed.
        QueryTimeoutError: When the server does not respond in time.
        ClosedError: When the transport is closed.
    """
    request = HEADER_STATUS.pack(Tag.STATUS, REQUEST_ID) + (b"" if details is None else encode_msgpack(details))
    answer = await _send_request(transport, address, request, Tag.STATUS_ANSWER, timeout)
    try:
        status = msgspec.msgpack.decode(answer, type=StatusDocument)
    except DECODE_ERRORS as error:
        raise ProtocolError(f"{address}: its status cannot be read: {error}") from None
    return status


async def request_membership_change(
    transport: Transport, address: Address, change: ChangeRequest, timeout: float, only_copy_until: float | None = None
) -> ChangeOutcome:
    """Send a membership change to the server at `address`, which forwards it to the leader.

    This raises the same errors as `request_status`. After any error other than `DialError` and `HandshakeError`, the
    change may or may not have been made.

    Args:
        only_copy_until: See `_send_request`.
    """
    request = HEADER_CHANGE_MEMBERS.pack(Tag.CHANGE_MEMBERS, REQUEST_ID) + encode_msgpack(change)
    return decode_change_outcome(
        await _send_request(transport, address, request, Tag.MEMBERS_CHANGED, timeout, only_copy_until)
    )


async def request_admin_command(
    transport: Transport,
    address: Address,
    command: AccessRequest,
    timeout: float,
    only_copy_until: float | None = None,
    look_up: _LookUpOutcome | None = None,
) -> AccessOutcome:
    """Send an admin command to the server at `address`, which forwards it to the leader.

    This raises the same errors as `request_membership_change`.
    """
    request = HEADER_ACCESS.pack(Tag.ACCESS, REQUEST_ID) + encode_msgpack(command)
    return decode_access_outcome(
        await _send_request(transport, address, request, Tag.ACCESS_ANSWER, timeout, only_copy_until, look_up)
    )


async def _send_request(
    transport: Transport,
    address: Address,
    request: bytes,
    tag: Tag,
    timeout: float,
    only_copy_until: float | None = None,
    look_up: _LookUpOutcome | None = None,
) -> bytes:
    """Send `request` over a new connection, and return the body of the first response frame with `tag`.

    Args:
        only_copy_until: If given, the request will not be resent. It is then sent only if a leader answers a query
            within `timeout`, and its response is awaited until this time on the event loop's clock.
        look_up: Finds the outcome of such a request if its response is late or lost.
    """
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[bytes] = loop.create_future()
    overtaken: asyncio.Future[None] = loop.create_future()  # done once a probe sent after the request is answered
    is_probing = only_copy_until is not None
    probed_index: int | None = None

    def on_frames(_connection: Connection, frames: list[bytes]) -> None:
        nonlocal probed_index
        for frame in filter(None, frames):
            if answer.done():
                return
            # A leader that is too busy for queries may still take the request.
            if is_probing and frame[0] in (Tag.ANSWER, Tag.QUERY_REFUSED):
                if frame[0] == Tag.ANSWER and len(frame) >= HEADER_ANSWER.size:
                    probed_index = HEADER_ANSWER.unpack_from(frame)[2]
                answer.set_result(b"")
            elif frame[0] == tag:
                answer.set_result(frame[HEADER_STATUS.size :])
            elif frame[0] == Tag.ANSWER and not overtaken.done():
                overtaken.set_result(None)

    def on_close(_connection: Connection, error: Exception | None) -> None:
        if not answer.done():
            answer.set_exception(
                error or ConnectError(f"{address}: closed the connection", tried={str(address): "closed"})
            )

    connection: Connection | None = None
    try:
        async with asyncio.timeout(timeout) as limit:
            connection = await transport.connect(address, CLIENT_HELLO, on_frames, timeout=timeout)
            require_supported_release(decode_hello(connection.peer_hello), "the server")
            connection.on_close.append(on_close)
            if connection.is_closed:
                on_close(connection, None)
            if only_copy_until is not None:
                connection.send(_LEADER_PROBE)
                try:
                    await answer
                except (CopycatError, OSError) as error:
                    raise DialError(address, connection_error_reason(error, address)) from error
                if connection.is_closed:
                    raise DialError(address, "closed the connection")
                is_probing = False
                answer = loop.create_future()
                timeout = only_copy_until - loop.time()
                limit.reschedule(only_copy_until)
            connection.send(request)
            if probed_index is not None and look_up is not None:
                await _probe_until_request_has_arrived(connection, answer, overtaken)
                if not _has_result(answer):
                    limit.reschedule(None)  # the search has the caller's whole timeout
                    outcome = await look_up(probed_index)
                    # A slow disk also delays the response, which says more than the audit log: it may be a refusal.
                    if outcome is not None and not _has_result(answer):
                        return encode_msgpack(outcome)
                    limit.reschedule(only_copy_until)
            return await answer
    except TimeoutError:
        if connection is None or is_probing:
            leader = "" if connection is None else " from a leader"
            raise DialError(address, f"no answer{leader} within {format_seconds(timeout)} s") from None
        raise QueryUnansweredError(f"{address}: no answer within {format_seconds(timeout)} s") from None
    finally:
        answer.cancel()
        if connection is not None:
            connection.close()


async def _probe_until_request_has_arrived(connection: Connection, *signs: asyncio.Future[Any]) -> None:
    """Send further probes after a request, until one of `signs` shows that the request is no longer on its way.

    A server handles the frames of a connection in order. Once it has answered such a probe, or has closed the
    connection, the request has therefore reached a leader, or never will. A silent server may still pass it on.
    """
    while not (await asyncio.wait(signs, timeout=RESPONSE_TIMEOUT_SECONDS, return_when=asyncio.FIRST_COMPLETED))[0]:
        connection.send(_LEADER_PROBE)


def _has_result(future: asyncio.Future[bytes]) -> bool:
    return future.done() and future.exception() is None


RESPONSE_TIMEOUT_SECONDS, RESPONSE_TIMEOUT_SECONDS_MAX = 1.0, 8.0
"""The initial and the maximum time to wait for one server's response.

A response may be lost in a leader change. The timeout doubles whenever no server has responded,
because a response takes several round trips, which is slow on long-distance links.
"""

RETRY_DELAY_SECONDS = 0.1


async def change_members(
    transport: Transport,
    addresses: Sequence[Address],
    change: ChangeRequest,
    timeout: float | None,
    on_delay: Callable[[str], None] = lambda _why: None,
    *,
    may_resend: bool = True,
) -> ChangeOutcome:
    """Request a membership change, and retry at each of `addresses` until the outcome is certain.

    Args:
        timeout: The total number of seconds to keep trying. None means no limit.
        on_delay: Called before each new round of attempts, with the reason why the change is not done yet.
        may_resend: Whether to send the change again after a lost answer. A second promotion or demotion could undo an
            operator's opposite change.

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
    what = f"{change.change} {change.member}" if change.member else str(change.change)
    return await _retry_until_final_outcome(
        lambda address, seconds, until: request_membership_change(transport, address, change, seconds, until),
        addresses,
        what,
        timeout,
        on_delay,
        may_resend=may_resend,
    )


async def administer(
    transport: Transport, addresses: Sequence[Address], asked: AccessRequest, timeout: float | None
) -> AccessOutcome:
    """Run an admin command at one of `addresses`. After a lost answer, resend it only if that can do no harm.

    This raises the same errors as `change_members`.

    Args:
        timeout: The total number of seconds to keep trying. None means no limit.
    """
    time = asyncio.get_running_loop().time
    began = time()

    async def look_up(after_index: int) -> AccessOutcome | None:
        left = None if timeout is None else began + timeout - time()
        try:
            log = await administer(transport, addresses, AccessRequest(AdminCommand.LOG), left)
        except CopycatError:
            return None
        for index, _, _, _, act, arguments in log.found["acts"]:
            if index > after_index and (act, list(arguments)) == (asked.act, asked.arguments):
                return AccessOutcome(index)
        # The audit log omits only refusals, and repetitions that change nothing. So a retry is safe.
        return AccessOutcome(error="the command was lost before it was applied")

    return await _retry_until_final_outcome(
        lambda address, seconds, until: request_admin_command(transport, address, asked, seconds, until, look_up),
        addresses,
        str(asked.act),
        timeout,
        may_resend=asked.act in _READING_COMMANDS or asked.act in _IRREVERSIBLE_COMMANDS,
        only_reads=asked.act in _READING_COMMANDS,
    )


class RequestOutcome(Protocol):
    """The fields that the leader's responses to membership changes and admin commands have in common."""

    @property
    def error(self) -> str: ...

    @property
    def is_final(self) -> bool: ...


R = TypeVar("R", bound=RequestOutcome)


async def _retry_until_final_outcome(
    send: Callable[[Address, float, float | None], Awaitable[R]],
    addresses: Sequence[Address],
    what: str,
    timeout: float | None,
    on_delay: Callable[[str], None] = lambda _why: None,
    *,
    may_resend: bool,
    only_reads: bool = False,
) -> R:
    """Send a request to each of `addresses` in turn, until it succeeds, fails permanently or times out.

    Without a timeout, this keeps trying even if no server accepts this process's certificate, because the certificate
    may be replaced.

    Args:
        send: Sends the request to one address, with a timeout in seconds and the `only_copy_until` of `_send_request`.
        what: The name of the request, for error messages.
        may_resend: Whether to retry after the request may have been applied.
        only_reads: Whether the request changes nothing, so that a refusal is certain even after a lost answer.
    """
    loop = asyncio.get_running_loop()
    deadline = None if timeout is None else loop.time() + timeout
    refusal: dict[str, str] = {}  # the leader's latest refusal, by the server that relayed it
    silent: dict[str, str] = {}  # errors of the servers that have not responded since
    may_be_done = False
    attempt_timeout = RESPONSE_TIMEOUT_SECONDS
    while True:
        authentication_error: AuthenticationError | None = None
        for address in addresses:
            left = attempt_timeout if deadline is None else min(attempt_timeout, deadline - loop.time())
            if left <= (RETRY_DELAY_SECONDS if refusal else 0):
                break  # a retry without time for a response would only make a known outcome uncertain
            until = min(loop.time() + left + RESPONSE_TIMEOUT_SECONDS_MAX, inf if deadline is None else deadline)
            try:
                outcome = await send(address, left, None if may_resend else until)
            except (DialError, HandshakeError) as error:
                reason = connection_error_reason(error, address)
                if left < attempt_timeout and reason.startswith("no answer"):
                    # The deadline cut this attempt short, so an earlier error says more.
                    reason = silent.get(str(address), reason)
                silent[str(address)] = reason
                authentication_error = error if isinstance(error, AuthenticationError) else authentication_error
                continue
            except (CopycatError, OSError) as error:
                may_be_done = True  # the request was sent
                silent[str(address)] = connection_error_reason(error, address)
                if may_resend:
                    continue
                raise IndeterminateError(
                    f"{what}: the outcome is unknown; it was sent, but not confirmed: {address}: "
                    f"{silent[str(address)]}. Check whether it has taken effect before you repeat it"
                ) from error
            if not outcome.error:
                return outcome
            _raise_if_final(outcome, may_be_done=may_be_done and not only_reads)
            refusal = {str(address): outcome.error}
            silent = {}
            break
        else:
            if authentication_error is not None and deadline is not None and not may_be_done:
                raise authentication_error  # retrying does not help with a rejected certificate
            attempt_timeout = min(2 * attempt_timeout, RESPONSE_TIMEOUT_SECONDS_MAX)
        why = "; ".join(f"{address}: {reason}" for address, reason in [*refusal.items(), *silent.items()])
        if deadline is not None and loop.time() + RETRY_DELAY_SECONDS >= deadline:
            break
        on_delay(why)
        await asyncio.sleep(RETRY_DELAY_SECONDS)
    within = format_seconds(timeout or 0)  # the loop above ends only if there is a timeout
    if may_be_done:
        raise IndeterminateError(f"{what}: the outcome is unknown; it was not confirmed within {within} s: {why}")
    raise NoLeaderError(f"{what}: not done within {within} s: {why}")


def _raise_if_final(refusal: RequestOutcome, *, may_be_done: bool) -> None:
    """Raise the error for a refusal, unless a retry may succeed. An earlier copy of the request may be its cause."""
    is_denied = refusal.error.startswith(NOT_ALLOWED_MESSAGE_PREFIX)
    if is_denied or refusal.is_final:
        kind = PermissionDeniedError if is_denied else ConfigurationError
        if may_be_done:
            message = f"{refusal.error}. An earlier attempt got no answer, and may have taken effect"
            raise kind(message, outcome=Outcome.UNKNOWN)
        raise kind(refusal.error)


StatusByMember = dict[str, StatusDocument]
"""The status of each member by id, or {"unreachable": reason} for a member that did not respond.

The reason includes the member's address, unless the address also serves as its id. The entry of an unreachable member
may also have the key "reached_by". This lists the other members that are in contact with it, perhaps at an address that
the caller cannot reach.
"""


WITHHELD_FIELD_TEXT = "only users who may administer the cluster see it"
"""The text that is shown in place of a status field that the server has withheld from this caller."""


REMOVED_MEMBER_ADVICE = "it was removed: drop it from the member list, or start a replacement"
"""The advice for a listed member that does not respond because it was removed and may need a replacement."""


async def fetch_cluster_status(
    members: Sequence[Member],
    timeout: float,
    tls: TlsSource | None = None,
    transport: Transport | None = None,
    details: StatusDetailsRequest | None = None,
) -> StatusByMember:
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

    async def fetch_statuses(asked: Sequence[Member]) -> StatusByMember:
        """Fetch the status of each given member concurrently, and return the results by address."""
        answers = await asyncio.gather(
            *(fetch_member_status(member, timeout, tls, transport, details) for member in asked)
        )
        return {member.address: answer for member, answer in zip(asked, answers, strict=True)}

    answers = await fetch_statuses(members)
    clusters = Counter(answer["cluster_id"] for answer in answers.values() if answer.get("cluster_id"))
    cluster = max(clusters, key=clusters.__getitem__, default="")
    answers = _mark_other_clusters_unreachable(answers, cluster)
    present = {answer["id"] for answer in answers.values() if is_status_of_reachable_member(answer)}
    known = {
        address: Member.parse(f"{name}={address}")
        for answer in answers.values()
        for name, address in answer.get("members", {}).items()
    }
    others = [each for each in known.values() if each.id not in present and each.address not in answers]
    answers |= _mark_other_clusters_unreachable(await fetch_statuses(others), cluster)
    names = {member.address: member.id for member in (*members, *known.values())}
    removed = {name for answer in answers.values() for name in answer.get("removed", ())}
    found: StatusByMember = {}
    for address, answer in answers.items():
        name = str(answer.get("id", names[address]))
        if is_status_of_reachable_member(answer):
            found[name] = answer
        elif name not in found:
            reason = answer["unreachable"].removeprefix(f"{name}: ")
            found[name] = {"unreachable": f"{reason}; {REMOVED_MEMBER_ADVICE}" if name in removed else reason}
    for name in [name for name, answer in found.items() if not is_status_of_reachable_member(answer)]:
        if reached_by := [other for other, answer in sorted(found.items()) if _reports_contact_with(answer, name)]:
            found[name]["reached_by"] = reached_by
    return dict(sorted(found.items()))


def _reports_contact_with(answer: StatusView, name: str) -> bool:
    """Return whether the status `answer` shows that its sender can reach the member `name`.

    The result is true only if one of the two members is the leader. Two followers exchange no regular messages, so a
    follower may take a long time to notice that another follower is suspended.
    """
    leader = answer.get("leader")
    has_leader_link = leader is not None and leader in (answer["id"], name)
    return has_leader_link and name in answer.get("members", ()) and name not in answer.get("unreachable", ())


def _mark_other_clusters_unreachable(answers: StatusByMember, cluster: str) -> StatusByMember:
    """Return the statuses in `answers`, but report servers that do not belong to `cluster` as unreachable.

    Otherwise such a server could be mistaken for the member of `cluster` that has the same id.
    """
    return {
        address: answer
        # A server that reports no cluster id may belong to this cluster.
        if (theirs := answer.get("cluster_id") or cluster) == cluster
        else {"unreachable": f"{address}: is member {answer['id']} of another cluster, {theirs[:8]}"}
        for address, answer in answers.items()
    }


async def fetch_member_status(
    member: Member,
    timeout: float,
    tls: TlsSource | None = None,
    transport: Transport | None = None,
    details: StatusDetailsRequest | None = None,
) -> StatusDocument:
    """Return the status of one member, or {"unreachable": "host:port: reason"} if it does not respond.

    Raises:
        ConfigurationError: When `tls` cannot be used.
    """
    try:
        async with asyncio.timeout(timeout), given_or_temporary_transport(transport, tls) as used:
            return await request_status(used, member.endpoint, timeout, details)
    except TimeoutError:
        return {"unreachable": f"{member.address}: no answer within {format_seconds(timeout)} s"}
    except ConfigurationError:
        raise
    except (CopycatError, OSError) as error:
        return {"unreachable": f"{member.address}: {connection_error_reason(error, member.address)}"}


def is_status_of_reachable_member(answer: StatusView) -> bool:
    """Return whether `answer` is a real status, as opposed to the placeholder for an unreachable member.

    Both have an "unreachable" key. In a real status, it lists the peers that the member cannot reach.
    """
    return "role" in answer


WRITE_BLOCKING_PROBLEMS = {"low_space": "space_problem", "low_memory": "memory_problem"}
"""The problems that make a leader refuse writes, each mapped to the status field that describes it."""


def summary(answers: Mapping[str, StatusView]) -> JsonObject:
    """Combine the members' statuses into a summary of the cluster.

    The members may briefly disagree. The statuses with the highest term are then trusted.

    Returns:
        A dict with the keys `leader` (None if there is none), `term`, `members`, `why_no_leader` and `refuses_for`. The
        last is the name of the problem that makes the leader refuse writes other than removals, or None if it accepts
        all writes.
    """
    present = [answer for answer in answers.values() if is_status_of_reachable_member(answer)]
    term = max((answer["term"] for answer in present), default=0)
    newest = [answer for answer in present if answer["term"] == term]
    leader = next((answer["leader"] for answer in newest if answer["leader"]), None)
    leader_status = answers.get(leader or "", {})
    return {
        "leader": leader,
        "refuses_for": next(
            (name for name, field in WRITE_BLOCKING_PROBLEMS.items() if leader_status.get(field)), None
        ),
        "term": term,
        "members": answers,
        "why_no_leader": None if leader else _explain_no_leader(answers, newest),
    }


def why_certificate_refused(answers: Mapping[str, StatusView]) -> str | None:
    """Return the error if every member rejected the caller's certificate, or else None.

    An unreachable member does not count as a rejection.
    """
    reasons = [str(answer.get("unreachable", "")).partition(NOT_ALLOWED_MESSAGE_PREFIX) for answer in answers.values()]
    return "".join(reasons[0][1:]) if reasons and all(label for _, label, _ in reasons) else None


def _explain_lost_majority(answers: Mapping[str, StatusView]) -> str | None:
    """Return the way out if so many voters have lost data that no election can succeed, and otherwise None."""
    complete = [answer for answer in answers.values() if "members" in answer]
    if not complete:
        return None
    furthest = max(complete, key=lambda answer: answer.get("last_index", 0))
    voters = set(furthest["members"]) - set(furthest.get("passive", ()))
    # A learner has this role, too. But it lists itself as one, and would vote after a promotion that it has missed.
    without_vote = {
        each["id"] for each in complete if each["role"] == "passive" and each["id"] not in each.get("passive", ())
    }
    if not without_vote or len(voters - without_vote) > len(voters) // 2:
        return None
    return (
        f"data was rolled back or damaged at {', '.join(sorted(voters & without_vote))}, and the members that may "
        'still vote are not a majority. Waiting does not help: follow the runbook "Majority lost"'
    )


def _explain_no_leader(answers: Mapping[str, StatusView], newest: Sequence[StatusView]) -> str:
    if way_out := _explain_lost_majority(answers):
        return way_out
    if newest:
        return "; ".join(dict.fromkeys(str(answer.get("why_no_leader", WITHHELD_FIELD_TEXT)) for answer in newest))
    missing = "; ".join(f"{name}: {answer['unreachable']}" for name, answer in answers.items())
    return f"no member answered: {missing}"
