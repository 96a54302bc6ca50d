"""At the levels of 0.9, this release does exactly what 0.9 does, also where work is split because of its size."""

import logging
from random import Random

import pytest

from copycat.resource.loading import machines_of
from copycat.shipped import SHIPPED
from copycat.testing.local import ResourceReplica
from tests.releases.released import HERE, released
from tests.releases.test_twins import Twin
from tests.resource.equivalence import BLOCKS, bounded, draw_bounds
from tests.resource.equivalence_workload import Workload


@pytest.mark.parametrize("seed", [4, 5, 6, *(pytest.param(each, marks=pytest.mark.long) for each in range(7, 16))])
def test_queues_and_locks_agree_with_0_9_and_each_reads_the_snapshots_of_the_other(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)
    old, random = released("8ba5934e"), Random(seed)
    ours, theirs = Twin(HERE), Twin(old)
    executor = ResourceReplica(machines_of(SHIPPED), {}).executor
    types = ["copycat.queue", "copycat.lock", "copycat.semaphore"]
    workload = Workload(random, executor, types, theirs.levels, theirs.levels)
    bounds = {**draw_bounds(random), "PASSED_OVER_MAX": 1, "TIMERS_A_BLOCK": 1}
    pairs = [(ours, theirs)]

    with bounded(bounds), bounded(bounds, old.package):
        for number in range(BLOCKS):
            if number == BLOCKS // 2:  # at these levels a restored queue may differ, but in the same way in both
                pairs.append((Twin(HERE).install_snapshot(theirs), Twin(old).install_snapshot(ours)))
            block = workload.next_block()
            executor.apply(block)
            for one, other in pairs:
                assert one.apply(block) == other.apply(block), f"at index {block.first_index}"
