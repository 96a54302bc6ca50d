"""Tests that large pages are requested only for fully resident memory regions."""

import mmap
import threading
from pathlib import Path

import pytest

from copycat.util import large_pages
from copycat.util.large_pages import (
    MADVISE_RANGE_BYTES,
    PAGE_BYTES,
    SMAPS_PATH,
    ranges_suited_to_huge_pages,
    request_huge_pages,
)

FACTS = "Size: {size} kB\nRss: {used} kB\nVmFlags: rd wr mr\n"


def region(start: int, pages: float, used: float = 1, rights: str = "rw-p", path: str = "") -> str:
    """What Linux says of memory that begins at this address."""
    size = int(pages * PAGE_BYTES)
    head = f"{start:x}-{start + size:x} {rights} 00000000 00:00 0    {path}\n"
    return head + FACTS.format(size=size >> 10, used=int(used * size) >> 10)


@pytest.mark.parametrize(
    ("said", "pieces"),
    [
        (region(8 * PAGE_BYTES, 3), [(8 * PAGE_BYTES, 3 * PAGE_BYTES)]),
        (region(8 * PAGE_BYTES, 3, path="[heap]"), [(8 * PAGE_BYTES, 3 * PAGE_BYTES)]),
        (region(8 * PAGE_BYTES + 4096, 3), [(9 * PAGE_BYTES, 2 * PAGE_BYTES)]),  # large pages begin at such addresses
        (region(8 * PAGE_BYTES + 4096, 1.5), []),
        (region(8 * PAGE_BYTES, 3, used=0.9), []),  # what is not in use would take memory
        (region(8 * PAGE_BYTES, 3, rights="r--p"), []),
        (region(8 * PAGE_BYTES, 3, path="/usr/lib/python"), []),
        (region(0, 20), [(0, MADVISE_RANGE_BYTES), (MADVISE_RANGE_BYTES, 4 * PAGE_BYTES)]),
        (region(0, 3, used=0.5) + region(4 * PAGE_BYTES, 1), [(4 * PAGE_BYTES, PAGE_BYTES)]),
    ],
)
def test_only_fully_resident_data_regions_qualify_for_large_pages(said: str, pieces: list[tuple[int, int]]) -> None:
    assert list(ranges_suited_to_huge_pages(said.splitlines(keepends=True))) == pieces


@pytest.mark.long
@pytest.mark.skipif(not SMAPS_PATH.exists(), reason="needs Linux")
def test_requesting_large_pages_preserves_memory_contents() -> None:
    with mmap.mmap(-1, 4 * PAGE_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) as memory:
        memory.write(bytes(range(256)) * (len(memory) // 256))
        with SMAPS_PATH.open() as lines:
            pieces = list(ranges_suited_to_huge_pages(lines))
        assert pieces
        for start, size in pieces:
            request_huge_pages(start, size)  # the answer depends on the system, and on what earlier tests have mapped
        assert memory[:] == bytes(range(256)) * (len(memory) // 256)


@pytest.mark.parametrize("missing", ["STATM_PATH", "SMAPS_PATH"])
@pytest.mark.posix
def test_large_page_scan_stops_when_proc_files_are_missing(
    missing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "statm").write_text("2 1 0 0 0 0 0")
    monkeypatch.setattr(large_pages, "STATM_PATH", tmp_path / "statm")
    monkeypatch.setattr(large_pages, missing, tmp_path / "missing")
    monkeypatch.setattr(large_pages, "RESIDENT_BYTES_MIN", 0)
    monkeypatch.setattr(large_pages, "POLL_INTERVAL_SECONDS", 0.0)

    large_pages.monitor_memory_growth(threading.Event())  # returns, and raises nothing
