"""The faults of a simulated cluster, each with a function that draws its arguments and one that injects it.

A cluster can survive every fault here: even a destroyed disk or a permanent fault leaves a quorum of healthy members.

`FAULTS` also lists joins, removals, promotions, demotions, leadership transfers and upgrades. These are not failures,
but they can coincide with a failure.

Tests with real processes, and with processes that share a directory, reuse many of these faults and add a few of their
own. See `chaos.faults` and `shared.run`.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from copycat.errors import CopycatError
from copycat.raft.machine.executor import Outcome
from copycat.raft.machine.tables import Steps
from copycat.raft.protocol.levels import SERVING_LEVEL_MIN
from copycat.raft.protocol.members import Change
from copycat.raft.server.driver import Driver
from copycat.testing.simulator.cluster import MEMBER_NAMES, SimulatedCluster
from copycat.testing.simulator.hindrance import Hindrance
from copycat.testing.simulator.loop import Host
from copycat.testing.simulator.releases import Release
from copycat_trials.nemesis import (
    DECIMAL_PLACES,
    Arguments,
    ArgumentValue,
    EndFaultCallback,
    Fault,
    FaultArgumentPicker,
    FaultTarget,
)
from copycat_trials.workload.drift import BANK_RELEASES, DRIFT_RELEASES
from copycat_trials.workload.workload import MACHINES

# -- processes and machines --------------------------------------------------------------------------------------------


def _kill(cluster: FaultTarget, members: tuple[str, ...]) -> EndFaultCallback:
    cluster.crash(*members)
    return partial(cluster.revive, *members)


def _cut_power(cluster: FaultTarget, members: tuple[str, ...]) -> EndFaultCallback:
    cluster.crash(*members, power=True)
    return partial(cluster.revive, *members)


def _stop_member_gracefully(cluster: SimulatedCluster, member: str) -> EndFaultCallback:
    """Shut a member down gracefully, and return a function that restarts it."""
    cluster.stop(member)
    return partial(cluster.revive, member)


def _draw_restart_storm(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments:
    election = picker.cluster.config.election_timeout_ms / 1000
    return {
        "members": tuple(picker.cluster.there()),
        "pause": picker.seconds(0.1 * election, 2 * election),
        "times": float(picker.rng.randrange(3, 9)),
        "power": float(picker.rng.random() < 0.5),
    }


def _restart_storm(
    cluster: SimulatedCluster, members: tuple[str, ...], pause: float, times: float, power: float
) -> None:
    """Crash and quickly restart members one after another, so that elections are interrupted.

    Args:
        power: 1 for power failures, or 0 to kill only the processes.
    """

    def crash_and_restart(name: str) -> None:
        cluster.crash(name, power=bool(power))
        cluster.later(pause / 10, cluster.revive, name)

    for number in range(int(times)):
        cluster.later(number * pause, crash_and_restart, members[number % len(members)])


def _draw_suspended_client(picker: FaultArgumentPicker[FaultTarget]) -> Arguments | None:
    name = picker.client()
    return {"host": name, "seconds": picker.seconds(0.1, 3 * picker.duration_max)} if name is not None else None


def _draw_killed_client(picker: FaultArgumentPicker[FaultTarget]) -> Arguments | None:
    name = picker.client(alive_min=3)
    return {"client": name, "power": float(picker.rng.random() < 0.5)} if name is not None else None


SCAN_STEP_SECONDS = 0.01


def _draw_long_scan(picker: FaultArgumentPicker[FaultTarget]) -> Arguments:
    members = (picker.cluster.leader(),) if picker.rng.random() < 0.5 else picker.members()
    return {"members": members, "seconds": picker.seconds(0.5, 1.5 * picker.duration_max)}


def start_long_scan(cluster: SimulatedCluster, members: tuple[str, ...], seconds: float) -> None:
    """Make members scan their state for `seconds`, or until the cluster is healed, as for a snapshot of a large state.

    Their event loops keep running, but they apply no entry.
    """
    until = cluster.now + seconds
    healings = cluster.healings

    def steps(host: Host) -> Steps[None]:
        # A host can die during a callback. Its clock then stops, so the driver would run these steps forever.
        while cluster.now < until and cluster.healings == healings and not host.is_dead:
            host.block(SCAN_STEP_SECONDS)
            yield None

    async def start(host: Host, driver: Driver) -> None:
        driver.start_scan(steps(host))  # it reads no state, so it may be queued behind a real scan
        driver.wake()

    cluster.note("long scan", *members, seconds)
    for node in (cluster.nodes[name] for name in members):
        # A member of an earlier release has other internals.
        if node.host is not None and node.server is not None and isinstance(node.server.driver, Driver):
            node.host.start(start(node.host, node.server.driver), name=f"{node.name}-scan")


DRIVER_POLL_SECONDS = 0.001


def _slow_down_applying(cluster: SimulatedCluster, member: str, seconds: float, is_slow: Callable[[int], bool]) -> None:
    """Make a member's current process take `seconds` for each block whose last index `is_slow`, until it is healed."""
    host = cluster.nodes[member].host
    server = cluster.nodes[member].server
    healings = cluster.healings
    if host is None or server is None:
        return
    driver = server.driver
    if driver is None:  # the member is still starting
        cluster.later(DRIVER_POLL_SECONDS, _slow_down_applying, cluster, member, seconds, is_slow)
    elif isinstance(driver, Driver):  # a member of an earlier release has other internals
        deliver = driver.requests.deliver_outcomes

        def deliver_late(outcomes: list[Outcome]) -> None:
            if cluster.healings == healings and is_slow(driver.executor.applied_index):
                cluster.faults["slowly applied block"] += 1
                host.block(seconds)
            deliver(outcomes)

        driver.requests.deliver_outcomes = deliver_late  # type: ignore[method-assign]  # of one object


def _last_log_index(cluster: SimulatedCluster) -> int:
    drivers = (server.driver for node in cluster.nodes.values() for server in node.servers)
    return max((each.raft.log.last_index for each in drivers if isinstance(each, Driver)), default=0)


def _draw_slow_commands(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments:
    election = picker.cluster.config.election_timeout_ms / 1000
    return {
        "entries": float(picker.rng.randint(1, 6)),
        "seconds": picker.seconds(0.2 * election, 2 * election),
        "member": picker.member(),
        "factor": picker.seconds(0.5, 2),
    }


def _slow_down_commands(cluster: SimulatedCluster, entries: float, seconds: float, member: str, factor: float) -> None:
    """Make each block that ends within the next `entries` take `seconds`, or `factor` times as long on `member`."""
    last = _last_log_index(cluster)
    cluster.note("slow commands", entries, seconds)
    for name in cluster.nodes:
        own_seconds = seconds * factor if name == member else seconds
        _slow_down_applying(cluster, name, own_seconds, lambda index: last < index <= last + entries)


def _draw_slow_replay(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments:
    election = picker.cluster.config.election_timeout_ms / 1000
    return {
        "member": picker.rng.choice(picker.cluster.there()),
        "seconds": picker.seconds(0.02, picker.rng.choice((0.3, 1.5)) * election),
        "length": picker.seconds(2 * election, 10 * election),
        "kind": picker.rng.choice(("stays", "killed", "stopped", "isolated")),
    }


def _restart_with_slow_replay(cluster: SimulatedCluster, member: str, seconds: float, length: float, kind: str) -> None:
    """Restart a member, and make it take `seconds` for each block that it replays within `length` seconds.

    Args:
        kind: What happens to the leader after a third of that time: it "stays", or is "killed", "stopped" or "isolated"
            for the rest.
    """
    last = _last_log_index(cluster)
    until = cluster.now + length
    cluster.note("slow replay", member, seconds)
    cluster.crash(member)
    cluster.revive(member)
    _slow_down_applying(cluster, member, seconds, lambda index: index <= last and cluster.now < until)

    def remove_leader() -> None:
        leader = cluster.leader()
        if kind == "killed":
            cluster.later(until - cluster.now, _kill(cluster, (leader,)))
        elif kind == "stopped":
            cluster.later(until - cluster.now, _stop_member_gracefully(cluster, leader))
        elif kind == "isolated":
            cluster.later(until - cluster.now, cluster.isolate(leader))

    cluster.later(length / 3, remove_leader)


# -- the network -------------------------------------------------------------------------------------------------------


def _draw_partition(picker: FaultArgumentPicker[FaultTarget]) -> Arguments | None:
    if len(names := picker.hosts()) < 2:
        return None
    at = picker.rng.randrange(1, len(names))
    there = picker.cluster.there()
    members = [name for name in names if name in there]
    if len(members) % 2 == 0 and picker.rng.random() < 0.7:
        # Split the members evenly. Neither half is a quorum, but a bug could treat both as one.
        side = [*members[: len(members) // 2], *(name for name in names[:at] if name not in members)]
        return {"side": tuple(side), "other": tuple(name for name in names if name not in side)}
    return {"side": tuple(names[:at]), "other": tuple(names[at:])}


def _draw_bridged_partition(picker: FaultArgumentPicker[FaultTarget]) -> Arguments | None:
    """Draw a partition of the members into two halves, with one remaining member that both halves can reach.

    Clients can reach all members.
    """
    names = picker.cluster.there()
    if len(names) < 3:
        return None
    picker.rng.shuffle(names)
    middle = len(names) // 2
    return {"side": tuple(names[:middle]), "other": tuple(names[middle + 1 :])}


def _draw_leader_partition(picker: FaultArgumentPicker[FaultTarget]) -> dict[str, tuple[str, ...]] | None:
    """Draw the two sides of a partition.

    One side has a single member, usually the leader, and some or all clients. The other side has all remaining hosts.
    """
    names = picker.cluster.there()
    clients = picker.cluster.living_clients()
    if len(names) < 3:
        return None
    alone = picker.cluster.leader() if picker.rng.random() < 0.8 else picker.member()
    share = picker.rng.choice((0.5, 1.0))
    side = [alone, *(name for name in clients if picker.rng.random() < share)]
    return {"side": tuple(side), "other": tuple(name for name in (*names, *clients) if name not in side)}


def _draw_reconnect_old_leader_arguments(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    election = picker.cluster.config.election_timeout_ms / 1000
    sides = _draw_leader_partition(picker)
    return sides and {
        **sides,
        "seconds": picker.seconds(1.5 * election, 3 * election),
        "down": picker.seconds(election, 5 * election),
        "anew": float(picker.rng.random() < 0.5),
    }


def _reconnect_old_leader(
    cluster: SimulatedCluster, side: tuple[str, ...], other: tuple[str, ...], seconds: float, down: float, anew: float
) -> None:
    """Partition the leader away, and later reconnect it just as its successor crashes.

    The old leader's uncommitted entries then compete in the next election with the entries that were committed
    meanwhile.

    Args:
        side: The old leader, followed by the clients that are partitioned with it.
        seconds: The duration of the partition.
        down: How long the new leader stays down, in seconds.
        anew: 1 to restart the old leader when it is reconnected.
    """
    heal = cluster.partition(side, other)

    def reconnect() -> None:
        heal()
        leader = cluster.leader()
        if leader in other:
            cluster.crash(leader)
            cluster.later(down, cluster.revive, leader)
        if anew and cluster.nodes[side[0]].is_up:
            cluster.crash(side[0])
            cluster.revive(side[0])

    cluster.later(seconds, reconnect)


def _draw_stall_leader_arguments(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    """Draw random arguments for `_stall_leader`, or return None if a member is already paused.

    The other members must be running, so that they can elect a new leader. If `visit` is not 0, the leader gets a
    longer pause, so that the sessions of its clients expire.
    """
    if any(node.host is not None and node.host.is_paused for node in picker.cluster.nodes.values()):
        return None
    sides = _draw_leader_partition(picker)
    rng = picker.rng
    visit = rng.choice((0.0, picker.seconds(1, 2)))
    return sides and {
        **sides,
        "turned": (sides["side"][0], *(name for name in picker.cluster.living_clients() if rng.random() < 0.5)),
        "disk": rng.choice((0.0, 0.5, 2.0)),
        "asleep": picker.seconds(3, 6) if visit else picker.seconds(0.6, 4),
        "visit": visit,
        "awake": picker.seconds(0.1, 3),
    }


def _stall_leader(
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

    1. The leader's disk is slowed, and its link to one member is cut.
    2. The leader is paused, and partitioned together with some clients.
    3. The leader stays paused while those clients reach the other members, where they may open new sessions.
    4. The leader resumes, and only a new selection of clients can reach it.

    Args:
        turned: The hosts on the leader's side in step 4.
        disk: The maximum duration of each disk job, in seconds. 0 leaves the disk at normal speed.
        asleep: The duration of step 2, in seconds.
        visit: The duration of step 3, in seconds.
        awake: The duration of step 4, in seconds.
    """
    leader = side[0]
    everywhere = (*side, *other)
    if disk:
        cluster.later(2 * awake + asleep + visit, cluster.slow_disk(leader, disk))
    cluster.later(
        awake + asleep + visit, cluster.partition([leader], [name for name in other if name in cluster.nodes][:1])
    )

    def pause_leader() -> None:
        resume, mend = cluster.pause(leader), cluster.partition(side, other)

        def let_clients_reach_others() -> None:
            mend()
            cluster.later(visit, cluster.partition([leader], [name for name in everywhere if name != leader]))
            cluster.later(visit, resume_leader)

        def resume_leader() -> None:
            rest = [name for name in everywhere if name not in turned]
            cluster.later(awake, cluster.partition([leader], rest))
            cluster.later(awake, cluster.partition(turned[1:], rest, refusing=True))  # makes clients switch at once
            resume()

        cluster.later(asleep, let_clients_reach_others)

    cluster.later(awake / 4, pause_leader)


def draw_link(picker: FaultArgumentPicker[FaultTarget]) -> dict[str, ArgumentValue] | None:
    """Draw the source and target of a link, or return None if a sole member has no live client.

    At least one end is a member, because clients do not connect to each other.
    """
    member = picker.rng.choice(picker.cluster.there())
    if (other := next((name for name in picker.hosts() if name != member), None)) is None:
        return None
    pair = [member, other]
    picker.rng.shuffle(pair)
    return {"source": pair[0], "target": pair[1]}


def _draw_flapping_link(picker: FaultArgumentPicker[FaultTarget]) -> Arguments | None:
    down = picker.seconds(0.05, 1)
    up = picker.seconds(0.05, 1)
    link = draw_link(picker)
    return link and {**link, "down": down, "up": up, "times": float(picker.rng.randrange(2, 8))}


def _flap_link(cluster: SimulatedCluster, source: str, target: str, down: float, up: float, times: float) -> None:
    """Block and unblock a link repeatedly."""
    cluster.note("flapping link", source, target)
    for number in range(int(times)):
        at = number * (down + up)
        cluster.later(at, cluster.network.block, source, target)
        cluster.later(at + down, cluster.network.unblock, source, target)


def _draw_slow_link(picker: FaultArgumentPicker[FaultTarget]) -> Arguments | None:
    rate = picker.rng.choice((0.0, 20_000.0, 200_000.0))
    link = draw_link(picker)
    return link and {**link, "latency": picker.seconds(0.02, 0.5), "rate": rate}


def _degrade_network(cluster: SimulatedCluster, stall: float, cut: float) -> EndFaultCallback:
    """Simulate packet loss on all links, which delays writes and breaks connections."""
    network = cluster.network
    cluster.note("bad network")
    network.set_rule(replace(network.rule, stall=stall, cut=cut, stall_seconds=(0.02, 1.0)))
    return lambda: network.set_rule(replace(network.rule, stall=0.0, cut=0.0))


# -- disks and clocks --------------------------------------------------------------------------------------------------

# The disk stays slow for this many jobs. Taking a snapshot needs more jobs, and installing one needs fewer.
SLOW_DISK_DURATION_IN_JOBS = 6
CLOCK_DRIFT_FRACTION_MAX = 0.01  # far below the clock drift that leases and session timeouts tolerate


def _draw_member_safe_to_wipe(picker: FaultArgumentPicker[SimulatedCluster]) -> dict[str, ArgumentValue] | None:
    """Draw a member whose disk can be lost without endangering the quorum, or return None."""
    name = picker.member()
    return {"member": name} if picker.cluster.membership.can_survive_disk_loss(name) else None


def _draw_corruption(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    kind = picker.rng.choice(("bit", "sector", "misdirected", "metadata", "snapshot"))
    spare = _draw_member_safe_to_wipe(picker)
    return spare and {**spare, "kind": kind, "place": picker.seconds(0, 1)}


def _corrupt_disk(cluster: SimulatedCluster, member: str, kind: str, place: float) -> EndFaultCallback | None:
    if not cluster.membership.can_survive_disk_loss(member):
        return None
    cluster.rot(member, kind, place)
    return partial(cluster.revive, member)


def _wipe(cluster: SimulatedCluster, member: str) -> None:
    if cluster.membership.can_survive_disk_loss(member):
        cluster.wipe(member)


def _draw_delayed_snapshot(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    """Draw a follower to partition, and a duration in which the other members can take two snapshots."""
    leader = picker.cluster.leader()
    names = [name for name in picker.cluster.there() if name != leader]
    if len(names) < 2:
        return None
    seconds = picker.rng.choice((1.0, 2.0))
    return {"member": picker.rng.choice(names), "seconds": seconds, "cut": picker.seconds(1, 3)}


def _delay_snapshot(cluster: SimulatedCluster, member: str, seconds: float, cut: float) -> None:
    """Partition a member while it takes a snapshot on a slow disk.

    When the partition ends, the member may have to install a newer snapshot from the leader. Its own snapshot then
    completes afterwards, and is already obsolete.

    Args:
        seconds: The maximum duration of each disk job. The disk stays slow for SLOW_DISK_DURATION_IN_JOBS such jobs.
        cut: The duration of the partition, in seconds.
    """

    def take_snapshot(name: str) -> None:
        node = cluster.nodes[name]
        if node.server is not None and node.host is not None and node.server.driver is not None:
            node.host.start(_call_ignoring_errors(node.server.take_snapshot), name=f"{name}-snapshot")

    others = [name for name in cluster.nodes if name != member]
    cluster.later(cut + SLOW_DISK_DURATION_IN_JOBS * seconds, cluster.slow_disk(member, seconds))
    take_snapshot(member)
    cluster.later(cut, cluster.partition([member], others, refusing=True))
    for number in (1, 2):
        for name in others:
            cluster.later(number * cut / 3, take_snapshot, name)


async def _call_ignoring_errors(call: Callable[[], Awaitable[object]]) -> None:
    """Await a call to a member, and ignore CopycatError, because the member may have stopped or been deposed."""
    try:
        await call()
    except CopycatError:
        pass


def _draw_clock_jump(picker: FaultArgumentPicker[FaultTarget]) -> Arguments:
    seconds = picker.rng.choice((-1, 1)) * 10 ** picker.rng.uniform(-1, 8)
    return {"host": picker.member(), "seconds": round(seconds, DECIMAL_PLACES)}


RECONNECT_POLL_SECONDS = 0.1
HANDSHAKE_TRIPS = 4  # two to connect, and one for each hello
LEADER_DOWNTIME_SECONDS = 2.0  # for a leader that is crashed after another member lost data


def _draw_data_loss_arguments(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    """Draw random arguments for a fault in which one member, or two followers, lose acknowledged data.

    If two members lose data, neither may be the leader, because only the leader can detect which entries they lost.
    """
    rng = picker.rng
    leader = picker.cluster.leader()
    followers = [member.id for member in picker.cluster.membership.voters if member.id != leader]
    are_two = len(followers) > 2 and rng.random() < 0.5
    return {
        "members": tuple(rng.sample(followers, 2)) if are_two else (picker.member(),),
        "kind": rng.choice(("copy", "copy", "last", "new")),
        "age": picker.seconds(0.1, 3),
        "down": picker.seconds(0, 1),
        "strike": rng.choice((0.0, picker.seconds(0.05, 0.3))),
    }


def _lose_acknowledged_data(
    cluster: SimulatedCluster, members: tuple[str, ...], kind: str, age: float, down: float, strike: float
) -> None:
    """Make members lose data that they have acknowledged, and then restart them normally.

    Args:
        kind: How the data is lost. "copy" backs up each data directory now, and restores that backup after `age`
            seconds. "last" corrupts the last record of each log. "new" erases the directories.
        age: The delay before the data is lost, in seconds.
        down: The minimum delay before the restart, in seconds. The restart also waits until the other members are
            reachable, so that they can detect the loss.
        strike: If not 0, the leader crashes this many seconds after the restart, but not before a handshake can
            complete. In that case, one other follower is partitioned from now until the crash.
    """
    leader = cluster.leader()
    nodes = cluster.nodes
    hosts = {name: node.host for name, node in nodes.items()}
    files = {name: nodes[name].copy() for name in members if nodes[name].may_start}
    others = [member.id for member in cluster.membership.voters if member.id not in members]
    if kind == "copy" and not others:
        # A rolled-back sole voter leads until another member reaches it. See docs/topics/durability.md.
        return
    if kind == "copy" and len(others) == 1 and cluster.membership.is_last_entry_a_change:
        return  # if another fault then damages the copy's last record, it is that of a sole voter, and rightly halts
    late = [name for name in others if name != leader][:1] if strike and leader in others else []
    heal = cluster.partition(late, [name for name in nodes if name not in late], refusing=True)

    def lose_data() -> None:
        # A member that has restarted meanwhile no longer knows which entries these members acknowledged.
        if not cluster.membership.can_survive_disk_loss(*members) or any(
            nodes[name].host is not hosts[name] for name in hosts
        ):
            heal()
            return
        for name in members:
            if kind == "copy":
                cluster.put_back(name, files[name])
            elif kind == "last":
                cluster.rot(name, kind, 1)
            else:
                cluster.wipe(name)
        cluster.later(down, restart_members)

    def restart_members() -> None:
        if not cluster.are_connected(members, [name for name in others if name not in late]):
            cluster.later(RECONNECT_POLL_SECONDS, restart_members)
            return
        cluster.start(*members)
        if late:
            # Only the leader may know of the loss, and no member can detect it before the leader's hello has arrived.
            cluster.later(max(strike, HANDSHAKE_TRIPS * cluster.network.rule.latency[1]), crash_leader)

    def crash_leader() -> None:
        cluster.crash(leader, power=True)
        heal()
        cluster.later(LEADER_DOWNTIME_SECONDS, cluster.revive, leader)

    cluster.later(age, lose_data)


# -- membership changes and leadership transfers -----------------------------------------------------------------------

MEMBERS_MAX = 5
# A voter is added only if there are at most this many, because such a cluster can hardly spare a member.
ADD_VOTER_THRESHOLD = 3
TRANSFER_WAIT_SECONDS = 1.0  # how long to watch for the election that a requested transfer causes
TRANSFER_POLL_SECONDS = 0.0005
ELECTION_TIMEOUTS_TO_DETECT_FAILURE = 4  # election timeouts after which a leader has noticed which members are down
UNRESPONSIVE_TRANSFEREE_FAULT_NAME = "leadership was handed to silence"
UNRESPONSIVE_TRANSFEREE_FAULTS_MAX = 2  # per simulation, because each costs a few hundred commands
BURST_BEFORE_TRANSFER_SECONDS = 0.1  # time for all clients to start their burst of requests
LEADER_PAUSE_AT_TRANSFER_SECONDS = 0.03
FEATURE_LEVEL_CAP_PROBABILITY = 0.25  # the fraction of upgraded members that get `level_max`


def _draw_join(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    nodes = picker.cluster.nodes
    if len(picker.cluster.there()) >= MEMBERS_MAX or len(nodes) == len(MEMBER_NAMES):
        return None
    is_calm = not picker.cluster.membership.is_changing
    return {"member": MEMBER_NAMES[len(nodes)], "vote": float(is_calm and picker.rng.random() < 0.7)}


def _join(cluster: SimulatedCluster, member: str, vote: float) -> None:
    """Start a new member, as a voter if `vote` is 1. Only a learner may join during another membership change."""
    if not vote or not cluster.membership.is_changing:
        cluster.join(member, vote=bool(vote))


def _draw_new_voter(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    """Draw a learner to promote or a new member to add, if the cluster has few voters."""
    membership = picker.cluster.membership
    nodes = picker.cluster.nodes
    if membership.is_changing or len(membership.voters) > ADD_VOTER_THRESHOLD:
        return None
    waiting = [member.id for member in membership.members if membership.is_change_safe(Change.PROMOTE, member.id)]
    return (
        {"member": waiting[0] if waiting else MEMBER_NAMES[len(nodes)]}
        if waiting or len(nodes) < len(MEMBER_NAMES)
        else None
    )


def _add_voter(cluster: SimulatedCluster, member: str) -> None:
    if member in cluster.nodes:
        cluster.membership.request_change_if_safe(Change.PROMOTE, member)
    elif not cluster.membership.is_changing:
        cluster.join(member)


def _draw_removal(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    name = picker.member()
    kind = picker.rng.choice(("leave", "removed"))
    return {"member": name, "kind": kind} if picker.cluster.membership.is_change_safe(Change.REMOVE, name) else None


def _remove_member(cluster: SimulatedCluster, member: str, kind: str) -> None:
    """Remove a member from the cluster.

    Args:
        kind: "leave" makes the member request its own removal. "removed" makes an administrator request it.
    """
    if kind == "leave":
        cluster.membership.leave_if_safe(member)
    else:
        cluster.membership.request_change_if_safe(Change.REMOVE, member)


def _draw_promotion_or_demotion(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    name = picker.rng.choice(picker.cluster.there())
    for change in (Change.PROMOTE, Change.DEMOTE):
        if picker.cluster.membership.is_change_safe(change, name):
            return {"member": name, "kind": str(change), "cut": _draw_isolation_seconds(picker, 0.5)}
    return None


def _promote_or_demote(cluster: SimulatedCluster, member: str, kind: str, cut: float) -> None:
    """Promote or demote a member.

    Args:
        kind: "promote" or "demote".
        cut: How long the leader is then partitioned from the other members, in seconds.
    """
    cluster.membership.request_change_if_safe(Change(kind), member)
    if cut:
        _isolate_from_members(cluster, cluster.leader(), cut)


def _draw_isolation_seconds(picker: FaultArgumentPicker[SimulatedCluster], probability: float) -> float:
    return picker.seconds(0.1, picker.duration_max) if picker.rng.random() < probability else 0.0


def _isolate_from_members(cluster: SimulatedCluster, leader: str, seconds: float) -> None:
    """Partition the leader from the other members, but not from clients or the administrator, for `seconds`."""
    cluster.later(seconds, cluster.partition([leader], [name for name in cluster.nodes if name != leader]))


def _draw_transferee(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    if picker.cluster.membership.is_changing:
        return None
    return {"member": picker.rng.choice(picker.cluster.there()), "cut": _draw_isolation_seconds(picker, 0.8)}


def _transfer_leadership(cluster: SimulatedCluster, member: str, cut: float) -> None:
    """Request a leadership transfer to `member`.

    Args:
        cut: If not 0, the old leader is partitioned from the other members for this many seconds, as soon as the
            election starts. Clients can still reach the old leader.
    """
    leader = cluster.leader()
    until = cluster.now + TRANSFER_WAIT_SECONDS
    term = cluster.term(leader)
    cluster.membership.request_change_if_safe(Change.TRANSFER, member)

    def poll_for_election() -> None:
        if any(cluster.term(name) > term for name in cluster.nodes if name != leader):
            _isolate_from_members(cluster, leader, cut)
        elif cluster.now < until:
            cluster.later(TRANSFER_POLL_SECONDS, poll_for_election)

    if cut:
        poll_for_election()


def _draw_unsafe_change(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    """Draw arguments for a membership change that the cluster must refuse.

    The arguments name the members to crash first, and a live voter whose removal or demotion would then lose the
    quorum.
    """
    membership = picker.cluster.membership
    rng = picker.rng
    voters = [member.id for member in membership.voters]
    absent = membership.unavailable_voters
    there = [name for name in voters if name not in absent]
    away = [*absent, *rng.sample(there, max((len(voters) - 1) // 2 - len(absent), 0))]
    there = [name for name in there if name not in away]
    if membership.is_changing or not away or not 2 * len(there) > len(voters) > 2 * (len(there) - 1):
        return None
    return {
        "members": tuple(sorted(away)),
        "member": rng.choice(there),
        "kind": rng.choice(("remove", "demote")),
    }


def _request_unsafe_change(
    cluster: SimulatedCluster, members: tuple[str, ...], member: str, kind: str
) -> EndFaultCallback:
    """Crash `members`, wait until the leader has noticed, and then request a change that would lose the quorum."""
    cluster.crash(*(name for name in members if name not in cluster.hindrances.members))

    def request_change() -> None:
        if cluster.membership.unavailable_voters == frozenset(members) and not cluster.membership.is_changing:
            cluster.membership.request_unchecked_change(Change(kind), member)

    cluster.later(ELECTION_TIMEOUTS_TO_DETECT_FAILURE * cluster.config.election_timeout_ms / 1000, request_change)
    return partial(cluster.revive, *members)


def _draw_unresponsive_transferee(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    leader = picker.cluster.leader()
    transferees = [member.id for member in picker.cluster.membership.voters if member.id != leader]
    if (
        not transferees
        or picker.cluster.faults[UNRESPONSIVE_TRANSFEREE_FAULT_NAME] >= UNRESPONSIVE_TRANSFEREE_FAULTS_MAX
    ):
        return None
    return {"member": picker.rng.choice(transferees), "kind": picker.rng.choice(("paused", "dead"))}


def _transfer_to_unresponsive_member(cluster: SimulatedCluster, member: str, kind: str) -> EndFaultCallback:
    """Transfer leadership to a member that stops responding at that moment, during a burst of client requests.

    The leader is also paused briefly, so that it handles the transfer and the queued requests in one event-loop
    iteration.

    Args:
        kind: How the transferee fails: "paused" or "dead".
    """
    node = cluster.nodes[cluster.leader()]
    silenced = cluster.nodes[member].host
    cluster.note(UNRESPONSIVE_TRANSFEREE_FAULT_NAME, member, kind)
    cluster.rush.set()
    cluster.rush.clear()

    def request_transfer() -> None:
        if kind == "dead":
            cluster.crash(member, power=True)
        elif silenced is not None:
            silenced.pause()
        if node.server is not None and node.host is not None and node.server.driver is not None:
            node.host.pause()
            node.host.start(
                _call_ignoring_errors(partial(node.server.transfer_leadership, member)), name=f"{node.name}-hand-over"
            )
            cluster.later(LEADER_PAUSE_AT_TRANSFER_SECONDS, node.host.resume)

    def end() -> None:
        if kind == "paused" and silenced is not None:
            silenced.resume()
        else:
            cluster.revive(member)

    cluster.later(BURST_BEFORE_TRANSFER_SECONDS, request_transfer)
    return end


def _draw_upgrade(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    """Draw a member to upgrade, from the first of these groups that is not empty.

    1. Voters on an earlier release.
    2. Other members on an earlier release.
    3. Members that were upgraded with `level_max`.
    4. All members.
    """
    releases = picker.cluster.releases
    hindered = picker.cluster.hindrances.members
    earlier = [name for name in releases.members_to_upgrade if releases[name].machines is not releases.latest.machines]
    voting = [member.id for member in picker.cluster.membership.voters if member.id in earlier]
    names = [
        name
        for name in voting or earlier or releases.members_to_upgrade or picker.cluster.there()
        if name not in hindered
    ]
    if not names:
        return None
    name = picker.rng.choice(names)
    is_held = name in earlier and picker.rng.random() < FEATURE_LEVEL_CAP_PROBABILITY
    return {"member": name, "kind": "held-back" if is_held else "free"}


def _upgrade(cluster: SimulatedCluster, member: str, kind: str) -> None:
    """Upgrade a member to the latest release.

    Args:
        kind: "held-back" starts the member with the earlier release's level as `level_max`, so that Copycat's level
            cannot rise. "free" sets no limit.
    """
    held_back = replace(cluster.releases.latest, options={"level_max": SERVING_LEVEL_MIN})
    cluster.releases.upgrade(member, held_back if kind == "held-back" else None)


def _draw_deployment(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments:
    kind = picker.rng.choice(("old", "new", "new"))
    return {"member": picker.member(), "kind": kind, "orderly": float(picker.rng.random() < 0.5)}


def drift_release(kind: str) -> Release:
    """Return the "old" or the "new" release of the classes of the workload "drift"."""
    return Release.of(*MACHINES, DRIFT_RELEASES[kind], BANK_RELEASES[kind])


def _deploy(cluster: SimulatedCluster, member: str, kind: str, orderly: float) -> EndFaultCallback:
    """Stop or kill a member, and return a function that starts it with `drift_release(kind)`."""
    if orderly:
        cluster.stop(member)
    else:
        cluster.crash(member)

    def start() -> None:
        cluster.crash(member)
        if cluster.invariants.allows_repairs:  # without the workload "drift", there is no class to edit
            cluster.releases.upgrade(member, drift_release(kind))
        cluster.revive(member)

    return start


# -- faults during bootstrap, and permanent faults ---------------------------------------------------------------------


def _erase_directory_during_bootstrap(cluster: SimulatedCluster, member: str) -> EndFaultCallback | None:
    """Erase a member's data directory if the cluster has not completed its bootstrap. Otherwise do nothing.

    Before the bootstrap is complete, the loss of a directory is harmless.
    """
    if cluster.membership.is_bootstrapped:
        return None
    cluster.renew(member)
    return partial(cluster.revive, member)


def _draw_minority(picker: FaultArgumentPicker[SimulatedCluster]) -> Arguments | None:
    """Draw voters that can fail permanently and still leave a healthy quorum, or return None.

    The result is either a single voter or the largest possible minority.
    """
    voters = [member.id for member in picker.cluster.membership.voters]
    most = (len(voters) - 1) // 2
    if not most:
        return None
    chosen = picker.rng.sample(voters, picker.rng.choice((1, most)))
    return {"members": tuple(chosen)} if picker.cluster.membership.has_quorum_without(chosen) else None


def _apply_permanent_fault(hindrance: Hindrance, cluster: SimulatedCluster, members: tuple[str, ...]) -> None:
    if cluster.membership.has_quorum_without(members):
        cluster.hinder(hindrance, *members)


# -- the table of faults -----------------------------------------------------------------------------------------------


def _draw_member(picker: FaultArgumentPicker[FaultTarget]) -> Arguments:
    return {"member": picker.member()}


def _draw_member_as_host_argument(picker: FaultArgumentPicker[FaultTarget]) -> Arguments:
    return {"host": picker.member()}


def _draw_client_as_host_argument(picker: FaultArgumentPicker[FaultTarget]) -> Arguments | None:
    name = picker.client()
    return {"host": name} if name is not None else None


def _draw_members(picker: FaultArgumentPicker[FaultTarget]) -> Arguments:
    return {"members": picker.members()}


PAUSE = Fault(draw=_draw_member_as_host_argument, begin=lambda cluster, host: cluster.pause(host))
SUSPEND = Fault(
    draw=lambda picker: {"host": picker.member(), "seconds": picker.seconds(0.1, picker.duration_max)},
    begin=lambda cluster, host, seconds: cluster.suspend(host, seconds),
    has_duration=False,
)
PARTITION = Fault(draw=_draw_partition, begin=lambda cluster, side, other: cluster.partition(side, other))
ISOLATE = Fault(draw=_draw_member_as_host_argument, begin=lambda cluster, host: cluster.isolate(host))

FAULTS: dict[str, Fault] = {
    "kill": Fault(draw=_draw_members, begin=_kill),
    "cut-power": Fault(draw=_draw_members, begin=_cut_power),
    "stop": Fault(draw=_draw_member, begin=_stop_member_gracefully),
    "storm": Fault(draw=_draw_restart_storm, begin=_restart_storm, has_duration=False),
    "pause": PAUSE,
    "suspend": SUSPEND,
    "partition": PARTITION,
    "one-way-partition": Fault(
        draw=_draw_partition, begin=lambda cluster, side, other: cluster.partition(side, other, one_way=True)
    ),
    "refusing-partition": Fault(
        draw=_draw_leader_partition, begin=lambda cluster, side, other: cluster.partition(side, other, refusing=True)
    ),
    "old-leader": Fault(draw=_draw_reconnect_old_leader_arguments, begin=_reconnect_old_leader, has_duration=False),
    "standstill": Fault(draw=_draw_stall_leader_arguments, begin=_stall_leader, has_duration=False),
    "isolate": ISOLATE,
    "bridge": replace(PARTITION, draw=_draw_bridged_partition),
    "flap": Fault(draw=_draw_flapping_link, begin=_flap_link, has_duration=False),
    "slow-link": Fault(
        draw=_draw_slow_link,
        begin=lambda cluster, source, target, latency, rate: cluster.slow_link(source, target, latency, rate),
    ),
    "bad-network": Fault(
        draw=lambda picker: {"stall": picker.seconds(0, 0.2), "cut": picker.rng.choice((0.0, 0.01, 0.05))},
        begin=_degrade_network,
    ),
    "slow-disk": Fault(
        draw=lambda picker: {"member": picker.member(), "seconds": picker.rng.choice((0.05, 0.3, 2.0))},
        begin=lambda cluster, member, seconds: cluster.slow_disk(member, seconds),
    ),
    "fail-disk": Fault(draw=_draw_member, begin=lambda cluster, member: cluster.fail_disk(member)),
    "fill-disk": Fault(
        draw=lambda picker: {"member": picker.member(), "free": float(picker.rng.randrange(5000))},
        begin=lambda cluster, member, free: cluster.fill_disk(member, free),
    ),
    "rot": Fault(draw=_draw_corruption, begin=_corrupt_disk),
    "jump-clock": Fault(
        draw=_draw_clock_jump, begin=lambda cluster, host, seconds: cluster.skew(host, jump=seconds), has_duration=False
    ),
    "drift-clock": Fault(
        draw=lambda picker: {
            "host": picker.hosts()[0],
            "rate": round(1 + picker.rng.uniform(-CLOCK_DRIFT_FRACTION_MAX, CLOCK_DRIFT_FRACTION_MAX), 5),
        },
        begin=lambda cluster, host, rate: cluster.skew(host, rate=rate),
        has_duration=False,
    ),
    "wipe": Fault(draw=_draw_member_safe_to_wipe, begin=_wipe, has_duration=False, destroys_disk=True),
    "forget": Fault(draw=_draw_data_loss_arguments, begin=_lose_acknowledged_data, has_duration=False),
    "late-snapshot": Fault(draw=_draw_delayed_snapshot, begin=_delay_snapshot, has_duration=False),
    "long-scan": Fault(draw=_draw_long_scan, begin=start_long_scan, has_duration=False),
    "slow-commands": Fault(draw=_draw_slow_commands, begin=_slow_down_commands, has_duration=False),
    "slow-replay": Fault(draw=_draw_slow_replay, begin=_restart_with_slow_replay, has_duration=False),
    "renew": Fault(draw=_draw_member, begin=_erase_directory_during_bootstrap),
    **{
        f"{hindrance}-for-good": Fault(
            draw=_draw_minority, begin=partial(_apply_permanent_fault, hindrance), has_duration=False
        )
        for hindrance in Hindrance
    },
    "join": Fault(draw=_draw_join, begin=_join, has_duration=False, may_add_member=True),
    "reinforce": Fault(draw=_draw_new_voter, begin=_add_voter, has_duration=False, may_add_member=True),
    "remove": Fault(draw=_draw_removal, begin=_remove_member, has_duration=False),
    "change-vote": Fault(draw=_draw_promotion_or_demotion, begin=_promote_or_demote, has_duration=False),
    "hand-over": Fault(draw=_draw_transferee, begin=_transfer_leadership, has_duration=False),
    "unwise-change": Fault(draw=_draw_unsafe_change, begin=_request_unsafe_change),
    "upgrade": Fault(draw=_draw_upgrade, begin=_upgrade, has_duration=False),
    "deploy": Fault(draw=_draw_deployment, begin=_deploy),
    "silent-heir": Fault(draw=_draw_unresponsive_transferee, begin=_transfer_to_unresponsive_member),
    "pause-client": replace(PAUSE, draw=_draw_client_as_host_argument),
    "suspend-client": replace(SUSPEND, draw=_draw_suspended_client),
    "isolate-client": replace(ISOLATE, draw=_draw_client_as_host_argument),
    "kill-client": Fault(
        draw=_draw_killed_client,
        begin=lambda cluster, client, power: cluster.crash(client, power=bool(power)),
        has_duration=False,
    ),
}
"""All faults of a simulated cluster, by the names that scripts use."""
