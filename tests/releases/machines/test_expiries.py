"""Compact expiries behave exactly like the timers that they replace: those of 0.10, and those of the level before.

The reference applies the same log, except that its level does not rise to `Level.COMPACT_EXPIRIES`. For more seeds,
run `python -m tests.releases.machines.test_expiries COUNT`.
"""

import logging
import sys
from dataclasses import replace
from random import Random

import pytest
from tools.release.released import HERE, released

from copycat.raft.machine.tables import run_to_completion
from copycat.raft.protocol.entries import ItemKind, pack_item, pack_types
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.raft.protocol.wire import decode_results, encode_operations
from copycat.testing.replicas import ReplicatedLog
from tests.portable.support import export
from tests.releases.machines.twins import ENTRY_TYPES, Twin, _comparable_outcome, _plain
from tests.resource.equivalence import CURSORS, bounded, draw_bounds
from tests.resource.equivalence_workload import Workload

BLOCKS = 90


class Member(Twin):
    """A replica that records which timers it fires."""

    def __init__(self, release):
        super().__init__(release)
        self.executor = self._executor
        self.fired = []
        timers = self.executor.context.timers
        pop = timers.pop_due_for_block

        def recording(*arguments):
            for timer in pop(*arguments):
                self.fired.append(describe(timer))
                yield timer

        timers.pop_due_for_block = recording

    def effects(self, block):
        self.fired = []
        outcomes = [each for each in map(_comparable_outcome, self.executor.apply(block)) if each[0] != "LevelsRaised"]
        events = [
            (session.id, batch.index, [*batch.events])
            for session in self.executor.sessions
            for batch in (session.events.unacknowledged_batches() if session.events is not None else ())
        ]
        timers = self.executor.context.timers
        pending = list(map(describe, timers.capture_pending()[0]))
        return outcomes, events, self.fired, pending, len(timers), timers.next_due_time()

    def ask(self, query):
        return _plain(decode_results(self.executor.query(None, encode_operations([query]), 1))[0])

    def counted_by_quotas(self):
        hosts = self.executor.machines.hosts.values()
        return [list(run_to_completion(host.capture(joins_pieces=True, omits_history=True))) for host in hosts]

    def exported(self):
        return export(ReplicatedLog(lambda: self))[1:]


def describe(timer):
    return timer.id, timer.target, timer.method, timer.arguments, timer.due


def compare(seed, release):
    """Return the highest number of compact expiries that existed at once."""
    random = Random(seed)
    reference, guide, members = Member(release), Member(HERE), [Member(HERE), Member(HERE)]
    before = reference.levels | {CORE_LEVEL_NAME: min(reference.levels[CORE_LEVEL_NAME], Level.COMPACT_EXPIRIES - 1)}
    packed = [pack_types(sorted(each.items())) for each in (before, before | {CORE_LEVEL_NAME: Level.COMPACT_EXPIRIES})]
    types = list(dict.fromkeys([ENTRY_TYPES[seed % 3], *random.sample(ENTRY_TYPES, 2), "copycat.queue"]))
    workload = Workload(random, guide.executor, types, before, before)
    rises_at, most = random.randrange(1, BLOCKS // 2), 0
    bounds = draw_bounds(random)

    with bounded(bounds | {"EXPIRIES_PER_RUN_MAX": random.randint(1, 4)}), bounded(bounds, release.package):
        for number in range(BLOCKS):
            where = f"seed {seed}, block {number}"
            block = ours = workload.next_block()
            if number == rises_at:
                block, ours = (
                    replace(block, count=block.count + 1, body=block.body + pack_item(ItemKind.LEVEL, 0, 0, 0, 1, each))
                    for each in packed
                )
            guide.executor.apply(block)
            expected = reference.effects(block)
            assert [each.effects(ours) for each in members] == [expected] * 2, where
            most = max(most, members[0].executor.context.timers.expiry_count)
            for _ in range(3):
                query = workload.next_query()[2]
                host = guide.executor.machines.hosts.get(query[0])
                if host and host.path in ENTRY_TYPES and (host.path, query[2]) not in CURSORS:
                    assert [each.ask(query) for each in members] == [reference.ask(query)] * 2, where
            if random.random() < 0.15:
                assert members[0].hashes() == members[1].hashes(), where
                assert members[1].counted_by_quotas() == guide.counted_by_quotas(), where
                assert members[1].exported() == guide.exported(), where
                members[1] = Member(HERE).install_snapshot(reference if number < rises_at else members[1])
                if number < rises_at:
                    assert members[0].hashes() == reference.hashes(), where
                    reference = Member(release).install_snapshot(members[0])
    return most


@pytest.mark.long
@pytest.mark.nightly
def test_expiries_behave_like_the_timers_of_0_10(caplog):
    caplog.set_level(logging.CRITICAL)
    assert max(compare(seed, released("9cfc85f5")) for seed in range(6)) > 3


@pytest.mark.nightly
@pytest.mark.slow
def test_expiries_behave_like_timers_across_downtime(caplog):
    caplog.set_level(logging.CRITICAL)
    assert max(compare(seed, HERE) for seed in range(3)) > 3


if __name__ == "__main__":
    logging.disable()
    for each in range(int(sys.argv[1])):
        compare(each, released("9cfc85f5") if each % 2 else HERE)
