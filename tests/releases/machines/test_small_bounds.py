"""At the levels of 0.9, this release does exactly what 0.9 does, also where work is split because of its size."""

import logging
from random import Random

import pytest
from tools.release.released import HERE, released

from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.resource.loading import state_machine_classes
from copycat.testing.local import ResourceReplica
from tests.releases.machines.twins import ENTRY_TYPES, Twin
from tests.resource.equivalence import BLOCKS, bounded, draw_bounds
from tests.resource.equivalence_workload import Workload

NAMES_IN_0_9 = {
    "ADMIN_HISTORY_MAX": "ACTS_MAX",
    "CACHED_KEYS_MAX": "KINDS_MAX",
    "ENTRIES_COPIED_PER_STEP": "COPIED_AT_ONCE",
    "EXPIRED_SKIPS_MAX": "PASSED_OVER_MAX",
    "FAIR_SHARE_TIMERS": "TIMERS_IN_TURN",
    "HISTORY_BYTES_MAX": "BYTES_MAX",
    "HISTORY_CHANGES_MAX": "COUNT_MAX",
    "OBJECTS_FREED_PER_STEP": "FREED_AT_ONCE",
    "PAGE_CHANGES_MAX": "PAGE_COUNT",
    "PAGE_SCANNED_KEYS_MAX": "LOOKED_AT_MAX",
    "REMOVALS_PER_MS": "GONE_A_MILLISECOND",
    "REMOVE_AT_ONCE_MAX": "GONE_AT_ONCE",
    "RESOURCES_SIZED_PER_STEP": "WEIGHED_AT_ONCE",
    "RESTORE_BATCH_SIZE": "RETURNED_AT_ONCE",
    "RESTORE_WINDOW_MS": "KEPT_MS",
    "SMALL_STATE_OBJECTS_MAX": "FEW",
    "SORT_BATCH_KEYS": "RUN_KEYS",
    "STALE_HEAP_ENTRIES_ALLOWED": "SPARE",
    "TIMERS_PER_BLOCK_MAX": "TIMERS_A_BLOCK",
    "_SESSIONS_PER_PART": "_PART_COUNT",
    "_STALE_TARGETS_MAX": "_SPARE",
}
"""The names that release 0.9 has for the bounds that have been renamed since."""

BOUNDS_SINCE_0_9 = {"PACKED_VALUE_BYTES_MAX", "PRUNE_INTERVAL_KEYS", "PRUNE_RADIUS_KEYS"}


@pytest.mark.nightly
@pytest.mark.long
@pytest.mark.parametrize("seed", [4, 5, 6, *(pytest.param(each, marks=pytest.mark.long) for each in range(7, 16))])
def test_queues_and_locks_agree_with_0_9_and_each_reads_the_snapshots_of_the_other(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)
    types = ["copycat.queue", "copycat.lock", "copycat.semaphore"]
    assert_same_as_0_9(seed, types, {"EXPIRED_SKIPS_MAX": 1, "TIMERS_PER_BLOCK_MAX": 1})


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.nightly
def test_maps_and_caches_agree_with_0_9_and_each_reads_the_snapshots_of_the_other(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)
    assert_same_as_0_9(seed, [ENTRY_TYPES[seed % 2], *ENTRY_TYPES[2:]], {})


def assert_same_as_0_9(seed: int, types: list[str], fixed_bounds: dict[str, int]) -> None:
    old, random = released("8ba5934e"), Random(seed)
    ours, theirs = Twin(HERE), Twin(old)
    executor = ResourceReplica(state_machine_classes(BUILTIN_RESOURCES), {}).executor
    workload = Workload(random, executor, types, theirs.levels, theirs.levels)
    bounds = {**draw_bounds(random), **fixed_bounds}
    old_bounds = {NAMES_IN_0_9.get(name, name): bound for name, bound in bounds.items() if name not in BOUNDS_SINCE_0_9}
    pairs = [(ours, theirs)]

    with bounded(bounds), bounded(old_bounds, old.package):
        for number in range(BLOCKS):
            if number == BLOCKS // 2:  # at these levels a restored queue may differ, but in the same way in both
                pairs.append((Twin(HERE).install_snapshot(theirs), Twin(old).install_snapshot(ours)))
            block = workload.next_block()
            executor.apply(block)
            for one, other in pairs:
                assert one.apply(block) == other.apply(block), f"at index {block.first_index}"
