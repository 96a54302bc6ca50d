"""Tests that the log detects simulated disk corruption, wherever it is injected."""

import pytest

from copycat.testing.simulator.disk import FaultyDisk, corrupt_file, synced_end_offset
from tests.io.storage.helpers import append, flush, make_disk, newest_segment, open_log

PLACES = [number / 40 for number in range(41)]
DIRECTORY = "data"


def disk_with_a_log(*, flushes: int, together: int = 1) -> FaultyDisk:
    """Its log was flushed so often, with some blocks each time."""
    disk = make_disk()
    log = open_log(disk)
    for number in range(flushes):
        for _ in range(together):
            append(log, b"%03d" % number * 100)
        flush(log)
    log.close()
    return disk


@pytest.mark.long
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", ["bit", "sector", "misdirected"])
def test_injected_corruption_is_detected_as_a_hole_and_never_as_a_torn_tail(kind: str, place: float) -> None:
    disk = disk_with_a_log(flushes=12)
    before = disk.contents(newest_segment(disk))

    told = corrupt_file(disk, DIRECTORY, kind, place)

    if disk.contents(newest_segment(disk)) == before:  # a sector over itself
        assert kind == "misdirected"
        return
    log = open_log(disk)
    assert log.faulty_from is not None, told
    assert log.torn_path is None
    log.close()


@pytest.mark.parametrize("kind", ["bit", "sector", "misdirected"])
def test_damage_skips_a_log_with_a_single_flush(kind: str) -> None:
    disk = disk_with_a_log(flushes=1, together=12)
    before = disk.contents(newest_segment(disk))

    assert corrupt_file(disk, DIRECTORY, kind, 0.5) == "nothing: there is too little"

    assert disk.contents(newest_segment(disk)) == before


def test_proven_end_of_a_segment_stops_before_corruption() -> None:
    disk = disk_with_a_log(flushes=12)
    path = newest_segment(disk)
    sound = synced_end_offset(disk.contents(path))
    disk.flip_bit(path, sound // 2 + 4096)
    damaged = synced_end_offset(disk.contents(path))
    disk.flip_bit(path, 10)

    assert 4096 < damaged < sound
    assert synced_end_offset(disk.contents(path)) == 0
    assert synced_end_offset(b"") == 0


@pytest.mark.parametrize("kind", ["bit", "sector", "misdirected", "metadata"])
def test_damage_does_nothing_on_a_wiped_disk(kind: str) -> None:
    assert corrupt_file(FaultyDisk(), DIRECTORY, kind, 0.5) == "nothing: there is too little"
