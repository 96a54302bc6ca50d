"""The membership of the cluster: how this member joins and leaves, and how a leader changes the members.

Source: protocol §2, §8.1, §10.9; Raft dissertation §3.10, §4.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial

from msgspec import Struct

from copycat.errors import NOT_ALLOWED, ConfigurationError, CopycatError, ForeignDirectoryError, HandshakeError
from copycat.io.transport.transport import Transport
from copycat.raft.core.events import ChangeProposed, Event, TransferRequested
from copycat.raft.core.leader import Leader
from copycat.raft.core.member_lists import Membership
from copycat.raft.core.progress import Progress
from copycat.raft.core.raft import Raft
from copycat.raft.inquiry import HELLO, change_members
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
from copycat.raft.protocol.wire import HEADER_CHANGE, Tag, encode_msgpack, unpack
from copycat.raft.server.connections import Origin, Peers
from copycat.raft.server.directory import Directory
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
from copycat.raft.server.reads import Confirm
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

ASK_SECONDS = 1.0
PARTING_SECONDS = 1.0  # how long a link to a removed member is kept, on which it learns of its removal


class OwnMembership:
    """This member's place in its cluster: it joins, gets a vote, leaves, and follows the list of members in the log.

    Args:
        form: starts the driver of a cluster that is known now.
        changed: set whenever who leads may have changed.
        fail: ends the member.
        hang_up_on_removed: breaks off calls.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        directory: Directory,
        peers: Peers,
        transport: Transport,
        changed: asyncio.Event,
        form: Callable[[], None],
        fail: Callable[[BaseException], None],
        hang_up_on_removed: Callable[[], None],
    ) -> None:
        self._identity = identity
        self._directory = directory
        self._peers = peers
        self._transport = transport
        self._changed = changed
        self._form = form
        self._fail = fail
        self._hang_up_on_removed = hang_up_on_removed
        self._driver: Driver | None = None  # once the cluster has formed
        self.is_leaving = False

    @property
    def _own_id(self) -> str:
        return self._identity.member.id

    # -- joining and leaving -----------------------------------------------------------------------------------------

    async def join(self, *, vote: bool) -> None:
        """Join the cluster, take part, and ask for a vote until there is one."""
        identity = self._identity
        try:
            outcome = await self._ask(
                ChangeRequest.to_add(identity.member, identity.incarnation, identity.levels), None
            )
            configuration = decode_configuration(outcome.configuration)
            identity.cluster_id = configuration.cluster_id
            identity.joins = False
            identity.configure(configuration)
            identity.awaits_vote = vote
            self._form()
            self._peers.start()
            await self.get_vote()
        except ConfigurationError as error:
            self._fail(error)

    async def require_same_cluster(self) -> None:
        """If a member that is to join already belongs to a cluster, make sure that it is the same one.

        The arguments of a start stay the same while members come and go, so all that they name may have left, and
        another cluster may have their addresses. They are asked for their cluster only if none of them ever was a
        member. Raises: ForeignDirectoryError.
        """
        identity = self._identity
        strangers = [member for member in identity.configured if member.id != self._own_id]
        removed = [] if identity.raft is None else decode_configuration(identity.raft.membership.body).removed
        if any(member.id in (*identity.ids, *removed) for member in strangers):
            return
        for member in strangers:
            cluster_id = (await self._hello_of(member)).cluster_id
            if cluster_id not in (b"", identity.cluster_id):
                raise ForeignDirectoryError(
                    f"{self._own_id}'s directory belongs to cluster {identity.cluster_name} of "
                    f"{', '.join(identity.ids)}, and {member} to cluster {cluster_id.hex()[:8]}, which is to be "
                    "joined: join with an empty directory"
                )

    async def require_not_outgrown(self) -> None:
        """Before the only voter takes a client, ask those that its arguments name and its log does not: they may have
        joined since its directory was copied. Raises: ForeignDirectoryError.
        """
        identity = self._identity
        if identity.voters == [identity.member]:
            strangers = [each for each in identity.configured if each.id not in (*identity.ids, *identity.removed)]
            for hello in await asyncio.gather(*map(self._hello_of, strangers)):
                identity.check_not_outgrown(hello)

    async def _hello_of(self, member: Member) -> Hello:
        """Return what this member says of itself to a client; nothing if it does not answer."""
        try:
            connection = await self._transport.connect(member.endpoint, HELLO, lambda *_: None, timeout=ASK_SECONDS)
            connection.close()
            return decode_hello(connection.peer_hello)
        except (CopycatError, OSError):
            return Hello(role="member")

    async def get_vote(self) -> None:
        """Ask for the vote that this member is to have, until it has one.

        A leader that refuses knows of this member's removal, which may still be taken back: once that is certain, the
        members say so themselves.
        """
        pauses = Backoff(1.0)
        while self._identity.awaits_vote:
            try:
                await self._ask(ChangeRequest(Change.PROMOTE, self._own_id), None)
                return
            except ConfigurationError as error:
                _log.warning("%s gets no vote: %s", self._own_id, error, extra={"member": self._own_id})
                await pauses.pause()

    async def leave(self, timeout: float) -> None:
        """Leave for good. Raises: as `change_members`."""
        self.is_leaving = True
        try:
            await self._ask(ChangeRequest(Change.REMOVE, self._own_id), timeout)
        except BaseException:
            self.is_leaving = False
            raise

    async def _ask(self, asked: ChangeRequest, timeout: float | None) -> ChangeOutcome:
        known = self._identity.members if self._identity.is_formed else self._identity.configured
        chosen = [member for member in known if self._identity.is_formed or member.id != self._own_id]
        addresses = [member.endpoint for member in chosen]
        return await change_members(self._transport, addresses, asked, timeout, self._delayed)

    def _delayed(self, why: str) -> None:
        """Note why a request is not done yet. Raises ConfigurationError if this member was removed while it joined."""
        self._identity.delay = why
        # Servers refuse the certificate of a removed member, so its request never gets the leader's final answer.
        if self._identity.joins and f"{NOT_ALLOWED}{MEMBER_PREFIX}{self._own_id} has left the cluster" in why:
            raise ConfigurationError(
                f"{self._own_id} was removed before it had finished joining: join under another id, with an empty "
                "directory"
            )

    # -- what the log says -------------------------------------------------------------------------------------------

    def take_part(self, driver: Driver) -> None:
        """The cluster has formed, and this driver knows from now on what the log says."""
        self._driver, self._identity.raft = driver, driver.raft
        self.levels_raised(driver.executor.context.levels)  # of the snapshot that it begins with

    def _save(self, job: Callable[[], None]) -> None:
        """Have metadata written. Before there is a cluster, there is nothing to be remembered."""
        if self._driver is not None:
            self._driver.save(job)

    def members_changed(self, raft: Raft, membership: Membership) -> None:
        """The log has another list of members: dial them, and remember them for the next start."""
        self._identity.configure(decode_configuration(membership.body))
        self._identity.note_removed(certainly_removed(raft))
        self._save(self._directory.save_members(self._identity))
        self._peers.start()

    def levels_raised(self, levels: Mapping[str, int]) -> None:
        """These levels are in force: store them, so that a release that knows less does not start with this
        directory."""
        self._identity.in_force = levels
        if levels:
            self._save(self._directory.save_levels(levels))

    def members_committed(self, index: int, body: bytes) -> None:
        """A list of members is committed. If this member was removed by it, it stops."""
        configuration = decode_configuration(body)
        self._identity.note_removed(configuration.removed)
        if self._identity.awaits_vote and self._own_id in [member.id for member in configuration.active_members]:
            self._identity.awaits_vote = False
            self._save(self._directory.save_members(self._identity))
        asyncio.get_running_loop().call_later(PARTING_SECONDS, self._part)
        if self._own_id in configuration.removed and not self.is_leaving:
            self._fail(
                ForeignDirectoryError(
                    f"{self._own_id} was removed from cluster {self._identity.cluster_name} at index {index}: its "
                    "directory is no longer needed; to come back, join under another id with an empty one"
                )
            )

    def _part(self) -> None:
        """Disconnect removed members: they have had time to learn of their removal."""
        self._peers.forget_others()
        self._hang_up_on_removed()

    def member_moved(self, name: str) -> None:
        """A member has announced another address: let the clients of this one know."""
        place = self._identity.addresses.announced[name]
        if place != self._identity.addresses.recorded.get(name):
            _log.info("%s is at %s now", name, place.address, extra={"member": name, "address": place.address})
        if self._driver is not None:
            self._driver.requests.announce()

    # -- data that went back -----------------------------------------------------------------------------------------

    def save_starts(self) -> None:
        """Remember the members' latest starts for the next start."""
        self._save(self._directory.save_starts(self._identity))

    def outdated(self, hello: Hello, why: str) -> None:
        """Give up this member's vote until a leader has refilled it, and tell the others which start this is."""
        identity = self._identity
        driver = self._driver
        if driver is None:
            return
        acknowledged = hello.vouched.get(self._own_id)
        driver.outdated(acknowledged.term if acknowledged is not None else 0)
        identity.count_past(hello)
        driver.save(self._directory.save_starts(identity, outdated=True))
        self._peers.send_all(bytes([Tag.IDENTITY]) + encode_hello(identity.hello()))
        _log.warning(
            "%s: the data in %s is an older copy, or lacks what was there: %s. It has no vote until a leader has given "
            "it all it lacks. Nothing needs to be done, unless no leader is elected, for which a majority of members "
            "without such data is needed; then see `copycat repair`. Do not put back copies: let new members join",
            self._own_id,
            self._directory.path,
            why,
            extra={"member": self._own_id, "told_by": hello.member_id},
        )

    # -- letting another lead ----------------------------------------------------------------------------------------

    async def hand_over(self, member: str | None, seconds: float) -> bool:
        """Let `member` lead, or the most up-to-date one for None. Returns whether this server leads no more."""
        driver = self._driver
        if driver is None or not self._leads(driver):
            return True
        if not any(map(self._peers.is_up, driver.raft.electors)):
            return False
        driver.post(TransferRequested(member))
        try:
            async with asyncio.timeout(seconds):
                while self._leads(driver):
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            pass
        return not self._leads(driver)

    def leader_changed(self) -> None:
        """Another member may lead now, or none: wake those that wait for that."""
        self._changed.set()

    def _leads(self, driver: Driver) -> bool:
        return driver.is_running and driver.raft.is_leader


def certainly_removed(raft: Raft) -> tuple[str, ...]:
    """The ids of removed members, as far as this member knows for certain."""
    return tuple(decode_configuration(raft.memberships.at(raft.commit_index).body).removed)


def check_belongs(raft: Raft, hello: Hello) -> None:
    """Make sure that this hello is from a member, or from one that may have joined since this member's last news.

    It is neither if its own list of members is no newer than a committed one that lacks it: so a removed member is
    known even when its id is forgotten. One that has just joined, and has no log yet, may be mistaken for it, but
    only until this member's log has the change. Raises HandshakeError.
    """
    certain = raft.memberships.at(raft.commit_index)
    is_known = hello.member_id in certain.members or hello.member_id in raft.membership.members
    if not is_known and 0 <= hello.list_index <= certain.index:
        raise HandshakeError(
            f"{hello.member_id} is not among the members as of index {certain.index}: if it was removed, its directory "
            "is no longer needed; to come back, join under another id with an empty one"
        )


ASKED_AGAIN_S = 5.0  # within this, a member that wants a vote has asked again, even on a slow link


class MembershipChanges:
    """Changes of members that clients have asked this leader for, each until its outcome is certain.

    One is under way at a time. A request that changes nothing is answered at once, so a client that does not know
    whether it succeeded asks again. A leader that steps down answers nothing: the outcome is open, and the next one
    knows it. `post` takes the core's events.

    Args:
        why_not_to_add: why a member cannot be added, because of what it runs; "" when it can.
        confirm: see there.
    """

    def __init__(
        self, post: Callable[[Event], None], why_not_to_add: Callable[[ChangeRequest], str], confirm: Confirm
    ) -> None:
        self._post = post
        self._why_not_to_add = why_not_to_add
        self._confirm = confirm
        self._waiting: dict[bytes, list[tuple[Origin, int]]] = {}  # by the body of the entry
        self._rounds: dict[str, CatchUpRounds] = {}  # of each member that is to have a vote

    def ask(self, raft: Raft, origin: Origin, frame: bytes) -> None:
        """Begin what a client's frame asks for, or refuse it. Raises ProtocolError for a frame that cannot be read."""
        request, asked = read_change(frame)
        membership = raft.membership
        configuration = decode_configuration(membership.body)
        try:
            if asked.change == Change.TRANSFER:
                self._transfer(raft, origin, request, asked.member)
                return
            if asked.change == Change.ADD and (unfit := self._why_not_to_add(asked)):
                raise ConfigurationError(unfit)
            wanted = changed(configuration, asked)
        except ConfigurationError as error:
            is_certain = membership.index <= raft.commit_index  # otherwise another leader may decide differently
            refusal = ChangeOutcome(error=str(error), is_final=is_certain)
            self._confirm(origin, partial(_answer, origin, request, refusal))
            return
        if wanted is configuration or wanted == configuration:
            if membership.index <= raft.commit_index:
                done = ChangeOutcome(index=membership.index, configuration=membership.body)
                self._confirm(origin, partial(_answer, origin, request, done))
            else:
                self._waiting.setdefault(membership.body, []).append((origin, request))
            return
        if asked.change == Change.PROMOTE and (why := self._why_behind(raft, asked.member)):
            _answer(origin, request, ChangeOutcome(error=why))
            return
        body = wanted.encode()
        self._waiting.setdefault(body, []).append((origin, request))
        self._post(ChangeProposed(body))

    def refuse(self, origin: Origin, request: int, why: str) -> None:
        """Tell a client that its request will never be done."""
        _answer(origin, request, ChangeOutcome(error=why, is_final=True))

    def refused(self, body: bytes, reason: str) -> None:
        """The core has not appended the change: tell those that asked for it why."""
        self._tell(body, ChangeOutcome(error=reason))

    def applied(self, index: int, body: bytes) -> None:
        """The change is committed: tell those that asked for it."""
        self._tell(body, ChangeOutcome(index=index, configuration=body))

    def forget(self, raft: Raft) -> None:
        """This server leads no more, so clients ask the next leader. Only a committed change is still answered."""
        membership = raft.membership
        certain = self._waiting.get(membership.body) if membership.index <= raft.commit_index else None
        self._waiting = {membership.body: certain} if certain is not None else {}
        self._rounds.clear()

    def _why_behind(self, raft: Raft, name: str) -> str | None:
        """Return why this member should not have a vote yet: until it keeps up, its vote would only delay commits."""
        role = raft.role
        members = role.members if isinstance(role, Leader) else {}
        self._rounds = {each: rounds for each, rounds in self._rounds.items() if each in members}
        progress = members.get(name)
        if progress is None or not progress.reachable:
            return f"{name} is not connected"
        rounds = self._rounds.get(name)
        if rounds is None or rounds.progress is not progress:
            rounds = self._rounds[name] = CatchUpRounds(progress)
        held = progress.match_index
        last = raft.log.last_index
        keeps_up = held >= last or rounds.keeps_up
        rounds.begin(last, raft.config.election_timeout_ms / 2000)
        if progress.probing or progress.transfer is not None or progress.refilling or not keeps_up:
            return f"{name} is not level yet: it holds entries up to {held} of {last}"
        return None

    def _transfer(self, raft: Raft, origin: Origin, request: int, name: str) -> None:
        if name and name not in raft.voters:
            raise ConfigurationError(f"{name} cannot lead: members with a vote are {', '.join(raft.voters)}")
        index = raft.commit_index

        def begin() -> None:
            if name != raft.member_id:
                self._post(TransferRequested(name or None))
            _answer(origin, request, ChangeOutcome(index=index))

        self._confirm(origin, begin)

    def _tell(self, body: bytes, outcome: ChangeOutcome) -> None:
        for origin, request in self._waiting.pop(body, []):
            _answer(origin, request, outcome)


class CatchUpRounds(Struct):
    """Whether a member keeps up while the log grows: it need not hold the end, but soon all that is in the log now.

    A round begins when its vote is asked for, and ends half an election timeout later. By then the member must hold all
    that was in the log at the beginning, durably. Commits that wait for its vote would take as long.

    Source: Raft dissertation §4.2.1.
    """

    progress: Progress
    is_under_way: bool = False
    kept_up_at: float | None = None  # when the latest round ended, if it ended well

    def begin(self, last_index: int, seconds: float) -> None:
        """Begin a round, unless one is under way."""
        if not self.is_under_way:
            self.is_under_way = True
            asyncio.get_running_loop().call_later(seconds, self._end, last_index)

    def _end(self, last_index: int) -> None:
        self.is_under_way = False
        kept_up = self.progress.match_index >= last_index
        self.kept_up_at = asyncio.get_running_loop().time() if kept_up else None

    @property
    def keeps_up(self) -> bool:
        """Whether the latest round ended well, and lately."""
        return self.kept_up_at is not None and asyncio.get_running_loop().time() < self.kept_up_at + ASKED_AGAIN_S


def changed(configuration: Configuration, asked: ChangeRequest) -> Configuration:
    """The configuration asked for. Raises ConfigurationError."""
    if asked.change == Change.ADD:
        return _with_new_member(configuration, asked)
    if asked.change == Change.PROMOTE:
        return configuration.promoted(asked.member)
    if asked.change == Change.DEMOTE:
        return configuration.demoted(asked.member)
    return configuration.without(asked.member)


MEMBER_BYTES_MAX = 512
"""Of the id, address and incarnation of a new member together. A host name has 253 characters at most."""

CONFIGURATION_BYTES_MAX = 128 << 10
"""Every member stores the list in its metadata and in the header of each snapshot, which hold 1 MiB."""


def _with_new_member(configuration: Configuration, asked: ChangeRequest) -> Configuration:
    """Add a member, unless the result is a list that members could not store or read, and would halt at.

    Raises:
        ConfigurationError: The member cannot be added.
    """
    if len(asked.member.encode()) + len(asked.incarnation) > MEMBER_BYTES_MAX:
        raise ConfigurationError(
            f"member {asked.member!r:.50} takes more than {MEMBER_BYTES_MAX} bytes: give a shorter id or address"
        )
    member = Member.parse(asked.member)
    if Member.parse(str(member)) != member:
        raise ConfigurationError(f"member {asked.member!r} has no usable address: write it as id=host:port")
    wanted = configuration.added(member, asked.incarnation)
    if wanted is not configuration and len(wanted.encode()) > CONFIGURATION_BYTES_MAX:
        raise ConfigurationError(
            f"the list of members would take more than {CONFIGURATION_BYTES_MAX} bytes: remove members first"
        )
    return wanted


def read_change(frame: bytes) -> tuple[int, ChangeRequest]:
    """The number of a request, and the change that it asks for. Raises ProtocolError."""
    _, request = unpack(HEADER_CHANGE, frame)
    return request, decode_change_request(frame[HEADER_CHANGE.size :])


def _answer(origin: Origin, request: int, outcome: ChangeOutcome) -> None:
    origin.send(HEADER_CHANGE.pack(Tag.MEMBERS_CHANGED, request) + encode_msgpack(outcome))
