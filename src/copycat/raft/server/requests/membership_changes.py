"""How the leader changes the configuration: it adds, promotes, demotes and removes members on request.

Source: protocol §2, §8.1; Raft dissertation §4.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from msgspec import Struct

from copycat.errors import (
    ConfigurationError,
)
from copycat.io.transport.transport import Principal, Role
from copycat.raft.core.events import ChangeProposed, Event, LeadershipTransferRequested
from copycat.raft.core.leader import Leader
from copycat.raft.core.progress import Progress
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.members import (
    Change,
    ChangeOutcome,
    ChangeRequest,
    Configuration,
    Member,
    decode_change_request,
    decode_configuration,
)
from copycat.raft.protocol.wire import HEADER_CHANGE_MEMBERS, Tag, encode_msgpack, unpack
from copycat.raft.server.connections import Origin
from copycat.raft.server.requests.reads import CallAfterLeadershipConfirmed

# A learner repeats its promotion request within this time, even over a slow link.
CATCH_UP_RESULT_TTL_SECONDS = 5.0


class MembershipChanges:
    """Handles membership change requests on the leader, and responds once the outcome of each is certain.

    Only one change is in flight at a time. A request that changes nothing succeeds at once, so a client can safely
    retry when it does not know the outcome. A leader that steps down sends no response, because only the next leader
    knows the outcome.

    Args:
        post: Queues an event for the Raft core.
        why_cannot_join: Returns why the software of a joining member is incompatible, or "" if it is compatible.
        confirm: Runs a callback once a quorum has confirmed that this server is still the leader.
        removal_time: Returns the seconds since 1970, or 0 if the feature level does not allow recording them yet.
        prepare_departure: Returns why this leader must keep its vote for now, or "" if it need not.
    """

    def __init__(
        self,
        post: Callable[[Event], None],
        why_cannot_join: Callable[[ChangeRequest], str],
        confirm: CallAfterLeadershipConfirmed,
        removal_time: Callable[[], int],
        prepare_departure: Callable[[], str],
    ) -> None:
        self._prepare_departure = prepare_departure
        self._removal_time = removal_time
        self._post_event = post
        self._why_cannot_join = why_cannot_join
        self._after_leadership_confirmed = confirm
        self._waiters_by_configuration: dict[bytes, list[tuple[Origin, int]]] = {}
        self._catch_up_rounds: dict[str, CatchUpRounds] = {}  # by learner that requests promotion

    def handle_request(self, raft: Raft, origin: Origin, frame: bytes) -> None:
        """Start or refuse the membership change or leadership transfer that a CHANGE_MEMBERS frame requests.

        Raises:
            ProtocolError: When the frame is malformed.
        """
        request, change = decode_change_frame(frame)
        membership = raft.membership
        configuration = decode_configuration(membership.body)
        try:
            if change.change == Change.TRANSFER:
                self._transfer_leadership(raft, origin, request, change.member)
                return
            if change.change == Change.ADD and (join_refusal := self._why_cannot_join(change)):
                raise ConfigurationError(join_refusal)
            wanted = apply_membership_change(configuration, change)
        except ConfigurationError as error:
            # While the configuration is uncommitted, another leader may decide differently.
            is_certain = membership.index <= raft.commit_index
            refusal = ChangeOutcome(error=str(error), is_final=is_certain)
            self._after_leadership_confirmed(origin, partial(_send_outcome, origin, request, refusal))
            return
        if wanted is configuration or wanted == configuration:
            if membership.index <= raft.commit_index:
                done = ChangeOutcome(index=membership.index, configuration=membership.body)
                self._after_leadership_confirmed(origin, partial(_send_outcome, origin, request, done))
            else:
                self._waiters_by_configuration.setdefault(membership.body, []).append((origin, request))
            return
        if change.change == Change.PROMOTE and (why := self._why_not_promotable(raft, change.member)):
            _send_outcome(origin, request, ChangeOutcome(error=why))
            return
        loses_vote = change.change in (Change.REMOVE, Change.DEMOTE) and change.member == raft.member_id
        if loses_vote and (why := self._prepare_departure()):
            _send_outcome(origin, request, ChangeOutcome(error=why))
            return
        body = _with_removal_time(configuration, wanted, self._removal_time()).encode()
        self._waiters_by_configuration.setdefault(body, []).append((origin, request))
        self._post_event(ChangeProposed(body))

    def refuse(self, origin: Origin, request: int, why: str) -> None:
        """Send a client a final refusal of its membership change request."""
        _send_outcome(origin, request, ChangeOutcome(error=why, is_final=True))

    def on_change_refused(self, body: bytes, reason: str) -> None:
        """Send the waiting clients the reason why the Raft core refused to append the configuration `body`."""
        self._notify_waiters(body, ChangeOutcome(error=reason))

    def on_change_applied(self, index: int, body: bytes) -> None:
        """Report success to the clients that wait for the configuration `body`, which is now committed."""
        self._notify_waiters(body, ChangeOutcome(index=index, configuration=body))

    def stop_leading(self, raft: Raft) -> None:
        """Drop the pending requests after stepping down, so that their clients retry at the next leader.

        Requests for an already committed change are retained, and still get their response.
        """
        membership = raft.membership
        certain = self._waiters_by_configuration.get(membership.body) if membership.index <= raft.commit_index else None
        self._waiters_by_configuration = {membership.body: certain} if certain is not None else {}
        self._catch_up_rounds.clear()

    def _why_not_promotable(self, raft: Raft, name: str) -> str | None:
        """Return why the learner `name` cannot be promoted to a voter yet, or None if it has caught up.

        A voter that does not keep up with the log would delay commits.
        """
        role = raft.role
        members = role.members if isinstance(role, Leader) else {}
        self._catch_up_rounds = {each: rounds for each, rounds in self._catch_up_rounds.items() if each in members}
        progress = members.get(name)
        if progress is None or not progress.reachable:
            return f"{name} is not connected"
        rounds = self._catch_up_rounds.get(name)
        if rounds is None or rounds.progress is not progress:
            rounds = self._catch_up_rounds[name] = CatchUpRounds(progress)
        held = progress.match_index
        last = raft.log.last_index
        keeps_up = held >= last or rounds.has_recently_caught_up
        rounds.start_round(last, raft.config.election_timeout_ms / 2000)
        if progress.probing or progress.outgoing_snapshot is not None or progress.is_recovering or not keeps_up:
            return f"{name} has not caught up yet: it holds entries up to {held} of {last}"
        return None

    def _transfer_leadership(self, raft: Raft, origin: Origin, request: int, name: str) -> None:
        if name and name not in raft.voters:
            raise ConfigurationError(f"{name} cannot lead: members with a vote are {', '.join(raft.voters)}")
        index = raft.commit_index

        def start_transfer() -> None:
            if name != raft.member_id:
                self._post_event(LeadershipTransferRequested(name or None))
            _send_outcome(origin, request, ChangeOutcome(index=index))

        self._after_leadership_confirmed(origin, start_transfer)

    def _notify_waiters(self, body: bytes, outcome: ChangeOutcome) -> None:
        for origin, request in self._waiters_by_configuration.pop(body, []):
            _send_outcome(origin, request, outcome)


class CatchUpRounds(Struct):
    """Measures whether a learner keeps up with a growing log well enough to be promoted to a voter.

    A round starts when the learner requests promotion, and lasts half an election timeout. The learner passes if, by
    the end of the round, it has durably stored every entry that existed when the round started. It does not have to
    reach the current end of the log. A learner that passes would delay a commit by about one round at most.

    Source: Raft dissertation §4.2.1.
    """

    progress: Progress
    is_round_running: bool = False
    last_success_at: float | None = None  # end time of the latest round, or None if it failed

    def start_round(self, last_index: int, seconds: float) -> None:
        """Start a round in which the learner must reach `last_index` within `seconds`, unless a round is running."""
        if not self.is_round_running:
            self.is_round_running = True
            asyncio.get_running_loop().call_later(seconds, self._finish_round, last_index)

    def _finish_round(self, last_index: int) -> None:
        self.is_round_running = False
        kept_up = self.progress.match_index >= last_index
        self.last_success_at = asyncio.get_running_loop().time() if kept_up else None

    @property
    def has_recently_caught_up(self) -> bool:
        """Whether the learner passed the latest catch-up round, and that round ended recently."""
        return (
            self.last_success_at is not None
            and asyncio.get_running_loop().time() < self.last_success_at + CATCH_UP_RESULT_TTL_SECONDS
        )


def apply_membership_change(configuration: Configuration, change: ChangeRequest) -> Configuration:
    """Return the configuration that results from applying `change` to `configuration`.

    Raises:
        ConfigurationError: When the change is not valid.
    """
    if change.change == Change.ADD:
        return _with_new_member(configuration, change)
    if change.change == Change.PROMOTE:
        return configuration.with_promoted(change.member)
    if change.change == Change.DEMOTE:
        return configuration.with_demoted(change.member)
    return configuration.without(change.member)


def _with_removal_time(before: Configuration, after: Configuration, now: int) -> Configuration:
    """Return the configuration `after`, with `now` as the removal time of each member that this change removes.

    If `now` is 0, no time is recorded. A member that was removed at a lower feature level gets the time at which its
    first replacement is added.
    """
    ids = {each.id for each in before.all_members}
    names = [each for each in after.removed if each in ids]
    for added in {each.id for each in after.all_members} - ids:
        predecessor = Principal(Role.MEMBER, added.rpartition(".")[0], "")
        if predecessor.is_member(added) and not any(map(predecessor.is_member, ids)):
            names += filter(predecessor.is_member, after.removed)
    return after.with_removal_times(dict.fromkeys(names, now) | after.removal_times) if now else after


ENCODED_MEMBER_BYTES_MAX = 512
"""The maximum combined size of a new member's id, address and incarnation. A host name has up to 253 bytes."""

CONFIGURATION_BYTES_MAX = 128 << 10
"""The maximum size of an encoded cluster configuration.

Every member stores the configuration in its metadata and in each snapshot header, which are limited to 1 MiB.
"""


def _with_new_member(configuration: Configuration, change: ChangeRequest) -> Configuration:
    """Return `configuration` with the requested member added as a learner.

    The result is validated, because a configuration that cannot be stored or parsed would halt every member.

    Raises:
        ConfigurationError: When the member cannot be added.
    """
    if len(change.member.encode()) + len(change.incarnation) > ENCODED_MEMBER_BYTES_MAX:
        raise ConfigurationError(
            f"member {change.member!r:.50} takes more than {ENCODED_MEMBER_BYTES_MAX} bytes: give a shorter id or "
            "address"
        )
    member = Member.parse(change.member)
    if Member.parse(str(member)) != member:
        raise ConfigurationError(f"member {change.member!r} has no usable address: write it as id=host:port")
    wanted = configuration.added(member, change.incarnation)
    if wanted is not configuration and len(wanted.encode()) > CONFIGURATION_BYTES_MAX:
        raise ConfigurationError(
            f"the list of members would take more than {CONFIGURATION_BYTES_MAX} bytes: remove members first"
        )
    return wanted


def decode_change_frame(frame: bytes) -> tuple[int, ChangeRequest]:
    """Decode a CHANGE_MEMBERS frame into its request id and the requested change.

    Raises:
        ProtocolError: When the frame is malformed.
    """
    _, request = unpack(HEADER_CHANGE_MEMBERS, frame)
    return request, decode_change_request(frame[HEADER_CHANGE_MEMBERS.size :])


def _send_outcome(origin: Origin, request: int, outcome: ChangeOutcome) -> None:
    origin.send(HEADER_CHANGE_MEMBERS.pack(Tag.MEMBERS_CHANGED, request) + encode_msgpack(outcome))
