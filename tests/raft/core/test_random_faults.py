"""Tests that random faults in a cluster of Raft cores break no invariant and lose no acknowledged write."""

import pytest
from tools.search.cores import CoreCluster, CoreNode

from copycat.raft.core.config import RaftConfig
from copycat.raft.core.events import LeadershipTransferRequested
from tests.support.seeds import seeds


@pytest.mark.nightly_after(7)
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60, quick=15))
@pytest.mark.parametrize("more", ["nothing", "snapshots", "members"])
def test_random_faults_never_break_an_invariant_and_the_cluster_recovers(seed: int, more: str) -> None:
    """After random crashes, partitions, message loss and slow disks, each member must hold all acknowledged writes."""
    config = RaftConfig(notice_ms=0, install_bytes_max=(40, 400)[seed % 2])
    cluster = CoreCluster((3, 3, 5, 4, 2)[seed % 5], seed=seed, config=config)
    if more == "members":
        cluster.join("x", "y", "z")
    draw = cluster.random
    acknowledged: set[bytes] = set()
    for step in range(120):
        cluster.run(draw.randint(1, 120))
        dice = draw.random()
        name = draw.choice(cluster.names)
        if dice < 0.08:
            cluster.kill(name)
            if draw.random() < 0.5:
                cluster.report_unreachable(name)
        elif dice < 0.2:
            for each in cluster.names:
                if cluster.nodes[each].raft is None:
                    cluster.start(each)
                    cluster.report_reachable(each)
        elif dice < 0.25:
            cluster.isolate(name)
        elif dice < 0.28:
            cluster.cut_links.add((name, draw.choice(cluster.names)))
        elif dice < 0.36:
            cluster.heal()
        elif dice < 0.4:
            cluster.loss_rate = draw.choice([0.0, 0.1, 0.3])
        elif dice < 0.43:
            cluster.nodes[name].flush_ms = draw.choice([(1, 3), (20, 300)])
        else:
            for each in cluster.names:
                if cluster.nodes[each].raft is not None:
                    cluster.propose(each, f"{each}{step}".encode(), draw.randint(1, 4))
        if more == "members" and draw.random() < 0.3:
            change_members(cluster)
        if more != "nothing" and draw.random() < 0.3:
            cluster.take_snapshot(draw.choice(cluster.names), keep=draw.choice([0, 0, 5]))
        for node in cluster.nodes.values():
            acknowledged.update(node.applied_bodies)
    cluster.heal()
    cluster.loss_rate = 0.0
    for each in cluster.names:
        cluster.nodes[each].flush_ms = (1, 3)
        if cluster.nodes[each].raft is None:
            cluster.start(each)
    for each in cluster.names:
        cluster.report_reachable(each)
    cluster.elect()
    cluster.run(5_000)
    leader = cluster.nodes[cluster.elect()]
    assert leader.raft is not None
    for member in leader.raft.membership.members:
        assert cluster.nodes[member].state == leader.state
    assert acknowledged <= set(leader.applied_bodies)


def change_members(cluster: CoreCluster) -> None:
    """Somebody joins, is given or loses a vote, leaves, or is to lead: whatever a member that leads is asked for."""
    draw = cluster.random
    for node in cluster.nodes.values():
        if node.raft is None or not node.raft.is_leader:
            continue
        active, passive = list(node.raft.membership.voters), list(node.raft.membership.learners)
        name = draw.choice(cluster.names)
        dice = draw.random()
        if dice < 0.2:
            cluster.step(node.name, [LeadershipTransferRequested(draw.choice([None, name]))])
            continue
        if name in active:
            active.remove(name)
            passive += [name] if dice < 0.5 else []
        elif name in passive:
            passive.remove(name)
            active += [name] if dice < 0.7 else []
        else:
            passive.append(name)
        cluster.propose_configuration(node.name, sorted(active), sorted(passive))


@pytest.mark.nightly_after(3)
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(80, quick=20))
def test_damaged_logs_are_repaired_without_stale_reads_under_random_faults(seed: int) -> None:
    """Disks lose durable data, members pause, and leadership is transferred just as a repair ends."""
    cluster = CoreCluster((3, 5)[seed % 2], seed=seed)
    draw, names = cluster.random, list(cluster.names)
    asked: dict[object, int] = {}  # by read, the highest index that anybody had committed
    acknowledged: set[bytes] = set()
    for node in cluster.nodes.values():
        node.clear_fault_ms = (0, 150)
    for step in range(150):
        cluster.run(draw.randint(1, 80))
        dice, name = draw.random(), draw.choice(names)
        if dice < 0.1:
            damage(cluster, name)
        elif dice < 0.2:
            for each in names:
                start(cluster, each)
        elif dice < 0.25:
            cluster.pause(name)
        elif dice < 0.35:
            for each in names:
                cluster.resume(each)
        elif dice < 0.4:
            cluster.isolate(name)
            cluster.report_unreachable(name)
        elif dice < 0.5:
            heal(cluster)
        elif dice < 0.6:
            for each in names:
                cluster.step(each, [LeadershipTransferRequested(name)])
        elif dice < 0.65:
            cluster.nodes[name].flush_ms = draw.choice([(1, 3), (20, 200)])
        else:
            for each in names:
                cluster.propose(each, f"{each}{step}".encode())
        committed = max(node.raft.commit_index for node in cluster.nodes.values() if node.raft is not None)
        for each in names:
            asked[each, step] = committed
            cluster.read(each, (each, step))
        for node in cluster.nodes.values():
            acknowledged.update(node.applied_bodies)
            while node.reads_ready:
                token, index = node.reads_ready.pop()
                assert index >= asked[token], f"{node.name} read as of {index} what was at {asked[token]}"
    for each in names:
        cluster.resume(each)
        cluster.nodes[each].flush_ms = (1, 3)
        start(cluster, each)
    heal(cluster)
    cluster.elect()
    cluster.run(5_000)
    leader = cluster.nodes[cluster.elect()]
    assert all(not node.faulty and node.state == leader.state for node in cluster.nodes.values())
    assert acknowledged <= set(leader.applied_bodies)


def damage(cluster: CoreCluster, name: str) -> None:
    """Let the disk of this member lose the end of its log, if a majority has lost nothing, and start it again."""
    node = cluster.nodes[name]
    hurt = [each for each in cluster.nodes.values() if each is not node and is_hurt(each)]
    if 2 * (len(hurt) + 1) < len(cluster.nodes) and node.durable_block_count:
        cluster.kill(name)
        cluster.damage(name, cluster.random.randrange(node.durable_block_count))
        start(cluster, name)


def is_hurt(node: CoreNode) -> bool:
    """Whether it lacks what it once acknowledged, or does not know yet that it lacks nothing."""
    return node.faulty or (node.raft is not None and node.raft.role.name == "passive")


def start(cluster: CoreCluster, name: str) -> None:
    if cluster.nodes[name].raft is None:
        cluster.start(name)
        cluster.report_reachable(name)


def heal(cluster: CoreCluster) -> None:
    cluster.heal()
    for name in cluster.names:
        cluster.report_reachable(name)
