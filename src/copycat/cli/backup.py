"""`copycat backup`: writes the state of a running cluster to a file, once or on a schedule."""

import asyncio
import logging
import re
from argparse import Namespace
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NoReturn, TextIO

from copycat.atomic import DistributedAtomicValue
from copycat.backups import LATE, PATH, BackupNote
from copycat.cli.command import (
    ADDRESSES,
    CLUSTER,
    FORCE,
    JSON,
    Argument,
    Setting,
    SettingError,
    Subcommand,
    TextFormatter,
    duration,
    log_to_stderr,
    positive_integer,
    tell,
    timeout,
)
from copycat.cli.files import beside, is_stdout, writable
from copycat.cli.servers import named, reached
from copycat.cli.service import Service
from copycat.client import CopycatClient
from copycat.errors import ConfigurationError, CopycatError, StorageError
from copycat.raft.client.backup import Backup
from copycat.raft.client.client import BACKUP_SECONDS, RaftClient
from copycat.raft.protocol.members import parse_servers
from copycat.util.clock import Clock, SystemClock
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

SETTINGS = (
    *CLUSTER,
    timeout(BACKUP_SECONDS, "how long to wait for a leader, and for each of its responses (default: 30)"),
    FORCE,
    Setting(
        name="every",
        metavar="TIME",
        parse=duration,
        help="keep taking backups at this interval, in seconds or as 30m, 6h, 1d; FILE is then a directory",
    ),
    Setting(
        name="keep",
        metavar="N",
        parse=positive_integer,
        help="with --every: how many backups to keep (default: 14); older backups are removed after each new backup",
    ),
)

KEPT = 14

EVERY_MIN_S = 60

EPILOG = """\
example: copycat backup 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003 monday.backup
         copycat backup 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003 - | gzip > monday.backup.gz
         copycat backup 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003 backups/ --every 6h --keep 14

The backup contains every write that was acknowledged before the command started. The cluster keeps working meanwhile.
The file appears under its name once it is complete and verified. `copycat restore` creates a new cluster from it, and
`copycat inspect` shows its contents.

With --every, the command runs until SIGTERM or SIGINT, on any host that can reach the cluster. It takes a backup
immediately unless there is a recent one. If a backup fails, the command logs this to stderr and retries, and the
cluster reports the problem no_backup.

JSON: path, index, size and cluster_id.

exit status: 0 the backup was written and verified; 1 failed (see the message); 2 usage error; 3 no response from the
cluster.
"""


@Subcommand(
    summary="write the state of a running cluster to a file",
    settings=SETTINGS,
    epilog=EPILOG,
    arguments=(
        ADDRESSES,
        Argument(
            "file",
            metavar="FILE",
            help="the file to write, which must not exist; - is stdout; with --every, a directory",
        ),
        JSON,
    ),
)
def backup(options: Namespace) -> int:
    """Take one backup and print a summary, or take backups on a schedule with --every."""
    if options.addresses is None and _are_among(options.file, named(options)):
        raise SettingError(f"{options.file} names members: name the file to write, too")
    if options.every is not None:
        return _run_schedule(options)
    if options.keep is not None:
        raise SettingError("--keep requires --every")
    with writable(options.file) as path:
        taken = asyncio.run(_take(options, path))
    _tell(replace(taken, path=options.file), options, beside(options.file))
    return 0


def _are_among(given: str, named: str) -> bool:
    """Return whether `candidate` is a list of server addresses that all appear in `members`."""
    try:
        wanted, known = ({member.address for member in parse_servers(text)} for text in (given, named))
    except ConfigurationError:  # a file name or a shared directory
        return False
    return wanted <= known


async def _take(options: Namespace, path: str | Path) -> Backup:
    async with reached(options) as (members, way):
        return await RaftClient(members, **way).backup(path, force=options.force, timeout=options.timeout)


def _tell(backup: Backup, options: Namespace, to: TextIO | None = None) -> None:
    cluster = backup.cluster_id.hex()
    text = f"{backup.path}: the state of cluster {cluster[:8]} at index {backup.index}, {backup.size} bytes"
    facts = {"path": backup.path, "index": backup.index, "size": backup.size, "cluster_id": cluster}
    tell(options, text, facts, to)


# -- --every -----------------------------------------------------------------------------------------------------------
#
# The schedule takes a backup when one is due, and removes the oldest once the new backup is complete. It derives the
# next due time from the names of the existing backups, so a restart or a move to another host changes nothing. It
# follows the wall clock, because operators want a backup every night. It checks the clock once a minute, because a host
# may be suspended.


def _run_schedule(options: Namespace) -> int:
    if is_stdout(options.file):
        raise SettingError("--every writes many backups: name a directory")
    if options.every < EVERY_MIN_S:
        raise SettingError(f"--every must be at least a minute, not {options.every:g} s")
    directory = Path(options.file)
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise StorageError(f"{directory} cannot be the directory of the backups: {error.strerror}") from error
    log_to_stderr("warning", TextFormatter(SETTINGS))

    async def take(path: Path) -> None:
        _tell(await _take(options, path), options)

    async def tell(note: BackupNote) -> None:
        async with (
            reached(options) as (members, way),
            CopycatClient(members, timeout=options.timeout, **way) as client,
        ):
            await (await client.create(PATH, DistributedAtomicValue[BackupNote])).set(note)

    schedule = BackupSchedule(
        directory, every_s=options.every, keep=options.keep or KEPT, take=take, tell=tell, clock=SystemClock()
    )
    asyncio.run(_ScheduleService(schedule).run())
    return 0


NAME: Final = "copycat-%Y%m%dT%H%M%SZ.backup"

WHOLE: Final = re.compile(r"copycat-\d{8}T\d{6}Z\.backup")

PART: Final = re.compile(rf"{WHOLE.pattern}\.part")

LOOK_S: Final = 60.0

FAILURES_TOLD: Final = 2
"""The number of consecutive failed backups after which the problem is reported to the cluster, not only logged."""


class BackupSchedule:
    """Takes a backup into `directory` every `every_s` seconds, and retains the newest `keep` backups.

    Args:
        take_backup: Writes a backup to the given path, or raises CopycatError.
        publish_note: Records the latest backup's time and any problem in the cluster, or raises CopycatError.
    """

    def __init__(
        self,
        directory: Path,
        *,
        every_s: float,
        keep: int,
        take: Callable[[Path], Awaitable[object]],
        tell: Callable[[BackupNote], Awaitable[object]],
        clock: Clock,
    ) -> None:
        self._directory = directory
        self._every_s = every_s
        self._keep = keep
        self._take = take
        self._tell = tell
        self._clock = clock
        self._failures = 0
        self._pauses = Backoff(60.0, 900.0)
        self._again_at = 0.0  # the earliest time of the next attempt after a failure
        # The start time of the newest backup that this process took.
        self._taken: datetime | None = None

    async def run(self) -> NoReturn:
        """Take backups on schedule until cancelled. A cancelled backup leaves no partial file."""
        while True:
            while (rest := self._due_at() - self._now()) > 0:  # noqa: ASYNC110  # polls the wall clock
                await asyncio.sleep(min(rest, LOOK_S))
            await self._attempt()

    def _now(self) -> float:
        return self._clock.wall_ms() / 1000

    def _due_at(self) -> float:
        """Return the Unix time at which the next backup is due."""
        last = self._last()
        return max(self._now() if last is None else last.timestamp() + self._every_s, self._again_at)

    def _last(self) -> datetime | None:
        """Return the start time of the newest backup, or None if there is no backup.

        Backups dated in the future are ignored, because the clock was wrong when they were taken. This process's last
        backup counts even if its file has been moved elsewhere.
        """
        now = datetime.fromtimestamp(self._now(), UTC)
        known = [time for time in (*map(_time_of, self._there()), self._taken) if time is not None and time <= now]
        return max(known, default=None)

    def _there(self, names: re.Pattern[str] = WHOLE) -> list[str]:
        return sorted(each.name for each in self._directory.glob("*") if names.fullmatch(each.name))

    async def _attempt(self) -> None:
        now = datetime.fromtimestamp(int(self._now()), UTC)
        last = self._last()
        if not self._failures and last is not None and (now - last).total_seconds() > LATE * self._every_s:
            _log.warning("backups were missed: the last one is of %s. One is taken now", last)
        name = now.strftime(NAME)
        problem = None
        try:
            await self._take(self._directory / name)
        except CopycatError as error:
            rest = min(self._pauses.next_delay(), self._every_s)
            self._failures += 1
            self._again_at = self._now() + rest
            _log.error("no backup: %s. It is tried again in %.0f s", error, rest)
            problem = str(error) if self._failures >= FAILURES_TOLD else None
        else:
            self._failures = 0
            self._again_at = 0.0
            self._taken = now
            self._pauses.reset()
            self._remove_old(name)
        newest = self._last()
        note = BackupNote(every_s=self._every_s, last=None if newest is None else str(newest), problem=problem)
        try:
            await self._tell(note)
        except CopycatError as error:
            _log.warning("cannot record the newest backup in the cluster, which may report it as missing: %s", error)

    def _remove_old(self, new: str) -> None:
        """Remove the oldest backups beyond the retention limit, and partial files left by killed attempts.

        Args:
            new: The name of the backup that was just completed, which is never removed.
        """
        others = [name for name in self._there() if name != new]
        for name in [*others[: max(0, len(others) + 1 - self._keep)], *self._there(PART)]:
            try:
                (self._directory / name).unlink(missing_ok=True)
            except OSError as error:
                _log.warning("an old backup cannot be removed: %s", error)


def _time_of(name: str) -> datetime | None:
    """Return the start time encoded in a backup's file name, or None if the name has no valid time."""
    try:
        return datetime.strptime(name, NAME).replace(tzinfo=UTC)
    except ValueError:
        return None


class _ScheduleService(Service):
    """Runs a backup schedule until the process receives a signal."""

    def __init__(self, schedule: BackupSchedule) -> None:
        super().__init__(until_eof=False)
        self._schedule = schedule

    async def begin(self) -> None:
        await self._schedule.run()

    async def end(self) -> None:
        """Do nothing, because a cancelled backup has already removed its partial file."""
