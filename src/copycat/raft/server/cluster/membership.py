"""Cluster membership: how this member joins and leaves, and how the leader changes the configuration.

A new member joins as a learner, and is promoted to a voter once it has caught up.

Source: protocol §2, §8.1, §10.9; Raft dissertation §3.10, §4.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial

from msgspec import Struct

from copycat.errors import (
    NOT_ALLOWED_MESSAGE_PREFIX,
    ConfigurationError,
    CopycatError,
    ForeignDirectoryError,
    HandshakeError,
)
from copycat.io.transport.transport import Principal, Role, Transport
from copycat.raft.core.events import ChangeProposed, Event, LeadershipTransferRequested
from copycat.raft.core.leader import Leader
from copycat.raft.core.membership_log import Membership
from copycat.raft.core.progress import Progress
from copycat.raft.core.raft import Raft
from copycat.raft.inquiry import CLIENT_HELLO, change_members
from copycat.raft.protocol.members import (
    Change,
    ChangeOutcome,
    ChangeRequest,
    Configuration,
    Hello,
    Member,
    decode_change_request,
    decode_configuration,
    decode_hello,
    encode_hello,
)
from copycat.raft.protocol.rights import MEMBER_PREFIX
from copycat.raft.protocol.wire import HEADER_CHANGE_MEMBERS, Tag, encode_msgpack, unpack
from copycat.raft.server.connections import Origin, Peers
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
from copycat.raft.server.requests.reads import CallAfterLeadershipConfirmed
from copycat.raft.server.storage.directory import Directory
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

HELLO_TIMEOUT_SECONDS = 1.0
REMOVAL_GRACE_SECONDS = 1.0  # a removed member stays connected this long, to learn of its removal


class OwnMembership:
    """Manages this member's own membership: joining as a learner, promotion to voter, and leaving.

    It also applies the configurations in the log to this member, and performs leadership transfers.

    Args:
        leader_changed: An event that is set whenever the leader may have changed.
        on_cluster_formed: Starts the driver, once the cluster is known.
        fail: Halts the member with an error.
        disconnect_removed: Closes the inbound connections of removed members.
        disconnect_replaced: Closes the connections of clients that use the old certificate of a replaced member.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        directory: Directory,
        peers: Peers,
        transport: Transport,
        leader_changed: asyncio.Event,
        on_cluster_formed: Callable[[], None],
        fail: Callable[[BaseException], None],
        disconnect_removed: Callable[[], None],
        disconnect_replaced: Callable[[], None],
    ) -> None:
        self._identity = identity
        self._directory = directory
        self._peers = peers
        self._transport = transport
        self._leader_changed = leader_changed
        self._on_cluster_formed = on_cluster_formed
        self._fail = fail
        self._disconnect_removed = disconnect_removed
        self._disconnect_replaced = disconnect_replaced
        self._driver: Driver | None = None  # set once the cluster has formed
        self.is_leaving = False

    @property
    def _own_id(self) -> str:
        return self._identity.member.id

    # -- joining and leaving -----------------------------------------------------------------------------------------

    async def join(self, *, vote: bool) -> None:
        """Join the cluster as a learner and start the driver. If `vote` is true, then request promotion to voter."""
        identity = self._identity
        try:
            outcome = await self._request_change(
                ChangeRequest.for_joining(identity.member, identity.incarnation, identity.levels), None
            )
            configuration = decode_configuration(outcome.configuration)
            identity.cluster_id = configuration.cluster_id
            identity.is_joining = False
            identity.apply_configuration(configuration)
            identity.awaits_promotion = vote
            self._on_cluster_formed()
            self._peers.start()
            await self.request_promotion()
        except ConfigurationError as error:
            self._fail(error)

    async def require_same_cluster(self) -> None:
        """Check that this member's data directory belongs to the cluster that the member was told to join.

        This asks the servers in the startup arguments for their cluster id. The check is skipped if the data directory
        already knows one of those servers.

        Raises:
            ForeignDirectoryError: When one of the servers belongs to a different cluster than the data directory.
        """
        identity = self._identity
        others = [member for member in identity.configured if member.id != self._own_id]
        removed = [] if identity.raft is None else decode_configuration(identity.raft.membership.body).removed
        # If the arguments name a current or removed member of this cluster, they may simply be outdated. Another
        # cluster may use those addresses by now.
        if any(member.id in (*identity.ids, *removed) for member in others):
            return
        for member in others:
            cluster_id = (await self._fetch_hello(member)).cluster_id
            if cluster_id not in (b"", identity.cluster_id):
                raise ForeignDirectoryError(
                    f"{self._own_id}'s directory belongs to cluster {identity.short_cluster_id} of "
                    f"{', '.join(identity.ids)}, and {member} to cluster {cluster_id.hex()[:8]}, which is to be "
                    "joined: join with an empty directory"
                )

    async def require_not_stale_directory_copy(self) -> None:
        """Check at startup that this member is not running on an old copy of its data directory.

        The check applies only if the directory lists this member as the only voter. Other members may have joined since
        the copy was made. To find out, this method contacts the servers that the startup arguments list but the log
        does not.

        Raises:
            ForeignDirectoryError: When one of those servers has joined this cluster, so the directory is outdated.
        """
        identity = self._identity
        # This runs before any client is served.
        if identity.voters == [identity.member]:
            unknown = [each for each in identity.configured if each.id not in (*identity.ids, *identity.removed)]
            for hello in await asyncio.gather(*map(self._fetch_hello, unknown)):
                identity.check_not_stale_directory_copy(hello)

    async def _fetch_hello(self, member: Member) -> Hello:
        """Connect to `member` as a client and return its hello, or an empty hello if it does not respond."""
        try:
            connection = await self._transport.connect(
                member.endpoint, CLIENT_HELLO, lambda *_: None, timeout=HELLO_TIMEOUT_SECONDS
            )
            connection.close()
            return decode_hello(connection.peer_hello)
        except (CopycatError, OSError):
            return Hello(role="member")

    async def request_promotion(self) -> None:
        """Ask the leader to promote this learner to a voter, and retry until the promotion succeeds."""
        pauses = Backoff(1.0)
        while self._identity.awaits_promotion:
            try:
                await self._request_change(ChangeRequest(Change.PROMOTE, self._own_id), None)
                return
            except ConfigurationError as error:
                # Retry even after a final refusal. The leader sends such a refusal when its log contains the removal of
                # this member, but that entry may still be overwritten. If the removal is committed, this member learns
                # of it in a handshake.
                _log.warning("%s gets no vote: %s", self._own_id, error, extra={"member": self._own_id})
                await pauses.pause()

    async def leave(self, timeout: float) -> None:
        """Ask the leader to remove this member permanently. This raises the same errors as `change_members`."""
        self.is_leaving = True
        try:
            await self._request_change(ChangeRequest(Change.REMOVE, self._own_id), timeout)
        except BaseException:
            self.is_leaving = False
            raise

    async def _request_change(self, change: ChangeRequest, timeout: float | None) -> ChangeOutcome:
        known = self._identity.members if self._identity.is_formed else self._identity.configured
        chosen = [member for member in known if self._identity.is_formed or member.id != self._own_id]
        addresses = [member.endpoint for member in chosen]
        return await change_members(self._transport, addresses, change, timeout, self._record_why_change_pending)

    def _record_why_change_pending(self, why: str) -> None:
        """Record why this member's membership request is still pending, for the status report.

        Raises:
            ConfigurationError: When this member was removed while it was joining, or its certificate is refused.
        """
        self._identity.why_membership_change_pending = why
        # Servers refuse the certificate of a removed member, so its request never gets the leader's final answer.
        if (
            self._identity.is_joining
            and f"{NOT_ALLOWED_MESSAGE_PREFIX}{MEMBER_PREFIX}{self._own_id} has left the cluster" in why
        ):
            if "has left the cluster since certificate" in why:  # before a restore, which made the id free again
                raise ConfigurationError(f"{self._own_id} cannot join with its certificate: {why}")
            raise ConfigurationError(
                f"{self._own_id} was removed before it had finished joining: join under another id, with an empty "
                "directory"
            )

    # -- changes from the log ----------------------------------------------------------------------------------------

    def attach_driver(self, driver: Driver) -> None:
        """Attach the driver once the cluster has formed. From now on, the configuration comes from the log."""
        self._driver, self._identity.raft = driver, driver.raft
        self.on_levels_raised(driver.executor.context.levels)  # the levels of the initial snapshot

    def _save_metadata(self, job: Callable[[], None]) -> None:
        """Queue a metadata write. Before the cluster has formed there is nothing to persist, so the job is dropped."""
        if self._driver is not None:
            self._driver.save_metadata(job)

    def on_membership_changed(self, raft: Raft, membership: Membership) -> None:
        """Apply a new configuration from the log: persist it for the next start, and dial any new members."""
        self._identity.apply_configuration(decode_configuration(membership.body))
        self._identity.record_removals(ids_of_removed_members(raft))
        self._disconnect_replaced()  # before the acknowledgement, after which the leader trusts this member's clients
        self._save_metadata(self._directory.make_save_members_job(self._identity))
        self._peers.start()

    def on_levels_raised(self, levels: Mapping[str, int]) -> None:
        """Record and persist the active feature levels, so that an older release cannot open this directory."""
        self._identity.active_levels = levels
        if levels:
            self._save_metadata(self._directory.make_save_feature_levels_job(levels))

    def on_membership_committed(self, index: int, body: bytes) -> None:
        """Handle a committed configuration: record promotions and removals, and halt if this member was removed."""
        configuration = decode_configuration(body)
        self._identity.record_removals(configuration.removed)
        if self._identity.awaits_promotion and self._own_id in [member.id for member in configuration.voter_members]:
            self._identity.awaits_promotion = False
            self._save_metadata(self._directory.make_save_members_job(self._identity))
        asyncio.get_running_loop().call_later(REMOVAL_GRACE_SECONDS, self._drop_removed_members)
        if self._own_id in configuration.removed and not self.is_leaving:
            self._fail(
                ForeignDirectoryError(
                    f"{self._own_id} was removed from cluster {self._identity.short_cluster_id} at index {index}: its "
                    "directory is no longer needed; to come back, join under another id with an empty one"
                )
            )

    def _drop_removed_members(self) -> None:
        """Disconnect from removed members, after they have had time to learn of their removal."""
        self._peers.stop_dialling_removed()
        self._disconnect_removed()

    def on_address_changed(self, name: str) -> None:
        """Log the new address of member `name`, and send the updated addresses to this server's clients."""
        place = self._identity.addresses.announced[name]
        if place != self._identity.addresses.recorded.get(name):
            _log.info("%s is at %s now", name, place.address, extra={"member": name, "address": place.address})
        if self._driver is not None:
            self._driver.requests.announce_leader()

    # -- rolled-back data directories --------------------------------------------------------------------------------

    def save_process_starts(self) -> None:
        """Persist the latest known start counter of each member."""
        self._save_metadata(self._directory.make_save_process_starts_job(self._identity))

    def handle_directory_rollback(self, hello: Hello, why: str) -> None:
        """Handle the discovery that this member's data directory was rolled back to an older copy.

        The member stops voting until a leader has caught it up. The member also corrects its start counter (the number
        of times that it was started), and announces the new value to its peers.
        """
        identity = self._identity
        driver = self._driver
        if driver is None:
            return
        acknowledged = hello.vouched.get(self._own_id)
        driver.report_rollback(acknowledged.term if acknowledged is not None else 0)
        identity.advance_start_counter(hello)
        driver.save_metadata(self._directory.make_save_process_starts_job(identity, outdated=True))
        self._peers.broadcast(bytes([Tag.IDENTITY]) + encode_hello(identity.hello()))
        _log.warning(
            "%s: the data in %s is an older copy, or lacks what was there: %s. It has no vote until a leader has given "
            "it all it lacks. Nothing needs to be done, unless no leader is elected, for which a majority of members "
            "without such data is needed; then see `copycat repair`. Do not put back copies: let new members join",
            self._own_id,
            self._directory.path,
            why,
            extra={"member": self._own_id, "told_by": hello.member_id},
        )

    # -- leadership transfer -----------------------------------------------------------------------------------------

    async def transfer_leadership(self, member: str | None, seconds: float) -> bool:
        """Start a leadership transfer, and wait up to `seconds` for this server to step down.

        Args:
            member: The id of the transferee. None selects the most up-to-date voter.

        Returns:
            Whether this server is no longer the leader.
        """
        driver = self._driver
        if driver is None or not self._is_leader(driver):
            return True
        if not any(map(self._peers.is_up, driver.raft.other_voters)):
            return False
        driver.post(LeadershipTransferRequested(member))
        try:
            async with asyncio.timeout(seconds):
                while self._is_leader(driver):
                    self._leader_changed.clear()
                    await self._leader_changed.wait()
        except TimeoutError:
            pass
        return not self._is_leader(driver)

    def notify_leader_changed(self) -> None:
        """Wake the tasks that wait for a change of leader."""
        self._leader_changed.set()

    def _is_leader(self, driver: Driver) -> bool:
        return driver.is_running and driver.raft.is_leader


def ids_of_removed_members(raft: Raft) -> tuple[str, ...]:
    """Return the ids of the removed members, according to the latest committed configuration."""
    return tuple(decode_configuration(raft.memberships.at(raft.commit_index).body).removed)


def check_is_member(raft: Raft, hello: Hello) -> None:
    """Reject the peer that sent the handshake message `hello` if that peer is certainly not a member.

    A peer is accepted if this server's committed or latest configuration lists it. A peer with a newer configuration
    than this server's committed one is accepted too.

    Raises:
        HandshakeError: When the peer is not a member.
    """
    certain = raft.memberships.at(raft.commit_index)
    is_known = hello.member_id in certain.members or hello.member_id in raft.membership.members
    # This detects a removed member even after its id has dropped off the list of recent removals. A member that has
    # just joined and has no log yet may be rejected too, but only until its addition reaches this server's log.
    if not is_known and 0 <= hello.list_index <= certain.index:
        raise HandshakeError(
            f"{hello.member_id} is not among the members as of index {certain.index}: if it was removed, its directory "
            "is no longer needed; to come back, join under another id with an empty one"
        )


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
    """

    def __init__(
        self,
        post: Callable[[Event], None],
        why_cannot_join: Callable[[ChangeRequest], str],
        confirm: CallAfterLeadershipConfirmed,
        removal_time: Callable[[], int],
    ) -> None:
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
    """Return `after` with the time `now` for the member that it removes, unless `now` is 0.

    A member that was removed at a lower feature level gets the time at which its first replacement is added.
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
