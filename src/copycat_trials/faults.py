"""The faults of a simulated cluster, each with a function that draws its arguments and one that injects it.

All faults are survivable. Faults that destroy a disk (`loses_disk`) and permanent faults (`for-good`) leave a quorum of
healthy members. The table also includes joins, removals, promotions, demotions, leadership transfers and upgrades.
These are not failures, but they can happen during one.

Real processes, and processes that share a directory, reuse many of these faults and add a few of their own. See
`chaos.faults` and `shared.run`.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from copycat.errors import CopycatError
from copycat.raft.protocol.members import Change
from copycat.testing.simulator.cluster import NAMES, SimulatedCluster
from copycat.testing.simulator.hindrance import Hindrance
from copycat_trials.nemesis import DIGITS, Arguments, Chance, End, Fault, Ground, Value

# -- processes and machines --------------------------------------------------------------------------------------------


def _kill(ground: Ground, members: tuple[str, ...]) -> End:
    ground.crash(*members)
    return partial(ground.revive, *members)


def _cut_power(ground: Ground, members: tuple[str, ...]) -> End:
    ground.crash(*members, power=True)
    return partial(ground.revive, *members)


def _stop(cluster: SimulatedCluster, member: str) -> End:
    """Shut a member down gracefully, and return a function that restarts it."""
    cluster.stop(member)
    return partial(cluster.revive, member)


def _draw_storm(chance: Chance[SimulatedCluster]) -> Arguments:
    election = chance.ground.config.election_timeout_ms / 1000
    return {
        "members": tuple(chance.ground.there()),
        "pause": chance.seconds(0.1 * election, 2 * election),
        "times": float(chance.chooser.randrange(3, 9)),
        "power": float(chance.chooser.random() < 0.5),
    }


def _storm(cluster: SimulatedCluster, members: tuple[str, ...], pause: float, times: float, power: float) -> None:
    """Crash and quickly restart members one after another, so that elections are interrupted.

    Args:
        power: 1 for power failures, or 0 to kill only the processes.
    """

    def strike(name: str) -> None:
        cluster.crash(name, power=bool(power))
        cluster.later(pause / 10, cluster.revive, name)

    for number in range(int(times)):
        cluster.later(number * pause, strike, members[number % len(members)])


def _draw_suspended_client(chance: Chance[Ground]) -> Arguments | None:
    name = chance.client()
    return {"host": name, "seconds": chance.seconds(0.1, 3 * chance.length)} if name is not None else None


def _draw_killed_client(chance: Chance[Ground]) -> Arguments | None:
    name = chance.client(of=3)
    return {"client": name, "power": float(chance.chooser.random() < 0.5)} if name is not None else None


# -- the network -------------------------------------------------------------------------------------------------------


def _draw_sides(chance: Chance[Ground]) -> Arguments:
    names = chance.hosts()
    at = chance.chooser.randrange(1, len(names))
    there = chance.ground.there()
    members = [name for name in names if name in there]
    if len(members) % 2 == 0 and chance.chooser.random() < 0.7:
        # Split the members evenly. Neither half is a quorum, but a bug could treat both as one.
        side = [*members[: len(members) // 2], *(name for name in names[:at] if name not in members)]
        return {"side": tuple(side), "other": tuple(name for name in names if name not in side)}
    return {"side": tuple(names[:at]), "other": tuple(names[at:])}


def _draw_bridge(chance: Chance[Ground]) -> Arguments | None:
    """Draw a partition into two halves, both of which can still reach one middle member and all clients."""
    names = chance.ground.there()
    if len(names) < 3:
        return None
    chance.chooser.shuffle(names)
    middle = len(names) // 2
    return {"side": tuple(names[:middle]), "other": tuple(names[middle + 1 :])}


def _draw_sides_of_a_leader(chance: Chance[Ground]) -> dict[str, tuple[str, ...]] | None:
    """Draw a partition that separates one member, usually the leader, and some or all clients from the other hosts."""
    names = chance.ground.there()
    clients = chance.ground.living_clients()
    if len(names) < 3:
        return None
    alone = chance.ground.leader() if chance.chooser.random() < 0.8 else chance.member()
    share = chance.chooser.choice((0.5, 1.0))
    side = [alone, *(name for name in clients if chance.chooser.random() < share)]
    return {"side": tuple(side), "other": tuple(name for name in (*names, *clients) if name not in side)}


def _draw_old_leader(chance: Chance[SimulatedCluster]) -> Arguments | None:
    election = chance.ground.config.election_timeout_ms / 1000
    sides = _draw_sides_of_a_leader(chance)
    return sides and {
        **sides,
        "seconds": chance.seconds(1.5 * election, 3 * election),
        "down": chance.seconds(election, 5 * election),
        "anew": float(chance.chooser.random() < 0.5),
    }


def _return_old_leader(
    cluster: SimulatedCluster, side: tuple[str, ...], other: tuple[str, ...], seconds: float, down: float, anew: float
) -> None:
    """Partition a leader with some clients, then reconnect it at the moment when the new leader crashes.

    The old leader's uncommitted entries then compete in the next election with the entries that were committed
    meanwhile.

    Args:
        seconds: The duration of the partition.
        down: How long the new leader stays down, in seconds.
        anew: 1 to restart the old leader when it is reconnected.
    """
    mend = cluster.partition(side, other)

    def come_back() -> None:
        mend()
        leader = cluster.leader()
        if leader in other:
            cluster.crash(leader)
            cluster.later(down, cluster.revive, leader)
        if anew and cluster.nodes[side[0]].is_up:
            cluster.crash(side[0])
            cluster.revive(side[0])

    cluster.later(seconds, come_back)


def _draw_standstill(chance: Chance[SimulatedCluster]) -> Arguments | None:
    """Draw the arguments of a leader stall, or return None if a member is already paused.

    The fault needs a working quorum. If it includes a `visit`, it lasts long enough for sessions to expire.
    """
    if any(node.host is not None and node.host.is_paused for node in chance.ground.nodes.values()):
        return None
    sides = _draw_sides_of_a_leader(chance)
    chooser = chance.chooser
    visit = chooser.choice((0.0, chance.seconds(1, 2)))
    return sides and {
        **sides,
        "turned": (sides["side"][0], *(name for name in chance.ground.living_clients() if chooser.random() < 0.5)),
        "disk": chooser.choice((0.0, 0.5, 2.0)),
        "asleep": chance.seconds(3, 6) if visit else chance.seconds(0.6, 4),
        "visit": visit,
        "awake": chance.seconds(0.1, 3),
    }


def _stand_still(
    cluster: SimulatedCluster,
    side: tuple[str, ...],
    other: tuple[str, ...],
    turned: tuple[str, ...],
    disk: float,
    asleep: float,
    visit: float,
    awake: float,
) -> None:
    """Pause a leader until it is deposed, and then let clients reach it before it notices.

    First the leader's disk is slowed, and its link to one member is cut. Then it is paused, and partitioned together
    with some clients. When it resumes, a different set of clients is on its side.

    Args:
        turned: The hosts on the leader's side after it resumes.
        disk: The maximum duration of each disk job, in seconds. 0 leaves the disk at normal speed.
        asleep: How long the leader is paused and partitioned, in seconds.
        visit: How many more seconds the leader stays paused while its clients can reach the other members, where they
            may open sessions that it does not know.
        awake: How long the leader stays partitioned after it resumes, in seconds.
    """
    leader = side[0]
    everywhere = (*side, *other)
    if disk:
        cluster.later(2 * awake + asleep + visit, cluster.slow_disk(leader, disk))
    cluster.later(
        awake + asleep + visit, cluster.partition([leader], [name for name in other if name in cluster.nodes][:1])
    )

    def sleep() -> None:
        resume, mend = cluster.pause(leader), cluster.partition(side, other)

        def let_visit() -> None:
            mend()
            cluster.later(visit, cluster.partition([leader], [name for name in everywhere if name != leader]))
            cluster.later(visit, wake)

        def wake() -> None:
            rest = [name for name in everywhere if name not in turned]
            cluster.later(awake, cluster.partition([leader], rest))
            cluster.later(awake, cluster.partition(turned[1:], rest, refusing=True))  # makes clients switch at once
            resume()

        cluster.later(asleep, let_visit)

    cluster.later(awake / 4, sleep)


def draw_link(chance: Chance[Ground]) -> dict[str, Value]:
    """Draw the source and target of a link. At least one is a member, because clients do not connect to each other."""
    member = chance.chooser.choice(chance.ground.there())
    pair = [member, next(name for name in chance.hosts() if name != member)]
    chance.chooser.shuffle(pair)
    return {"source": pair[0], "target": pair[1]}


def _draw_flap(chance: Chance[Ground]) -> Arguments:
    down = chance.seconds(0.05, 1)
    up = chance.seconds(0.05, 1)
    return {**draw_link(chance), "down": down, "up": up, "times": float(chance.chooser.randrange(2, 8))}


def _flap(cluster: SimulatedCluster, source: str, target: str, down: float, up: float, times: float) -> None:
    """Block and unblock a link repeatedly."""
    cluster.note("flapping link", source, target)
    for number in range(int(times)):
        at = number * (down + up)
        cluster.later(at, cluster.network.block, source, target)
        cluster.later(at + down, cluster.network.unblock, source, target)


def _draw_slow_link(chance: Chance[Ground]) -> Arguments:
    rate = chance.chooser.choice((0.0, 20_000.0, 200_000.0))
    return {**draw_link(chance), "latency": chance.seconds(0.02, 0.5), "rate": rate}


def _spoil_network(cluster: SimulatedCluster, stall: float, cut: float) -> End:
    """Simulate packet loss on all links, which delays writes and breaks connections."""
    network = cluster.network
    cluster.note("bad network")
    network.set_rule(replace(network.rule, stall=stall, cut=cut, stall_seconds=(0.02, 1.0)))
    return lambda: network.set_rule(replace(network.rule, stall=0.0, cut=0.0))


# -- disks and clocks --------------------------------------------------------------------------------------------------

# The disk stays slow for this many jobs. Taking a snapshot needs more jobs, and installing one needs fewer.
OUTLASTING_JOBS = 6
DRIFT_MAX = 0.01  # far below the clock drift that leases and session timeouts tolerate


def _draw_spare_member(chance: Chance[SimulatedCluster]) -> dict[str, Value] | None:
    """Draw a member whose disk can be lost without endangering the quorum, or return None."""
    name = chance.member()
    return {"member": name} if chance.ground.membership.may_lose(name) else None


def _draw_rot(chance: Chance[SimulatedCluster]) -> Arguments | None:
    kind = chance.chooser.choice(("bit", "sector", "misdirected", "metadata", "snapshot"))
    spare = _draw_spare_member(chance)
    return spare and {**spare, "kind": kind, "place": chance.seconds(0, 1)}


def _rot(cluster: SimulatedCluster, member: str, kind: str, place: float) -> End | None:
    if not cluster.membership.may_lose(member):
        return None
    cluster.rot(member, kind, place)
    return partial(cluster.revive, member)


def _wipe(cluster: SimulatedCluster, member: str) -> None:
    if cluster.membership.may_lose(member):
        cluster.wipe(member)


def _draw_late_snapshot(chance: Chance[SimulatedCluster]) -> Arguments | None:
    """Draw a follower to partition, for long enough that the other members can take two snapshots."""
    leader = chance.ground.leader()
    names = [name for name in chance.ground.there() if name != leader]
    if len(names) < 2:
        return None
    seconds = chance.chooser.choice((1.0, 2.0))
    return {"member": chance.chooser.choice(names), "seconds": seconds, "cut": chance.seconds(1, 3)}


def _outlast(cluster: SimulatedCluster, member: str, seconds: float, cut: float) -> None:
    """Partition a member while it takes a snapshot on a slow disk.

    After the partition, the member may have to install the leader's snapshot, and then finishes its own snapshot of a
    state that is obsolete.

    Args:
        seconds: The maximum duration of each disk job. The disk stays slow for SLOW_SNAPSHOT_JOBS such jobs.
        cut: The duration of the partition, in seconds.
    """

    def take_snapshot(name: str) -> None:
        node = cluster.nodes[name]
        if node.server is not None and node.host is not None and node.server.driver is not None:
            node.host.start(_quietly(node.server.take_snapshot), name=f"{name}-snapshot")

    others = [name for name in cluster.nodes if name != member]
    cluster.later(cut + OUTLASTING_JOBS * seconds, cluster.slow_disk(member, seconds))
    take_snapshot(member)
    cluster.later(cut, cluster.partition([member], others, refusing=True))
    for number in (1, 2):
        for name in others:
            cluster.later(number * cut / 3, take_snapshot, name)


async def _quietly(call: Callable[[], Awaitable[object]]) -> None:
    """Await a call to a member, and ignore CopycatError, because the member may have stopped or been deposed."""
    try:
        await call()
    except CopycatError:
        pass


def _draw_jump(chance: Chance[Ground]) -> Arguments:
    seconds = chance.chooser.choice((-1, 1)) * 10 ** chance.chooser.uniform(-1, 8)
    return {"host": chance.member(), "seconds": round(seconds, DIGITS)}


AWAIT_SECONDS = 0.1
AWAY_SECONDS = 2.0  # for a leader that is crashed after another member lost data


def _draw_forgotten(chance: Chance[SimulatedCluster]) -> Arguments | None:
    """Draw the arguments of a data loss on one member or on two followers.

    Two members must both be followers, because only their leader can detect which entries they lost.
    """
    chooser = chance.chooser
    leader = chance.ground.leader()
    followers = [member.id for member in chance.ground.membership.voters if member.id != leader]
    are_two = len(followers) > 2 and chooser.random() < 0.5
    return {
        "members": tuple(chooser.sample(followers, 2)) if are_two else (chance.member(),),
        "kind": chooser.choice(("copy", "copy", "last", "new")),
        "age": chance.seconds(0.1, 3),
        "down": chance.seconds(0, 1),
        "strike": chooser.choice((0.0, chance.seconds(0.05, 0.3))),
    }


def _forget(
    cluster: SimulatedCluster, members: tuple[str, ...], kind: str, age: float, down: float, strike: float
) -> None:
    """Make members lose data that they have acknowledged, and then restart them normally.

    Args:
        kind: "copy" rolls each data directory back to its current contents, "last" corrupts the last record of each
            log, and "new" erases the directories.
        age: The delay before the data is lost, in seconds.
        down: The minimum delay before the restart, in seconds. The restart also waits until the other members are
            reachable, so that they can detect the loss.
        strike: The delay from the restart until the leader crashes, in seconds. A member that has been partitioned
            since the fault began returns at that moment. 0 disables this step.
    """
    leader = cluster.leader()
    nodes = cluster.nodes
    hosts = {name: node.host for name, node in nodes.items()}
    files = {name: nodes[name].copy() for name in members if nodes[name].may_start}
    others = [member.id for member in cluster.membership.voters if member.id not in members]
    if kind == "copy" and not others:
        # A rolled-back sole voter leads until another member reaches it. See docs/topics/durability.md.
        return
    late = [name for name in others if name != leader][:1] if strike and leader in others else []
    mend = cluster.partition(late, [name for name in nodes if name not in late], refusing=True)

    def forget() -> None:
        # A member that has restarted meanwhile no longer knows which entries these members acknowledged.
        if not cluster.membership.may_lose(*members) or any(nodes[name].host is not hosts[name] for name in hosts):
            mend()
            return
        for name in members:
            if kind == "copy":
                cluster.put_back(name, files[name])
            elif kind == "last":
                cluster.rot(name, kind, 1)
            else:
                cluster.wipe(name)
        cluster.later(down, come_back)

    def come_back() -> None:
        if not cluster.are_connected(members, [name for name in others if name not in late]):
            cluster.later(AWAIT_SECONDS, come_back)
            return
        cluster.start(*members)
        if late:
            cluster.later(strike, strike_down)

    def strike_down() -> None:
        cluster.crash(leader, power=True)
        mend()
        cluster.later(AWAY_SECONDS, cluster.revive, leader)

    cluster.later(age, forget)


# -- membership changes and leadership transfers -----------------------------------------------------------------------

MEMBERS_MAX = 5
# A voter is added only if there are at most this many, because such a cluster can hardly spare a member.
FEW_VOTERS = 3
HAND_OVER_SECONDS = 1.0  # how long to watch for the election that a requested transfer causes
LOOK_SECONDS = 0.0005
KNOWN_ELECTIONS = 4  # election timeouts after which a leader has noticed which members are down
SILENT_HEIR = "leadership was handed to silence"
SILENT_HEIRS_MAX = 2  # per simulation, because each costs a few hundred commands
RUSH_SECONDS = 0.1  # time for all clients to start their burst of requests
LATE_SECONDS = 0.03
HELD_BACK_SHARE = 0.25  # the fraction of upgraded members that get `level_max=1`


def _draw_join(chance: Chance[SimulatedCluster]) -> Arguments | None:
    nodes = chance.ground.nodes
    if len(chance.ground.there()) >= MEMBERS_MAX or len(nodes) == len(NAMES):
        return None
    is_calm = not chance.ground.membership.is_changing
    return {"member": NAMES[len(nodes)], "vote": float(is_calm and chance.chooser.random() < 0.7)}


def _join(cluster: SimulatedCluster, member: str, vote: float) -> None:
    """Start a new member, as a voter if `vote` is 1. Only a learner may join during another membership change."""
    if not vote or not cluster.membership.is_changing:
        cluster.join(member, vote=bool(vote))


def _draw_reinforcement(chance: Chance[SimulatedCluster]) -> Arguments | None:
    """Draw a learner to promote or a new member to add, if the cluster has few voters."""
    membership = chance.ground.membership
    nodes = chance.ground.nodes
    if membership.is_changing or len(membership.voters) > FEW_VOTERS:
        return None
    waiting = [member.id for member in membership.members if membership.may_change(Change.PROMOTE, member.id)]
    return {"member": waiting[0] if waiting else NAMES[len(nodes)]} if waiting or len(nodes) < len(NAMES) else None


def _reinforce(cluster: SimulatedCluster, member: str) -> None:
    if member in cluster.nodes:
        cluster.membership.ask(Change.PROMOTE, member)
    elif not cluster.membership.is_changing:
        cluster.join(member)


def _draw_removed(chance: Chance[SimulatedCluster]) -> Arguments | None:
    name = chance.member()
    kind = chance.chooser.choice(("leave", "removed"))
    return {"member": name, "kind": kind} if chance.ground.membership.may_change(Change.REMOVE, name) else None


def _remove(cluster: SimulatedCluster, member: str, kind: str) -> None:
    """Remove a member, at its own request if `kind` is "leave", or by an administrator if it is "removed"."""
    if kind == "leave":
        cluster.membership.let_leave(member)
    else:
        cluster.membership.ask(Change.REMOVE, member)


def _draw_voter(chance: Chance[SimulatedCluster]) -> Arguments | None:
    name = chance.chooser.choice(chance.ground.there())
    for change in (Change.PROMOTE, Change.DEMOTE):
        if chance.ground.membership.may_change(change, name):
            return {"member": name, "kind": str(change), "cut": _draw_cut(chance, 0.5)}
    return None


def _change_vote(cluster: SimulatedCluster, member: str, kind: str, cut: float) -> None:
    """Promote or demote a member.

    Args:
        kind: "promote" or "demote".
        cut: How long the leader is then partitioned from the other members, in seconds.
    """
    cluster.membership.ask(Change(kind), member)
    if cut:
        _cut_off(cluster, cluster.leader(), cut)


def _draw_cut(chance: Chance[SimulatedCluster], share: float) -> float:
    return chance.seconds(0.1, chance.length) if chance.chooser.random() < share else 0.0


def _cut_off(cluster: SimulatedCluster, leader: str, seconds: float) -> None:
    """Partition the leader from the other members, but not from clients or the administrator, for `seconds`."""
    cluster.later(seconds, cluster.partition([leader], [name for name in cluster.nodes if name != leader]))


def _draw_heir(chance: Chance[SimulatedCluster]) -> Arguments | None:
    if chance.ground.membership.is_changing:
        return None
    return {"member": chance.chooser.choice(chance.ground.there()), "cut": _draw_cut(chance, 0.8)}


def _hand_over(cluster: SimulatedCluster, member: str, cut: float) -> None:
    """Request a leadership transfer to `member`.

    Args:
        cut: How long the old leader is partitioned from the other members once one of them campaigns, in seconds.
            Clients can still reach it.
    """
    leader = cluster.leader()
    until = cluster.now + HAND_OVER_SECONDS
    term = cluster.term(leader)
    cluster.membership.ask(Change.TRANSFER, member)

    def watch() -> None:
        if any(cluster.term(name) > term for name in cluster.nodes if name != leader):
            _cut_off(cluster, leader, cut)
        elif cluster.now < until:
            cluster.later(LOOK_SECONDS, watch)

    if cut:
        watch()


def _draw_unwise(chance: Chance[SimulatedCluster]) -> Arguments | None:
    """Draw members to take down, and a removal or demotion that would leave the live voters without a quorum."""
    membership = chance.ground.membership
    chooser = chance.chooser
    voters = [member.id for member in membership.voters]
    absent = membership.absent
    there = [name for name in voters if name not in absent]
    away = [*absent, *chooser.sample(there, max((len(voters) - 1) // 2 - len(absent), 0))]
    there = [name for name in there if name not in away]
    if membership.is_changing or not away or not 2 * len(there) > len(voters) > 2 * (len(there) - 1):
        return None
    return {
        "members": tuple(sorted(away)),
        "member": chooser.choice(there),
        "kind": chooser.choice(("remove", "demote")),
    }


def _change_unwisely(cluster: SimulatedCluster, members: tuple[str, ...], member: str, kind: str) -> End:
    """Crash `members`, wait until the leader has noticed, and then request a change that would lose the quorum."""
    cluster.crash(*(name for name in members if name not in cluster.hindrances.members))

    def ask() -> None:
        if cluster.membership.absent == frozenset(members) and not cluster.membership.is_changing:
            cluster.membership.attempt(Change(kind), member)

    cluster.later(KNOWN_ELECTIONS * cluster.config.election_timeout_ms / 1000, ask)
    return partial(cluster.revive, *members)


def _draw_silent_heir(chance: Chance[SimulatedCluster]) -> Arguments | None:
    leader = chance.ground.leader()
    heirs = [member.id for member in chance.ground.membership.voters if member.id != leader]
    if not heirs or chance.ground.faults[SILENT_HEIR] >= SILENT_HEIRS_MAX:
        return None
    return {"member": chance.chooser.choice(heirs), "kind": chance.chooser.choice(("paused", "dead"))}


def _hand_over_to_silence(cluster: SimulatedCluster, member: str, kind: str) -> End:
    """Transfer leadership to a member that stops responding at that moment, during a burst of client requests.

    The leader is also paused briefly, so that it handles the transfer and the queued requests in one event-loop
    iteration.

    Args:
        kind: How the transferee fails: "paused" or "dead".
    """
    node = cluster.nodes[cluster.leader()]
    silenced = cluster.nodes[member].host
    cluster.note(SILENT_HEIR, member, kind)
    cluster.rush.set()
    cluster.rush.clear()

    def ask() -> None:
        if kind == "dead":
            cluster.crash(member, power=True)
        elif silenced is not None:
            silenced.pause()
        if node.server is not None and node.host is not None and node.server.driver is not None:
            node.host.pause()
            node.host.start(_quietly(partial(node.server.transfer_leadership, member)), name=f"{node.name}-hand-over")
            cluster.later(LATE_SECONDS, node.host.resume)

    def end() -> None:
        if kind == "paused" and silenced is not None:
            silenced.resume()
        else:
            cluster.revive(member)

    cluster.later(RUSH_SECONDS, ask)
    return end


def _draw_upgrade(chance: Chance[SimulatedCluster]) -> Arguments | None:
    """Draw a member to upgrade.

    The order of preference is voters on an earlier release, other members on an earlier release, members that hold
    feature levels back, and then any member.
    """
    releases = chance.ground.releases
    hindered = chance.ground.hindrances.members
    earlier = [name for name in releases.behind if releases[name].machines is not releases.latest.machines]
    voting = [member.id for member in chance.ground.membership.voters if member.id in earlier]
    names = [name for name in voting or earlier or releases.behind or chance.ground.there() if name not in hindered]
    if not names:
        return None
    name = chance.chooser.choice(names)
    is_held = name in earlier and chance.chooser.random() < HELD_BACK_SHARE
    return {"member": name, "kind": "held-back" if is_held else "free"}


def _upgrade(cluster: SimulatedCluster, member: str, kind: str) -> None:
    """Upgrade a member to the latest release, with `level_max=1` if `kind` is "held-back" rather than "free"."""
    latest = cluster.releases.latest
    cluster.releases.upgrade(member, replace(latest, options={"level_max": 1}) if kind == "held-back" else None)


# -- faults during bootstrap, and permanent faults ---------------------------------------------------------------------


def _renew(cluster: SimulatedCluster, member: str) -> End | None:
    """Erase a member's data directory during bootstrap, when that is harmless. Do nothing once the cluster exists."""
    if cluster.membership.is_formed:
        return None
    cluster.renew(member)
    return partial(cluster.revive, member)


def _draw_minority(chance: Chance[SimulatedCluster]) -> Arguments | None:
    """Draw one voter, or the largest minority of voters, that the cluster can work without."""
    voters = [member.id for member in chance.ground.membership.voters]
    most = (len(voters) - 1) // 2
    if not most:
        return None
    chosen = chance.chooser.sample(voters, chance.chooser.choice((1, most)))
    return {"members": tuple(chosen)} if chance.ground.membership.may_do_without(chosen) else None


def _hinder(hindrance: Hindrance, cluster: SimulatedCluster, members: tuple[str, ...]) -> None:
    if cluster.membership.may_do_without(members):
        cluster.hinder(hindrance, *members)


# -- the table of faults -----------------------------------------------------------------------------------------------


def _a_member(chance: Chance[Ground]) -> Arguments:
    return {"member": chance.member()}


def _the_host_of_a_member(chance: Chance[Ground]) -> Arguments:
    return {"host": chance.member()}


def _the_host_of_a_client(chance: Chance[Ground]) -> Arguments | None:
    name = chance.client()
    return {"host": name} if name is not None else None


def _some_members(chance: Chance[Ground]) -> Arguments:
    return {"members": chance.members()}


PAUSE = Fault(draw=_the_host_of_a_member, begin=lambda ground, host: ground.pause(host))
SUSPEND = Fault(
    draw=lambda chance: {"host": chance.member(), "seconds": chance.seconds(0.1, chance.length)},
    begin=lambda cluster, host, seconds: cluster.suspend(host, seconds),
    lasts=False,
)
PARTITION = Fault(draw=_draw_sides, begin=lambda ground, side, other: ground.partition(side, other))
ISOLATE = Fault(draw=_the_host_of_a_member, begin=lambda ground, host: ground.isolate(host))

FAULTS: dict[str, Fault] = {
    "kill": Fault(draw=_some_members, begin=_kill),
    "cut-power": Fault(draw=_some_members, begin=_cut_power),
    "stop": Fault(draw=_a_member, begin=_stop),
    "storm": Fault(draw=_draw_storm, begin=_storm, lasts=False),
    "pause": PAUSE,
    "suspend": SUSPEND,
    "partition": PARTITION,
    "one-way-partition": Fault(
        draw=_draw_sides, begin=lambda ground, side, other: ground.partition(side, other, one_way=True)
    ),
    "refusing-partition": Fault(
        draw=_draw_sides_of_a_leader, begin=lambda ground, side, other: ground.partition(side, other, refusing=True)
    ),
    "old-leader": Fault(draw=_draw_old_leader, begin=_return_old_leader, lasts=False),
    "standstill": Fault(draw=_draw_standstill, begin=_stand_still, lasts=False),
    "isolate": ISOLATE,
    "bridge": replace(PARTITION, draw=_draw_bridge),
    "flap": Fault(draw=_draw_flap, begin=_flap, lasts=False),
    "slow-link": Fault(
        draw=_draw_slow_link,
        begin=lambda ground, source, target, latency, rate: ground.slow_link(source, target, latency, rate),
    ),
    "bad-network": Fault(
        draw=lambda chance: {"stall": chance.seconds(0, 0.2), "cut": chance.chooser.choice((0.0, 0.01, 0.05))},
        begin=_spoil_network,
    ),
    "slow-disk": Fault(
        draw=lambda chance: {"member": chance.member(), "seconds": chance.chooser.choice((0.05, 0.3, 2.0))},
        begin=lambda ground, member, seconds: ground.slow_disk(member, seconds),
    ),
    "fail-disk": Fault(draw=_a_member, begin=lambda ground, member: ground.fail_disk(member)),
    "fill-disk": Fault(
        draw=lambda chance: {"member": chance.member(), "free": float(chance.chooser.randrange(5000))},
        begin=lambda ground, member, free: ground.fill_disk(member, free),
    ),
    "rot": Fault(draw=_draw_rot, begin=_rot),
    "jump-clock": Fault(
        draw=_draw_jump, begin=lambda ground, host, seconds: ground.skew(host, jump=seconds), lasts=False
    ),
    "drift-clock": Fault(
        draw=lambda chance: {
            "host": chance.hosts()[0],
            "rate": round(1 + chance.chooser.uniform(-DRIFT_MAX, DRIFT_MAX), 5),
        },
        begin=lambda cluster, host, rate: cluster.skew(host, rate=rate),
        lasts=False,
    ),
    "wipe": Fault(draw=_draw_spare_member, begin=_wipe, lasts=False, loses_disk=True),
    "forget": Fault(draw=_draw_forgotten, begin=_forget, lasts=False),
    "late-snapshot": Fault(draw=_draw_late_snapshot, begin=_outlast, lasts=False),
    "renew": Fault(draw=_a_member, begin=_renew),
    **{
        f"{hindrance}-for-good": Fault(draw=_draw_minority, begin=partial(_hinder, hindrance), lasts=False)
        for hindrance in Hindrance
    },
    "join": Fault(draw=_draw_join, begin=_join, lasts=False, brings=True),
    "reinforce": Fault(draw=_draw_reinforcement, begin=_reinforce, lasts=False, brings=True),
    "remove": Fault(draw=_draw_removed, begin=_remove, lasts=False),
    "change-vote": Fault(draw=_draw_voter, begin=_change_vote, lasts=False),
    "hand-over": Fault(draw=_draw_heir, begin=_hand_over, lasts=False),
    "unwise-change": Fault(draw=_draw_unwise, begin=_change_unwisely),
    "upgrade": Fault(draw=_draw_upgrade, begin=_upgrade, lasts=False),
    "silent-heir": Fault(draw=_draw_silent_heir, begin=_hand_over_to_silence),
    "pause-client": replace(PAUSE, draw=_the_host_of_a_client),
    "suspend-client": replace(SUSPEND, draw=_draw_suspended_client),
    "isolate-client": replace(ISOLATE, draw=_the_host_of_a_client),
    "kill-client": Fault(
        draw=_draw_killed_client,
        begin=lambda ground, client, power: ground.crash(client, power=bool(power)),
        lasts=False,
    ),
}
"""All faults of a simulated cluster, by the names that scripts use."""
