"""Tests that logs do not diverge when a SKIP block reuses the indices and the term of entries lost in a crash."""

import asyncio
from copy import replace

import pytest

from copycat.collections import DistributedMap
from copycat.raft.core.effects import Truncate
from copycat.raft.protocol.entries import BlockKind
from copycat.testing import simulate
from tests.raft.core.member import Member, answers, append_to, blocks_of


@pytest.mark.simulation
@pytest.mark.slow
def test_joining_member_gets_no_entries_before_the_configuration_that_adds_it_is_durable():
    async def scenario(cluster):
        def raft_of(name):
            return cluster.nodes[name].server.driver.raft

        entries = await (await cluster.client()).create("map", DistributedMap)
        await entries.put("kept", 1)
        await asyncio.sleep(1)  # until the feature level is stored
        cluster.stall_disk("a", 4)
        put = entries.put("retried", 2)  # its flush delays the jobs that store the configuration
        await asyncio.sleep(0.1)
        cluster.join("b", vote=False)
        await asyncio.sleep(3)
        lost, term = raft_of("a").membership, raft_of("a").term
        assert lost.learners == ("b",)
        assert cluster.nodes["b"].server.driver is None

        cluster.crash("a", power=True)
        cluster.start("a")
        await cluster.elected()
        log = raft_of("a").log
        assert (log.term_at(lost.index), log.checksum_at(lost.index)) == (term, None)  # inside the SKIP block

        await put
        assert (await entries.get("kept"), await entries.get("retried")) == (1, 2)
        await cluster.until(lambda: cluster.nodes["b"].server.driver is not None, 30, "the join")
        assert await cluster.level() == raft_of("b").applied_index

    simulate(scenario, members=1)


@pytest.mark.parametrize(("skipped_count", "hint"), [(1, 2), (2, 3), (3, 4), (1000, 4)])
def test_follower_that_holds_the_lost_entries_replaces_them_with_the_skip_block(skipped_count, hint):
    """In a real cluster, this happens only to a member whose removal leaves the leader as the sole member."""
    kept = blocks_of(1, 1)
    lost = blocks_of(1, 1, after=kept)
    skip = replace(lost[0], count=skipped_count, kind=BlockKind.SKIP, chain=kept[-1].chain, body=b"")
    (first_of_term,) = blocks_of(2, after=[*kept, skip])
    member = Member([*kept, *lost], term=2)

    (response,) = answers(member.receive("b", append_to([*kept, skip], [first_of_term], term=2)))
    assert (response.accepted, response.hint_index) == (False, hint)  # before the end of the SKIP block

    assert Truncate(kept[-1].last_index) in member.receive("b", append_to(kept, [skip, first_of_term], term=2))
    assert member.raft.log.term_and_checksum_at(first_of_term.last_index) == (2, first_of_term.chain)
