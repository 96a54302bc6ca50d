"""`copycat member`: promotes, demotes or removes a member, or transfers leadership."""

import asyncio
from argparse import Namespace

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
from copycat.io.transport.tcp import TcpTransport
from copycat.raft.inquiry import (
    change_members,
    given_or_temporary_transport,
)
from copycat.raft.protocol.members import Change, ChangeOutcome, ChangeRequest, decode_configuration
from copycat.raft.transfer import transfer_leadership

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

MEMBERSHIP_CHANGES_BY_NAME = {str(each): each for each in Change if each is not Change.ADD}


async def request_membership_change(options: Namespace, seconds: float) -> ChangeOutcome:
    """Request the membership change that `options` describes, with a timeout of `seconds`.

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


async def request_transfer(options: Namespace) -> tuple[ChangeOutcome, str]:
    """Transfer leadership as `options` describes. See `transfer_leadership` for the result and the errors."""
    async with given_or_temporary_transport(None, options.tls) as transport:
        members = parse_member_addresses(options.members)
        return await transfer_leadership(transport, members, options.member, options.timeout)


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
        outcome, leader = asyncio.run(request_transfer(options))
        result = {"index": outcome.index, "members": None, "passive": None, "leader": leader}
        return print_result(options, f"{leader} leads", result)
    outcome = asyncio.run(request_membership_change(options, options.timeout))
    configuration = decode_configuration(outcome.configuration)
    members = configuration.members
    passive = configuration.passive
    without = f"; without a vote {', '.join(passive)}" if passive else ""
    text = f"members as of index {outcome.index}: {', '.join(members)}{without}"
    return print_result(options, text, {"index": outcome.index, "members": members, "passive": passive})
