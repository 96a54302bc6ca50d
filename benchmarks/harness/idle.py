"""Wait until the machine's CPUs are mostly idle before a measurement, and record how busy they were."""

import asyncio
from collections.abc import Callable
from pathlib import Path

CpuTicks = tuple[int, int]
"""The busy ticks and the total ticks of all CPUs since boot."""

IDLE_UTILIZATION_MAX = 0.25
"""The highest CPU utilization at which the machine counts as idle. An idle server uses about 1 %."""

SAMPLE_S = 0.5


def read_cpu_ticks(path: Path = Path("/proc/stat")) -> CpuTicks | None:
    """Read the CPU tick counters from /proc/stat, or return None if the file is not available."""
    try:
        first = path.read_text().splitlines()[0]
    except OSError, IndexError:
        return None
    # The fields are user, nice, system, idle, iowait, irq, softirq and steal. Later fields are already included in user
    # and nice.
    ticks = [int(word) for word in first.split()[1:9]]
    idle = sum(ticks[3:5])
    return sum(ticks) - idle, sum(ticks)


def cpu_utilization(before: CpuTicks | None, after: CpuTicks | None) -> float | None:
    """Return the CPU utilization between two readings, from 0 to 1, or None if it is unknown."""
    if before is None or after is None or after[1] <= before[1]:
        return None
    return (after[0] - before[0]) / (after[1] - before[1])


class IdleWaiter:
    """Waits for the machine to become idle, and records the CPU utilization at the end of each wait.

    Args:
        budget_seconds: The maximum waiting time, summed over all calls of `wait`.
    """

    def __init__(
        self, budget_seconds: float, *, sample: float = SAMPLE_S, read: Callable[[], CpuTicks | None] = read_cpu_ticks
    ) -> None:
        self._budget_seconds = budget_seconds
        self._sample_seconds = sample
        self._read_ticks = read
        self.utilizations: list[float] = []

    async def wait(self) -> None:
        """Wait until CPU utilization is low, or until the waiting budget is used up."""
        while True:
            before = self._read_ticks()
            await asyncio.sleep(self._sample_seconds)
            busy = cpu_utilization(before, self._read_ticks())
            if busy is None or busy <= IDLE_UTILIZATION_MAX or self._budget_seconds <= 0:
                break
            self._budget_seconds -= self._sample_seconds
        if busy is not None:
            self.utilizations.append(busy)
