"""Requests transparent huge pages on Linux for a process with a large state.

Each command touches objects that are scattered across memory, and the processor must translate their addresses. With a
million keys and 4 KiB pages, that took a sixth of a server's time. Most systems use 2 MiB pages only for programs that
request them.
"""

import os
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from copycat.util import system
from copycat.util.threads import ManagedThread

PAGE_BYTES: Final = 2 << 20
POLL_INTERVAL_SECONDS: Final = 10.0
RESIDENT_BYTES_MIN: Final = 64 << 20
"""The resident size below which a process gains nothing from huge pages."""

GROWTH_FACTOR_BETWEEN_REQUESTS: Final = 1.25  # request again once the process has grown by this factor
RESIDENT_FRACTION_MIN: Final = 0.95
"""The fraction of a memory region that must be resident before huge pages are requested for the region.

A huge page occupies memory in full, so converting a sparsely used region would waste memory.
"""

MADVISE_RANGE_BYTES: Final = 32 << 20
"""The number of bytes that one `madvise` call converts to huge pages.

A call of this size takes about 50 ms. The background thread checks between calls whether it should exit.
"""

HUGE_PAGE_SETTING_PATH = Path("/sys/kernel/mm/transparent_hugepage/enabled")
STATM_PATH = Path("/proc/self/statm")
SMAPS_PATH = Path("/proc/self/smaps")

MADV_COLLAPSE: Final = 25  # since Linux 6.1; creates huge pages synchronously


def use_large_pages() -> None:
    """Start a thread that periodically requests huge pages if this process has grown.

    Only servers call this, because it affects the memory of the whole process.
    """
    try:
        if not system.HAS_PROC or "[never]" in HUGE_PAGE_SETTING_PATH.read_text():
            return
    except OSError:  # not Linux, or a kernel without transparent huge pages
        return
    ended = threading.Event()
    ManagedThread(lambda: monitor_memory_growth(ended), "copycat-pages", ended.set).start()


def monitor_memory_growth(ended: threading.Event) -> None:
    """Request huge pages whenever this process has grown, until `ended` is set or the kernel proves unsupported."""
    asked_at = RESIDENT_BYTES_MIN / GROWTH_FACTOR_BETWEEN_REQUESTS
    with suppress(OSError, ImportError):  # /proc or ctypes is missing; huge pages are optional
        while not ended.wait(POLL_INTERVAL_SECONDS):
            used = int(STATM_PATH.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
            if used >= asked_at * GROWTH_FACTOR_BETWEEN_REQUESTS:
                asked_at = used
                with SMAPS_PATH.open() as lines:
                    pieces = list(ranges_suited_to_huge_pages(lines))
                if not all(ended.is_set() or request_huge_pages(start, size) for start, size in pieces):
                    return


def ranges_suited_to_huge_pages(lines: Iterable[str]) -> Iterator[tuple[int, int]]:
    """Yield the start and size of each memory range that suits huge pages, given the lines of /proc/self/smaps."""
    start = end = 0
    for line in lines:
        name, *rest = line.split()
        if not name.endswith(":"):  # a region's header: "7f00-7f10 rw-p offset device inode [path]"
            start, end = (int(address, 16) for address in name.split("-"))
            if rest[0] != "rw-p" or rest[4:] not in ([], ["[heap]"]):
                end = start
        elif name == "Rss:" and int(rest[0]) << 10 >= RESIDENT_FRACTION_MIN * (end - start):
            last = end - end % PAGE_BYTES
            for at in range(start + -start % PAGE_BYTES, last, MADVISE_RANGE_BYTES):
                yield at, min(MADVISE_RANGE_BYTES, last - at)


def request_huge_pages(start: int, size: int) -> bool:
    """Request huge pages for a memory range, and return False if the kernel does not support the request.

    The kernel may decline individual ranges, which is not an error.
    """
    import ctypes  # imported lazily, because most processes never need it
    import errno

    done = ctypes.CDLL(None, use_errno=True).madvise(ctypes.c_void_p(start), ctypes.c_size_t(size), MADV_COLLAPSE)
    return done == 0 or ctypes.get_errno() != errno.EINVAL
