"""`copycat member`: promotes, demotes or removes a member, or transfers leadership."""

import asyncio
from argparse import Namespace
from collections.abc import Mapping
from typing import Any

from copycat.cli.command import JSON, SOME_MEMBERS, TLS, Argument, SettingError, Subcommand, tell, timeout
from copycat.cli.servers import members_of, named
from copycat.errors import NOT_ALLOWED, AuthenticationError, NoLeaderError
from copycat.io.transport.tcp import TcpTransport
from copycat.raft.inquiry import ask_all, change_members, has_answered, summary
from copycat.raft.protocol.members import Change, ChangeOutcome, ChangeRequest, decode_configuration
from copycat.util.waiting import Backoff

SETTINGS = (
    SOME_MEMBERS,
    TLS,
    timeout(30.0, "how long to keep trying (default: 30)"),
)

EPILOG = """\
example: copycat member remove c --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003

promote    make a passive member a voter, once it has caught up
demote     make a voter a passive member
remove     remove the member permanently; its id cannot be used again
transfer   transfer leadership to the member; without an ID, to the most up-to-date member

To add a member, start it with `copycat server --join`.

JSON: index, members and passive; for transfer, also leader.

exit status: 0 success, even if nothing had to change; 1 failed (see the message); 2 usage error; 3 no response from the
cluster, or it cannot make the change now.
"""

LOOK_SECONDS = 1.0  # per member
AGAIN_SECONDS = 2.0  # after this long, the leader has abandoned the transfer

ACTIONS = {str(each): each for each in Change if each is not Change.ADD}


async def ask(options: Namespace, seconds: float) -> ChangeOutcome:
    """Request the membership change or leadership transfer that `options` describes, with a timeout of `seconds`.

    Errors from `change_members` propagate.
    """
    members = members_of(options.members)
    addresses = [member.endpoint for member in members]
    transport = TcpTransport(tls=options.tls)
    try:
        asked = ChangeRequest(ACTIONS[options.action], options.member)
        return await change_members(transport, addresses, asked, seconds)
    finally:
        await transport.close()


async def transfer(options: Namespace) -> tuple[ChangeOutcome, str]:
    """Transfer leadership to the member in `options.member`, or to any other member if that is empty.

    The leader only confirms that it has started the transfer, and abandons it if the transferee does not catch up. The
    request is therefore repeated until the leader changes. Errors from `request_change` propagate.

    Returns:
        The response to the last request, and the id of the new leader.

    Raises:
        NoLeaderError: If the transfer does not complete before the timeout. The message gives the reason.
    """
    members = members_of(options.members)
    wanted = options.member
    loop = asyncio.get_running_loop()
    deadline = loop.time() + options.timeout
    before = None
    outcome = None
    asked_at = 0.0
    pauses = Backoff(0.1)
    while True:
        cluster = summary(await ask_all(members, min(LOOK_SECONDS, options.timeout), options.tls))
        leader = cluster["leader"]
        if outcome is not None and leader is not None and (leader == wanted if wanted else leader != before):
            return outcome, leader
        _require_welcome(cluster["members"])
        before = before or leader
        now = loop.time()
        if now >= deadline:
            raise NoLeaderError(
                f"transfer {wanted or 'to another member'}: not done within {options.timeout:g} s: "
                f"{_why_not(cluster, wanted)}"
            )
        if leader is not None and (outcome is None or now >= asked_at + AGAIN_SECONDS):
            outcome = await ask(options, deadline - now)
            asked_at = now
        await pauses.pause()


def _require_welcome(members: Mapping[str, Mapping[str, Any]]) -> None:
    """Raise AuthenticationError if no member responded and at least one refused for lack of a certificate."""
    reasons = ["" if has_answered(answer) else answer["unreachable"] for answer in members.values()]
    refusals = [NOT_ALLOWED + reason.partition(NOT_ALLOWED)[2] for reason in reasons if NOT_ALLOWED in reason]
    if refusals and all(reasons):
        raise AuthenticationError(refusals[0])


def _why_not(cluster: Mapping[str, Any], wanted: str) -> str:
    """Return the reason why leadership was not transferred, based on the cluster's status."""
    if cluster["leader"] is None:
        return f"there is no leader: {cluster['why_no_leader']}"
    others = {name: answer for name, answer in cluster["members"].items() if name != cluster["leader"]}
    silent = [
        f"{name} does not answer: {answer['unreachable']}"
        for name, answer in others.items()
        if name == (wanted or name) and not has_answered(answer)
    ]
    reason = "; ".join(silent) or "no other member is both reachable and caught up"
    return f"{cluster['leader']} still leads: {reason}"


@Subcommand(
    summary="change the membership of a cluster, or transfer leadership",
    settings=SETTINGS,
    epilog=EPILOG,
    arguments=(
        Argument("action", choices=sorted(ACTIONS), help="the change to make"),
        Argument("member", metavar="ID", nargs="?", default="", help="the member to change"),
        JSON,
    ),
)
def member(options: Namespace) -> int:
    """Request the membership change or leadership transfer, and print the result."""
    named(options)
    if not options.member and options.action != Change.TRANSFER:
        raise SettingError(f"name the member to {options.action}: copycat member {options.action} ID")
    if options.action == Change.TRANSFER:
        outcome, leader = asyncio.run(transfer(options))
        told = {"index": outcome.index, "members": None, "passive": None, "leader": leader}
        return tell(options, f"{leader} leads", told)
    outcome = asyncio.run(ask(options, options.timeout))
    configuration = decode_configuration(outcome.configuration)
    members = configuration.members
    passive = configuration.passive
    without = f"; without a vote {', '.join(passive)}" if passive else ""
    text = f"members as of index {outcome.index}: {', '.join(members)}{without}"
    return tell(options, text, {"index": outcome.index, "members": members, "passive": passive})
