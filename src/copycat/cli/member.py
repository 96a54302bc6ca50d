"""`copycat member`: promotes, demotes or removes a member, or transfers leadership."""

import asyncio
from argparse import Namespace
from collections.abc import Mapping

from copycat.cli.command import (
    JSON_FLAG,
    MEMBERS_SETTING,
    TLS_SETTING,
    Argument,
    SettingError,
    Subcommand,
    make_timeout_setting,
    print_result,
)
from copycat.cli.servers import parse_member_addresses, require_cluster_location
from copycat.errors import NOT_ALLOWED_MESSAGE_PREFIX, AuthenticationError, NoLeaderError
from copycat.io.transport.tcp import TcpTransport
from copycat.raft.inquiry import change_members, fetch_cluster_status, is_status_of_reachable_member, summary
from copycat.raft.protocol.members import Change, ChangeOutcome, ChangeRequest, decode_configuration
from copycat.raft.protocol.status import StatusView
from copycat.util.typedefs import JsonObject
from copycat.util.waiting import Backoff

SETTINGS = (
    MEMBERS_SETTING,
    TLS_SETTING,
    make_timeout_setting(30.0, "how long to keep trying (default: 30)"),
)

EPILOG = """\
example: copycat member remove c --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003

promote    make a passive member a voter, once it has caught up
demote     make a voter a passive member
remove     remove the member permanently; its id cannot be used again
transfer   transfer leadership to the member; without an ID, to the most up-to-date member

To add a member, start it with `copycat server --join`.

JSON: index, members and passive; for transfer, also leader.

exit status: 0 success, even if nothing had to change; 1 failed (see the message); 2 usage error; 3 the cluster refused,
did not respond, or cannot make the change now.
"""

STATUS_TIMEOUT_SECONDS = 1.0  # per member
TRANSFER_RETRY_SECONDS = 2.0  # after this long, the leader has abandoned the transfer

MEMBERSHIP_CHANGES_BY_NAME = {str(each): each for each in Change if each is not Change.ADD}


async def request_membership_change(options: Namespace, seconds: float) -> ChangeOutcome:
    """Request the membership change or leadership transfer that `options` describes, with a timeout of `seconds`.

    Errors from `change_members` propagate.
    """
    members = parse_member_addresses(options.members)
    addresses = [member.endpoint for member in members]
    transport = TcpTransport(tls=options.tls)
    try:
        request = ChangeRequest(MEMBERSHIP_CHANGES_BY_NAME[options.action], options.member)
        is_reversible = request.change in (Change.PROMOTE, Change.DEMOTE)
        return await change_members(transport, addresses, request, seconds, may_resend=not is_reversible)
    finally:
        await transport.close()


async def transfer_leadership(options: Namespace) -> tuple[ChangeOutcome, str]:
    """Transfer leadership to the member in `options.member`, or to any other member if that is empty.

    The leader only confirms that it has started the transfer, and abandons it if the transferee does not catch up. The
    request is therefore repeated until the leader changes. Errors from `request_change` propagate.

    Returns:
        The response to the last request, and the id of the new leader.

    Raises:
        NoLeaderError: If the transfer does not complete before the timeout. The message gives the reason.
    """
    members = parse_member_addresses(options.members)
    transferee = options.member
    loop = asyncio.get_running_loop()
    deadline = loop.time() + options.timeout
    old_leader = None
    outcome = None
    requested_at = 0.0
    backoff = Backoff(0.1)
    while True:
        cluster = summary(
            await fetch_cluster_status(members, min(STATUS_TIMEOUT_SECONDS, options.timeout), options.tls)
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
                f"transfer {transferee or 'to another member'}: not done within {options.timeout:g} s: "
                f"{_explain_failed_transfer(cluster, transferee)}"
            )
        if leader is not None and (outcome is None or now >= requested_at + TRANSFER_RETRY_SECONDS):
            outcome = await request_membership_change(options, deadline - now)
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


@Subcommand(
    summary="change the membership of a cluster, or transfer leadership",
    settings=SETTINGS,
    epilog=EPILOG,
    arguments=(
        Argument("action", choices=sorted(MEMBERSHIP_CHANGES_BY_NAME), help="the change to make"),
        Argument("member", metavar="ID", nargs="?", default="", help="the member to change"),
        JSON_FLAG,
    ),
)
def member(options: Namespace) -> int:
    """Request the membership change or leadership transfer, and print the result."""
    require_cluster_location(options)
    if not options.member and options.action != Change.TRANSFER:
        raise SettingError(f"name the member to {options.action}: copycat member {options.action} ID")
    if options.action == Change.TRANSFER:
        outcome, leader = asyncio.run(transfer_leadership(options))
        result = {"index": outcome.index, "members": None, "passive": None, "leader": leader}
        return print_result(options, f"{leader} leads", result)
    outcome = asyncio.run(request_membership_change(options, options.timeout))
    configuration = decode_configuration(outcome.configuration)
    members = configuration.members
    passive = configuration.passive
    without = f"; without a vote {', '.join(passive)}" if passive else ""
    text = f"members as of index {outcome.index}: {', '.join(members)}{without}"
    return print_result(options, text, {"index": outcome.index, "members": members, "passive": passive})
