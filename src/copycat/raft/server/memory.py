"""The memory of one member: beyond a limit, a leader takes only commands that free some.

The state is in the memory of every member, and the system kills a process when it has no more. All members hold the
same, so all would end at one entry, and again at every start. So there is a limit below that, and beyond it commands
are refused before they reach the log. Everything that lets the state shrink continues: commands that remove something,
the end of sessions, timers. So does everything that keeps sessions alive.

The limit counts the pages that belong to this process alone; those of files can be read again. Python's allocator
returns a page only when nothing on it is in use, perhaps never, and reuses the free parts. Asking it how much is free
would stop everything for more than a second. So beyond the limit, the number of objects decides: when it is an eighth
below its highest there, commands are taken again. That is a guess, because objects differ in size, so it holds only up
to a second limit a little above the first. There, the C library is asked to return what it keeps: large values.

Source: protocol §5.3.
"""

import logging
import os
import sys
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

_log = logging.getLogger(__name__)

MEBIBYTE = 1 << 20
SHARE = 0.8
"""Of the memory there is: the limit of a process that does nothing else. An eighth above it is nine tenths; the rest is
for what is under way: 64 MiB of commands, as much for each slow connection, and what comes between two looks."""

HYSTERESIS = 8  # 1/8 less, and there is room again; 1/8 more, and nothing but returned pages counts ...
ANSWERS_BYTES = 64 * MEBIBYTE  # ... or so much: what was removed is the answer to that, and kept until it has arrived


LOOK_BYTES = 8 * MEBIBYTE  # of commands: what they take shows before there is much more
RETURN_S = 10.0  # a request to return pages takes 30 ms for each GiB

GROWTH_S, GROWTH_LOOKS = 60.0, 11  # how often it is remembered, for ten minutes

GIVE_MORE = "give it more (memory_limit); commands that remove something still work"


class Memory(Protocol):
    """The memory that a process takes. A simulation has its own."""

    def used_bytes(self) -> int | None:
        """The bytes that belong to it alone; None where the system does not tell."""

    def objects(self) -> int:
        """Count the blocks of memory that hold Python objects that were made since the start."""

    def return_pages(self) -> None:
        """Return pages that hold nothing to the system, if there is a way."""


class ProcessMemory:
    """The memory of this process, on Linux. Make it before there is a state."""

    def __init__(self) -> None:
        self._blocks_before = sys.getallocatedblocks()  # of modules, and of whatever else there was

    def used_bytes(self) -> int | None:
        try:
            with open("/proc/self/statm", "rb") as file:
                _, resident, of_files, *_ = file.read().split()
        except OSError:
            return None
        return (int(resident) - int(of_files)) * os.sysconf("SC_PAGE_SIZE")

    def objects(self) -> int:
        return max(1, sys.getallocatedblocks() - self._blocks_before)  # takes a millisecond for each five million

    def return_pages(self) -> None:
        import ctypes  # only here: most processes never need it

        trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it
        if trim is not None:
            trim(0)


class MemoryWatch:
    """The watch over the memory that one member takes, as of the last look.

    Args:
        limit_bytes: 0 for none, and then it does not look.

    Attributes:
        used_bytes: None before the first look.
        problem: why a leader takes only what frees memory, for people; None while there is room.
        growth: how much more it takes than some minutes ago, for people; "" if it does not.
    """

    def __init__(self, limit_bytes: int, member: str, memory: Memory) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes: int | None = None
        self.problem: str | None = None
        self._member = member
        self._memory = memory
        self._is_told = False  # that there is nothing to be known
        self._objects_max = 0  # the most there were since the limit was reached; 0 below it
        self._now = 0.0
        self._returned_at = -RETURN_S
        self._coming = 0  # bytes of commands since the last look
        self._past: deque[tuple[float, int]] = deque(maxlen=GROWTH_LOOKS)  # when, and what it took

    def expect(self, size: int) -> None:
        """Expect so many bytes of commands on their way into the state: look now if they may take the last room."""
        self._coming += size
        if self._coming >= LOOK_BYTES:
            self.look(self._now)

    def look(self, now: float = 0.0) -> None:
        """Ask the system. To be called a few times a second.

        Args:
            now: by a clock that only goes forward.
        """
        self._coming = 0
        if not self.limit_bytes:
            return
        used = self._memory.used_bytes()
        if used is not None:
            if not self._past or now - self._past[-1][0] >= GROWTH_S:
                self._past.append((now, used))
            self._now = now
            self._judge(used)
        elif not self._is_told:
            self._is_told = True
            _log.warning("%s has a memory limit, and this system does not tell what a process takes", self._member)

    def _judge(self, used: int) -> None:
        self.used_bytes, limit, was_low = used, self.limit_bytes, self.problem is not None
        if used < (limit - limit // HYSTERESIS if self._objects_max else limit):
            self._objects_max = 0
            is_low = False
        else:
            objects = self._memory.objects()
            if was_low or not self._objects_max:  # then only what is in the log adds any, as after a start
                self._objects_max = max(self._objects_max, objects)
            enough = self._objects_max - self._objects_max // HYSTERESIS if was_low else self._objects_max
            is_low = objects >= enough or self._with_pages_returned(used) >= self._second_limit
        self.problem = (
            f"member {self._member} takes {used // MEBIBYTE} MiB of memory, and its limit is {limit // MEBIBYTE} MiB: "
            f"{GIVE_MORE}"
        )
        if not is_low:
            self.problem = None

    @property
    def _second_limit(self) -> int:
        return self.limit_bytes + max(self.limit_bytes // HYSTERESIS, ANSWERS_BYTES)

    def _with_pages_returned(self, used: int) -> int:
        """Return what the process takes once pages without objects are returned, if only they stand in the way."""
        if used >= self._second_limit and self._now - self._returned_at >= RETURN_S:
            self._returned_at = self._now
            self._memory.return_pages()
            self.used_bytes = used = self._memory.used_bytes() or used
        return used

    @property
    def growth(self) -> str:
        if not self._past or self.used_bytes is None:
            return ""
        then, before = self._past[0]
        minutes = round((self._now - then) / 60)
        grown = (self.used_bytes - before) // MEBIBYTE
        return f"{grown} MiB more than {minutes} min ago" if minutes and grown > 0 else ""


def usual_limit(root: Path = Path("/")) -> int:
    """SHARE of the memory that this process can have; 0 where the system does not tell."""
    return int(min(_limits(root), default=0) * SHARE)


def _limits(root: Path) -> Iterator[int]:
    """Yield what the machine has, and what each control group around this process may take."""
    for line in _lines(root / "proc/meminfo"):
        if line.startswith("MemTotal:"):
            yield int(line.split()[1]) * 1024
    groups = root / "sys/fs/cgroup"
    for line in _lines(root / "proc/self/cgroup"):
        _, controllers, path = line.split(":", 2)
        if controllers in ("", "memory"):
            # Beyond memory.high the system kills no process, but everything becomes very slow.
            names = ("memory.limit_in_bytes",) if controllers else ("memory.max", "memory.high")
            top = groups / "memory" if controllers else groups
            own = top / path.lstrip("/")
            for group in (own, *own.parents):  # a container may see its own group at the top only
                for text in (text for name in names for text in _lines(group / name)):
                    if text.isdigit():  # or "max"
                        yield int(text)
                if group == top:
                    break


def _lines(file: Path) -> list[str]:
    """None of a file that is not there, as outside Linux."""
    try:
        return file.read_text().splitlines()
    except OSError:
        return []
