"""A host that takes scheduled backups, in virtual time."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from copycat.backups import BackupStatus
from copycat.cli.backup import BackupSchedule
from copycat.errors import ConnectError
from copycat.testing.loop import VirtualLoop

HOUR = 3600.0
MORNING = 1_766_210_400  # 2025-12-20 06:00:00 UTC


class WallClock:
    """A clock on the wall that goes with the loop."""

    def __init__(self) -> None:
        self.ahead_s = float(MORNING)

    def wall_ms(self) -> int:
        return round((self.ahead_s + asyncio.get_running_loop().time()) * 1000)

    def monotonic(self) -> float:
        return asyncio.get_running_loop().time()

    def boottime_ms(self) -> int:
        return round(self.monotonic() * 1000)


class Host:
    """Takes backups of a cluster that may be out of reach."""

    def __init__(self, directory: Path, *, keep: int = 3) -> None:
        self.directory = directory
        self.wall = WallClock()
        self.notes: list[BackupStatus] = []
        self.is_reachable = True
        self.schedule = BackupSchedule(
            directory, every_s=6 * HOUR, keep=keep, take_backup=self._take, publish_note=self._tell, clock=self.wall
        )

    async def _take(self, path: Path) -> None:
        await asyncio.sleep(5)
        if not self.is_reachable:
            raise ConnectError("no server answered")
        path.write_text("whole")

    async def _tell(self, note: BackupStatus) -> None:
        self.notes.append(note)

    @property
    def there(self) -> list[str]:
        return sorted(each.name for each in self.directory.iterdir())

    def run(self, *steps: tuple[float, Callable[[], object]]) -> None:
        """Run, and after so many seconds each do something, the last of which ends it."""

        async def live() -> None:
            running = asyncio.create_task(self.schedule.run())
            for seconds, step in steps:
                await asyncio.sleep(seconds)
                step()
            running.cancel()
            await asyncio.wait([running])

        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(live())


def nothing() -> None:
    """Only time passes."""
