"""This member's own membership: how it joins, leaves and hands over the leadership.

A new member joins as a learner, and is promoted to a voter once it has caught up. The leader's side is in
`requests.membership_changes`.

Source: protocol §2, §8.1, §10.9; Raft dissertation §3.10, §4.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping

from copycat.errors import (
    NOT_ALLOWED_MESSAGE_PREFIX,
    ConfigurationError,
    CopycatError,
    ForeignDirectoryError,
    HandshakeError,
)
from copycat.io.transport.transport import Transport
from copycat.raft.core.events import LeadershipTransferRequested
from copycat.raft.core.membership_log import Membership
from copycat.raft.core.raft import Raft
from copycat.raft.inquiry import CLIENT_HELLO, change_members
from copycat.raft.protocol.members import (
    Change,
    ChangeOutcome,
    ChangeRequest,
    Hello,
    Member,
    decode_configuration,
    decode_hello,
    encode_hello,
)
from copycat.raft.protocol.rights import MEMBER_PREFIX
from copycat.raft.protocol.wire import Tag
from copycat.raft.server.connections import Peers
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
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
        except CopycatError, OSError:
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
                _log.warning(
                    "%s was not promoted to a voter, and asks again: %s",
                    self._own_id,
                    error,
                    extra={"member": self._own_id},
                )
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
            self._driver.metadata.save(job)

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
        if self._own_id not in configuration.removed:
            return
        if self.is_leaving and self._driver is not None:
            self._driver.has_left = True
        elif not self.is_leaving:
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
        driver.metadata.save(self._directory.make_save_process_starts_job(identity, outdated=True))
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
