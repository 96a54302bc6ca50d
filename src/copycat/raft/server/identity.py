"""The identity of this member, of the others, and of the cluster that they form. Sans-IO.

A new directory draws a random incarnation. A member without a cluster neither votes nor campaigns, because a first
start and a wiped disk look alike. The cluster forms once all listed members are there, all as new as this one, and
agree on the same list. Each of them computes the same id. A member that comes later adopts that cluster if the cluster
knows its incarnation, and stops if the cluster knows another.

Before there is a cluster, a member may be started again with another directory, and the others may not notice that the
first one is gone, because a machine without power closes no connection. So it is not enough to have heard every member
once. Each member tells the others whom it hears, whenever that changes, and the id of the cluster that it would form.
That id is made of all incarnations, so only a member that was there when the last of them came can name it. A member
forms the cluster when every other one has named the same id. What a member said counts while its connection stands. A
member that does not hear all others may rely on one that does, so it is enough if one member reaches every other.

Source: protocol §2.
"""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b

from msgspec import Struct, field

from copycat.errors import ConfigurationError, ForeignDirectoryError, HandshakeError
from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import acknowledgements, electable_end
from copycat.raft.protocol.entries import PEER_STARTS_MAX, MemberStart, Recorded, append_start, to_record
from copycat.raft.protocol.levels import OWN, Level, why_unfit, within
from copycat.raft.protocol.members import (
    ChangeRequest,
    Configuration,
    Hello,
    Member,
    agree_version,
    decode_configuration,
)


class MemberAddresses:
    """The addresses to dial for a member: the announced, the configured or the recorded one, in that order.

    `announced`: what members said of themselves since this process started. `recorded`: the cluster's own list in the
    log, which holds what members had announced; for a cluster that forms, in their hellos. Configured are the arguments
    of this start. They may have an address by which this member alone reaches another, and so count before the log,
    unless the log says that the member has left that address. A member that announces another address than the log has
    for it has moved. It may also have moved back: so where it does not answer, it is looked for at the others of these.

    Source: protocol §2.4.
    """

    def __init__(self, recorded: Iterable[Member] = ()) -> None:
        self.recorded = {member.id: member for member in recorded}
        self.announced: dict[str, Member] = {}
        self._configured: dict[str, Member] = {}
        self._former: dict[str, list[str]] = {}

    def form(self, members: Sequence[Member], own: Member) -> None:
        """The cluster has formed: each of its members is where it said."""
        self.recorded = {member.id: self.announced.get(member.id, member) for member in members} | {own.id: own}

    def record(self, configuration: Configuration, configured: Sequence[Member]) -> None:
        """Take over the cluster's own list as it is now, and the members that this start was configured with."""
        before, self.recorded = self.recorded, {member.id: member for member in configuration.all_members}
        self._configured = {member.id: member for member in configured}
        self._former = configuration.former
        for name, announced in list(self.announced.items()):
            has_moved_on = before.get(name) != self.recorded.get(name) and announced.address in self._former.get(
                name, ()
            )
            if name not in self.recorded or has_moved_on:
                del self.announced[name]

    def announce(self, name: str, address: str | None) -> bool:
        """A member says where it is. Returns whether that is new, and can be read as an address."""
        if address is None or (name in self.announced and self.announced[name].address == address):
            return False
        try:
            self.announced[name] = Member.parse(f"{name}={address}")
        except ConfigurationError:
            return False
        return True

    def to_dial(self, own: Member) -> list[Member]:
        """The members, each where it is dialled, in order of their ids."""
        return [own if name == own.id else self._to_dial(self.recorded[name]) for name in sorted(self.recorded)]

    def places_of(self, dialled: Member) -> list[Member]:
        """Return where a member may be: first where it is dialled, then where else arguments or the log have it."""
        known = [each[dialled.id] for each in (self._configured, self.recorded) if dialled.id in each]
        return list(dict.fromkeys([dialled, *known]))

    def has_moved(self, member: Member) -> bool:
        """Whether the log has, or had, another address for this member."""
        return member != self.recorded.get(member.id) or bool(self._former.get(member.id))

    def _to_dial(self, recorded: Member) -> Member:
        announced = self.announced.get(recorded.id)
        configured = self._configured.get(recorded.id)
        if announced is not None and announced != recorded:
            return announced
        if configured is not None and configured.address not in self._former.get(recorded.id, ()):
            return configured
        return recorded


class Identity(Struct, kw_only=True):
    """The facts that this member knows of itself, of the others, and of their cluster.

    Attributes:
        cluster_id: empty until the cluster has formed.
        incarnations: those of all members, from then on.
        begins_with: the digest of the state that this member was restored with, b"" for none: all must begin with the
            same.
        heard: until the cluster has formed, the latest hello on each connection that is open.
        configured: the members that this start was given.
        members: each with the address to dial.
        addresses: how that is known.
        passive: the ids of members without a vote.
        removed: the latest ids whose removal is committed.
        starts: the latest of each member, this one included.
        raft: the core, once the cluster has formed.
        in_force: the levels that the log is at, by name.
        types: the state machine types that this member can run, and their commands; `announced`: those of the others.
        levels: how far this member can go, by name.
        level_max: how far it wants to, 0 for as far as it can.
        announced_levels: how far the others want to.
        steady_since_ms: since when, by `Clock.boottime_ms`, this member could go to these whenever it was started, if
            it is alone; otherwise when it was started.
        earlier_starts: starts before those in `starts`, oldest first. Under this member's id, they are the history of
            its directory since all other members last knew its current start. Under another id, they are the starts
            that this member knew before, and that the other member has not yet compared with its history.
        start_known_by: the members that know this member's current start, and no start that conflicts with its history.
    """

    member: Member
    members: Sequence[Member]
    configured: Sequence[Member] = ()
    incarnation: bytes
    cluster_id: bytes = b""
    incarnations: dict[str, bytes] = {}
    passive: frozenset[str] = frozenset()
    removed: tuple[str, ...] = ()
    joins: bool = False  # it asks to join a cluster, and does not form one
    delay: str = ""  # why what it last asked the cluster for is not done yet, for people
    awaits_vote: bool = False  # it has joined, and gets a vote when it has caught up
    heard: Sequence[Hello] = ()
    begins_with: bytes = b""
    types: tuple[Recorded, ...] = ()
    announced: dict[str, tuple[tuple[str, int], ...]] = {}
    levels: dict[str, int] = {}
    level_max: int = 0
    steady_since_ms: int = 0
    announced_levels: dict[str, dict[str, int]] = {}
    reads_held: dict[str, bool] = {}  # whether a member reads how much its leader has on disk
    starts: dict[str, MemberStart] = {}
    earlier_starts: dict[str, tuple[MemberStart, ...]] = {}
    start_known_by: set[str] = set()
    addresses: MemberAddresses = field(default_factory=MemberAddresses)
    raft: Raft | None = None
    in_force: Mapping[str, int] = {}

    @property
    def is_formed(self) -> bool:
        return self.cluster_id != b""

    @property
    def cluster_name(self) -> str:
        """The first eight hex digits of the cluster id, for people."""
        return self.cluster_id.hex()[:8]

    @property
    def ids(self) -> tuple[str, ...]:
        return tuple(member.id for member in self.members)

    @property
    def voters(self) -> list[Member]:
        return [member for member in self.members if member.id not in self.passive]

    @property
    def may_be_overlooked(self) -> bool:
        """Whether an older copy of another member may not dial this one, as members have changed or this one moved."""
        is_as_formed = self.cluster_id == cluster_id_of(self.incarnations) and not self.addresses.has_moved(self.member)
        return self.is_formed and not is_as_formed

    def configure(self, configuration: Configuration) -> None:
        """Take over the cluster's own list of members."""
        self.addresses.record(configuration, self.configured)
        self.members = self.addresses.to_dial(self.member)
        self.passive = frozenset(member.id for member in configuration.passive_members)
        self.incarnations = dict(configuration.incarnations) or self.incarnations
        self.starts = {
            name: start for name, start in self.starts.items() if name in (*self.incarnations, self.member.id)
        }
        self.earlier_starts = {name: starts for name, starts in self.earlier_starts.items() if name in self.starts}

    def note_removed(self, removed: Sequence[str]) -> None:
        """The removal of these is committed: forget what they announced."""
        self.removed = tuple(removed)
        for name in {*self.announced, *self.announced_levels} & set(removed):
            self.announced.pop(name, None)
            self.announced_levels.pop(name, None)

    def has_removed(self, hello: Hello) -> bool:
        """Whether this hello is from a removed member that does not know of its removal; our hello tells it."""
        return self.is_formed and hello.cluster_id == self.cluster_id and hello.member_id in self.removed

    def hello(self, to: str = "") -> Hello:
        """Return what this member says of itself now. `to`: the id of the caller, if known, which learns whether it was
        removed."""
        chosen = {} if self.is_formed else self._chosen()
        raft = self.raft
        return Hello(
            role="member",
            cluster_id=self.cluster_id,
            member_id=self.member.id,
            incarnation=self.incarnation,
            incarnations=self.incarnations if self.is_formed else self._heard_and_own(),
            would_form=cluster_id_of(chosen) if chosen else b"",
            removed=(to,) if to in self.removed else (),
            list_index=raft.membership.index if raft is not None else -1,
            members=self.ids,
            learners=tuple(sorted(self.passive)),
            begins_with=self.begins_with,
            types=self.types,
            levels=self.levels,
            level_max=self.level_max,
            lives=self.starts,
            earlier_starts=self.earlier_starts,
            vouched=acknowledgements(raft) if raft is not None else {},
            places={
                **{name: each.address for name, each in self.addresses.recorded.items()},
                self.member.id: self.member.address,
            },
            parts=True,
            reads_held=True,
            log_end=electable_end(raft) if raft is not None else (0, 0),
        )

    def hear(self, hello: Hello) -> bool:
        """Take in another member's hello. Returns whether this member adopted a formed cluster by it.

        Raises HandshakeError when the two cannot belong together; ForeignDirectoryError when this member's own
        directory cannot be used with that cluster.
        """
        agree_version(self.hello().versions, hello.versions)
        if hello.member_id == self.member.id and hello.incarnation != self.incarnation:
            raise HandshakeError(
                f"two members call themselves {self.member.id!r}: one at {self.member.address}, and the caller; "
                "give each member an id of its own"
            )
        formed = self._take_in(hello)
        if self.is_formed or hello.member_id in self.ids:  # one that is not known yet may lead
            self.announced_levels[hello.member_id] = within(hello.levels, hello.level_max)
        if hello.member_id in self.ids:  # a new member that is not known yet says it again when it is dialled
            self.announced[hello.member_id] = hello.types
            self.reads_held[hello.member_id] = hello.reads_held
        return formed

    def _take_in(self, hello: Hello) -> bool:
        if self.is_formed:
            self._check_peer(hello)
            return False
        if self.joins:
            raise HandshakeError(f"{self.member.id} has not been let into its cluster yet")
        if hello.cluster_id:
            self._adopt(hello)
            return True
        if hello.members != self.ids:
            raise HandshakeError(
                f"{hello.member_id} was started with members {', '.join(hello.members)}, but {self.member.id} with "
                f"{', '.join(self.ids)}: start every member with the same list"
            )
        if hello.begins_with != self.begins_with:
            raise HandshakeError(
                f"{hello.member_id} begins with {_state_name(hello.begins_with)}, but {self.member.id} with "
                f"{_state_name(self.begins_with)}: restore every member from the same backup, "
                "with the same release, into an empty directory"
            )
        self.addresses.announce(hello.member_id, hello.places.get(hello.member_id))
        return False

    def started_since(self, hello: Hello) -> list[str]:
        """List the third members that have started again, as the sender knows and this one does not."""
        known = self.starts.keys() - {hello.member_id, self.member.id}
        return [name for name, start in hello.lives.items() if name in known and start.supersedes(self.starts[name])]

    def note_starts(self, hello: Hello) -> bool:
        """Take over the later starts that another member knows, and forget those that are no longer needed.

        Returns:
            Whether anything has changed that must be saved.
        """
        before = dict(self.earlier_starts)
        later = {
            name: start
            for name, start in hello.lives.items()
            if name in self.incarnations and name != self.member.id and start.number > self._number_of(name)
        }
        # A higher number does not prove descent, because a copy may have been started more often than its original.
        for name in sorted(later.keys() & self.starts.keys()):
            kept = self.earlier_starts.get(name, ())
            self.earlier_starts[name] = append_start(kept, self.starts[name], PEER_STARTS_MAX)
        self.starts.update(later)
        for name in later.keys() - {hello.member_id}:
            self.addresses.announced.pop(name, None)  # of an earlier start: where it is now it will tell
        if hello.member_id != self.member.id:
            self._forget_compared_starts(hello)
        return bool(later) or self.earlier_starts != before

    def _forget_compared_starts(self, hello: Hello) -> None:
        """Forget the earlier starts, of the sender and of this member, that can no longer reveal a rollback."""
        own = self.member.id
        sender = hello.member_id
        history = hello.earlier_starts.get(sender, ())
        # A conflicting start stays until the sender has seen it in a hello, and has cleared its history.
        conflicting = tuple(start for start in self.earlier_starts.pop(sender, ()) if start.conflicts_with(history))
        if conflicting:
            self.earlier_starts[sender] = conflicting
        # A member that has joined since this directory was copied may be the only one that knows the original's start.
        knows_no_other = set(hello.members) <= set(self.ids)
        if knows_no_other and hello.lives.get(own) == self.starts.get(own) and self.forgotten_start(hello) is None:
            self.start_known_by.add(sender)
        if self.start_known_by >= set(self.ids) - {own}:
            self.earlier_starts.pop(own, None)

    def forgotten_start(self, hello: Hello) -> MemberStart | None:
        """Return an earlier start of this member that the sender knows, and that this directory did not make."""
        own = self.member.id
        known = [*hello.earlier_starts.get(own, ()), *([hello.lives[own]] if own in hello.lives else [])]
        history = self.earlier_starts.get(own, ())
        return next((start for start in known if start.conflicts_with(history)), None)

    def note_place(self, hello: Hello) -> bool:
        """Take over the address that a member announces, if it is the member that is known. Returns whether it is
        new."""
        name = hello.member_id
        is_known = self.incarnations.get(name) == hello.incarnation and self.starts.get(name) == hello.lives.get(name)
        if not self.is_formed or not is_known or not self.addresses.announce(name, hello.places.get(name)):
            return False
        self.members = self.addresses.to_dial(self.member)
        return True

    def moved(self, configuration: Configuration) -> Configuration:
        """The configuration with the addresses that members have announced."""
        return configuration.moved({**self.addresses.announced, self.member.id: self.member})

    def count_past(self, hello: Hello) -> None:
        """This member's data is older than its latest start: count this start as later than that."""
        name = self.member.id
        latest = max(self._number_of(name), hello.lives[name].number if name in hello.lives else 0)
        self.starts[name] = MemberStart(latest + 1, self.starts[name].mark)
        self.earlier_starts.pop(name, None)  # or the same rollback would be found again after catching up

    def _number_of(self, name: str) -> int:
        start = self.starts.get(name)
        return start.number if start is not None else 0

    @property
    def starts_max(self) -> int:
        """The highest number of starts of any member."""
        return max(map(self._number_of, self.ids))

    def common_types(self, recorded: Iterable[Recorded] = ()) -> list[Recorded] | None:
        """Return what the log is to say every member has, see `to_record`; None while some member has not announced its
        own.

        Args:
            recorded: what it says now.
        """
        others = [member_id for member_id in self.ids if member_id != self.member.id]
        if any(member_id not in self.announced for member_id in others):
            return None
        return to_record([self.types, *(self.announced[member_id] for member_id in others)], recorded)

    def common_levels(self) -> dict[str, int]:
        """Return how far every member can and wants to go, by name; empty until every member has announced it."""
        others = [self.announced_levels.get(name) for name in self.ids if name != self.member.id]
        known = [within(self.levels, self.level_max), *(each for each in others if each is not None)]
        if len(known) <= len(others):
            return {}
        return {name: min(each.get(name, Level.FIRST) for each in known) for name in self.levels}

    def why_not_to_add(self, asked: ChangeRequest) -> str:
        """Return why a member that wants to join cannot go on at the levels in force; "" when it can.

        It does not say which types it has. So all those count that this member runs itself.
        """
        in_force = {name: level for name, level in self.in_force.items() if name == OWN or name in self.levels}
        return why_unfit(asked.member, in_force, asked.levels or {})

    def form_if_all_agree(self) -> bool:
        """Form the cluster when every listed member is heard and would form the same; a single one agrees with itself.

        Returns whether it has formed by that.
        """
        known = self._heard_and_own()
        if self.is_formed or self.joins or sorted(known) != sorted(self.ids):
            return False
        cluster_id = cluster_id_of(known)
        if not all_agree(known.keys() - {self.member.id}, cluster_id, self.heard):
            return False
        self.cluster_id = cluster_id
        self.incarnations = known
        self.heard = ()
        self.addresses.form(self.members, self.member)
        return True

    def _heard_and_own(self) -> dict[str, bytes]:
        """The directories of which this member knows, before there is a cluster."""
        known = {**heard_directories(self.heard), self.member.id: self.incarnation}
        return {name: known[name] for name in sorted(known)}

    def _chosen(self) -> dict[str, bytes]:
        return chosen_directories(self.ids, self._heard_and_own(), self.heard)

    def _check_peer(self, hello: Hello) -> None:
        known = self.incarnations.get(hello.member_id)
        if self.member.id in hello.removed and hello.cluster_id == self.cluster_id:
            raise ForeignDirectoryError(
                f"{self.member.id} was removed from cluster {self.cluster_name}: its directory is no longer needed; to "
                "come back, join under another id with an empty one"
            )
        if hello.member_id in self.removed:
            raise HandshakeError(
                f"{hello.member_id} was removed from cluster {self.cluster_name}: to come back it joins with an empty "
                "directory and another id, as by copycat server --renew"
            )
        if hello.cluster_id and hello.cluster_id != self.cluster_id:
            raise HandshakeError(
                f"{hello.member_id} belongs to cluster {hello.cluster_id.hex()[:8]}, {self.member.id} to cluster "
                f"{self.cluster_name}: check addresses and data directories"
            )
        self.check_not_outgrown(hello)
        if known is not None and hello.incarnation != known:
            if hello.begins_with not in (b"", self.begins_with):
                raise HandshakeError(
                    f"{hello.member_id} was restored from a backup for a new cluster, and {self.member.id} belongs to "
                    f"cluster {self.cluster_name}: stop the members that are left of the old cluster"
                )
            raise HandshakeError(
                f"{hello.member_id}'s directory is new, but cluster {self.cluster_name} knows another "
                f"{hello.member_id}: remove {hello.member_id}, then join under a new id"
            )
        if why := why_unfit(hello.member_id, self.in_force, hello.levels, hello.types):
            raise HandshakeError(why)

    def check_not_outgrown(self, hello: Hello) -> None:
        """Make sure that this directory is no copy from before the sender joined, which has led by its old list since.

        A member gets a vote only once its joining is committed. So the only voter knows every other voter, as a member
        or as a removed one, and so does a leader of a term as late as theirs. The only member goes by a learner as
        well: it keeps no history of its starts, so nothing else would reveal the copy. Raises ForeignDirectoryError.
        """
        raft, (last_term, _) = self.raft, hello.log_end
        if raft is None or hello.cluster_id != self.cluster_id or hello.member_id in self.ids:
            return
        if not last_term and len(self.ids) > 1:
            return
        if raft.role.name == "passive" and not raft.put_back:
            return  # its log is damaged, and ends early for that reason; it does not lead before that is refilled
        if raft.voters != (self.member.id,) and not (raft.is_leader and last_term <= raft.term):
            return
        if decode_configuration(raft.membership.body).never_had(hello.member_id):
            name = self.member.id
            raise ForeignDirectoryError(
                f"{name}'s directory is an older copy, from before {hello.member_id} joined cluster "
                f"{self.cluster_name}: remove {name} there, then join under a new id with an empty directory"
            )

    def _adopt(self, hello: Hello) -> None:
        known = hello.incarnations.get(self.member.id)
        if known != self.incarnation:
            name = self.member.id
            cluster = hello.cluster_id.hex()[:8]
            if self.begins_with not in (b"", hello.begins_with):
                raise ForeignDirectoryError(
                    f"{name} was restored from a backup for a new cluster, and {hello.member_id} belongs to cluster "
                    f"{cluster}: stop {hello.member_id} if it is one of the old cluster, restore it as well, then "
                    f"start {name} again"
                )
            if known is None:
                raise ForeignDirectoryError(
                    f"{name}'s directory is new, and {hello.member_id} belongs to cluster {cluster}, which does not "
                    f"list {name}: to add it, start it with join=True; else "
                    f"check the member list and {hello.member_id}'s data directory"
                )
            raise ForeignDirectoryError(
                f"{name}'s directory is new, but cluster {cluster} knows another {name}: "
                f"remove {name}, then join under a new id"
            )
        self.cluster_id, self.incarnations, self.heard = hello.cluster_id, dict(hello.incarnations), ()
        for name, address in hello.places.items():
            self.addresses.announce(name, address)
        self.addresses.form(self.members, self.member)


def _state_name(begins_with: bytes) -> str:
    """Name the state, for people."""
    return f"the restored state {begins_with.hex()[:8]}" if begins_with else "nothing"


Directories = dict[str, bytes]
"""The incarnation of each member, by id."""


def cluster_id_of(directories: Directories) -> bytes:
    """BLAKE2b-128 over the sorted (id, incarnation) pairs."""
    digest = blake2b(digest_size=16)
    for member_id in sorted(directories):
        name = member_id.encode()
        digest.update(len(name).to_bytes(2, "big") + name + directories[member_id])
    return digest.digest()


def heard_directories(heard: Iterable[Hello]) -> Directories:
    """The incarnations that members say they have. A member that is heard with two is left out, because either may be
    gone."""
    said: dict[str, set[bytes]] = {}
    for hello in heard:
        said.setdefault(hello.member_id, set()).add(hello.incarnation)
    return {name: incarnation for name, (incarnation, *others) in said.items() if not others}


def chosen_directories(ids: Sequence[str], own: Directories, heard: Iterable[Hello]) -> Directories:
    """The incarnations of which a member would form a cluster; {} while that is not clear. `own` is what it hears, and
    its own. If it hears every member, it takes these. Otherwise it takes what all those agree on that hear every
    member, unless it contradicts what this one hears.
    """
    if len(own) == len(ids):
        return own
    told = [hello.incarnations for hello in heard if sorted(hello.incarnations) == sorted(ids)]
    if not told or any(each != told[0] for each in told) or not own.items() <= told[0].items():
        return {}
    return told[0]


def all_agree(ids: Iterable[str], cluster_id: bytes, heard: Iterable[Hello]) -> bool:
    """Whether each of these members has said that it would form this very cluster."""
    return set(ids) <= {hello.member_id for hello in heard if hello.would_form == cluster_id}
