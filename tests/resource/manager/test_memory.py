"""Tests of the memory that a member needs for an entry."""

import tracemalloc
from typing import Any

import pytest

from copycat.collections import DistributedCache, DistributedMap, map_machine
from copycat.collections.map_machine import PACKED_VALUE_BYTES_MAX
from tests.resource.manager.logs import Log

COUNT = 1300  # just below the size at which a dict grows


@pytest.mark.slow
@pytest.mark.parametrize(
    ("resource", "lifetime", "bytes_max"),
    [(DistributedMap, [0, 0], 240), (DistributedMap, [60_000, 0], 440), (DistributedCache, [60_000], 480)],
)
def test_entry_with_a_value_of_100_bytes_takes_little_memory(
    resource: Any, lifetime: list[int], bytes_max: int
) -> None:
    log = Log(resource)
    puts = [[log.target, 0, map_machine.PUT, b"s%d" % number, bytes(102), *lifetime] for number in range(COUNT)]
    tracemalloc.start()
    try:
        log.apply(*puts)
        log.replicas.blocks.clear()
        allocations = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/copycat/*")])
    finally:
        tracemalloc.stop()

    assert sum(each.size for each in allocations.traces) / COUNT / len(log.replicas.replicas) < bytes_max


@pytest.mark.parametrize("size", [0, 1, PACKED_VALUE_BYTES_MAX, PACKED_VALUE_BYTES_MAX + 1])
def test_packed_and_unpacked_entries_keep_value_and_version_through_a_snapshot(size: int) -> None:
    log = Log(DistributedMap)
    value = b"v" * size
    log.apply([log.target, 0, map_machine.PUT, b"sa", value, 0, 0])
    version = log.replicas.index
    log.add_restored_replica()

    assert log.apply([log.target, 0, map_machine.REPLACE_VERSION, b"sa", value, version, 0, 0]) == [True]
    assert log.apply([log.target, 0, map_machine.REMOVE, b"sa"]) == [value]


def test_large_value_is_not_copied_for_each_read() -> None:
    log = Log(DistributedMap)
    log.apply([log.target, 0, map_machine.PUT, b"sa", bytes(PACKED_VALUE_BYTES_MAX + 1), 0, 0])

    first, second = log.replicas.replicas[0].machine(log.target)._get_values(None, [b"sa", b"sa"])

    assert first is second
