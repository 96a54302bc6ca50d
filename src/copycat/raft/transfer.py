"""Transfers leadership from outside the cluster, for the command line and the console."""

import asyncio
from collections.abc import Mapping, Sequence

from copycat.errors import NOT_ALLOWED_MESSAGE_PREFIX, AuthenticationError, NoLeaderError
from copycat.io.transport.transport import Transport
from copycat.raft.inquiry import change_members, fetch_cluster_status, is_status_of_reachable_member, summary
from copycat.raft.protocol.members import Change, ChangeOutcome, ChangeRequest, Member
from copycat.raft.protocol.status import StatusView
from copycat.util.typedefs import JsonObject
from copycat.util.waiting import Backoff

STATUS_TIMEOUT_SECONDS = 1.0  # per member
TRANSFER_RETRY_SECONDS = 2.0  # after this long, the leader has abandoned the transfer


async def transfer_leadership(
    transport: Transport, members: Sequence[Member], transferee: str, timeout: float
) -> tuple[ChangeOutcome, str]:
    """Transfer leadership to `transferee`, or to any other member if that is empty, within `timeout` seconds.

    The leader only confirms that it has started the transfer, and abandons it if the transferee does not catch up. The
    request is therefore repeated until the leader changes. Errors from `change_members` propagate.

    Returns:
        The response to the last request, and the id of the new leader.

    Raises:
        NoLeaderError: If the transfer does not complete before the timeout. The message gives the reason.
    """
    addresses = [member.endpoint for member in members]
    request = ChangeRequest(Change.TRANSFER, transferee)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    old_leader = None
    outcome = None
    requested_at = 0.0
    backoff = Backoff(0.1)
    while True:
        cluster = summary(
            await fetch_cluster_status(members, min(STATUS_TIMEOUT_SECONDS, timeout), transport=transport)
        )
        leader = cluster["leader"]
        if (
            outcome is not None
            and leader is not None
            and (leader == transferee if transferee else leader != old_leader)
        ):
            return outcome, leader
        _raise_if_unauthenticated(cluster["members"])
        old_leader = old_leader or leader
        now = loop.time()
        if now >= deadline:
            raise NoLeaderError(
                f"transfer {transferee or 'to another member'}: not done within {timeout:g} s: "
                f"{_explain_failed_transfer(cluster, transferee)}"
            )
        if leader is not None and (outcome is None or now >= requested_at + TRANSFER_RETRY_SECONDS):
            outcome = await change_members(transport, addresses, request, deadline - now)
            requested_at = now
        await backoff.pause()


def _raise_if_unauthenticated(members: Mapping[str, StatusView]) -> None:
    """Raise AuthenticationError if no member responded and at least one refused for lack of a certificate."""
    reasons = ["" if is_status_of_reachable_member(answer) else answer["unreachable"] for answer in members.values()]
    refusals = [
        NOT_ALLOWED_MESSAGE_PREFIX + reason.partition(NOT_ALLOWED_MESSAGE_PREFIX)[2]
        for reason in reasons
        if NOT_ALLOWED_MESSAGE_PREFIX in reason
    ]
    if refusals and all(reasons):
        raise AuthenticationError(refusals[0])


def _explain_failed_transfer(cluster: JsonObject, transferee: str) -> str:
    """Return the reason why leadership was not transferred, based on the cluster's status."""
    if cluster["leader"] is None:
        return f"there is no leader: {cluster['why_no_leader']}"
    others = {name: answer for name, answer in cluster["members"].items() if name != cluster["leader"]}
    silent = [
        f"{name} does not answer: {answer['unreachable']}"
        for name, answer in others.items()
        if name == (transferee or name) and not is_status_of_reachable_member(answer)
    ]
    reason = "; ".join(silent) or "no other member is both reachable and caught up"
    return f"{cluster['leader']} still leads: {reason}"
