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
from copycat.backups import BACKUP_STATUS_PATH, OVERDUE_AFTER_INTERVALS, BackupStatus
from copycat.cli.command import (
    ADDRESSES_ARGUMENT,
    CLUSTER_SETTINGS,
    FORCE_SETTING,
    JSON_FLAG,
    Argument,
    Setting,
    SettingError,
    Subcommand,
    TextFormatter,
    log_to_stderr,
    make_timeout_setting,
    parse_duration,
    positive_integer,
    print_result,
)
from copycat.cli.files import is_stdout, stream_for_status_messages, writable_output_path
from copycat.cli.servers import open_cluster_location, require_cluster_location
from copycat.cli.service import Service
from copycat.client import CopycatClient
from copycat.errors import ConfigurationError, CopycatError, CorruptionError, StorageError
from copycat.io.storage.snapshot_file import SnapshotFile, open_snapshot
from copycat.io.storage.storage import ReadOnlyDisk
from copycat.raft.client.backup import Backup
from copycat.raft.client.client import BACKUP_SECONDS, RaftClient
from copycat.raft.protocol.members import parse_servers
from copycat.raft.protocol.rights import escape_unprintable
from copycat.util.clock import Clock, SystemClock
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

SETTINGS = (
    *CLUSTER_SETTINGS,
    make_timeout_setting(BACKUP_SECONDS, "how long to wait for a leader, and for each of its responses (default: 30)"),
    FORCE_SETTING,
    Setting(
        name="every",
        metavar="TIME",
        parse=parse_duration,
        help="keep taking backups at this interval, in seconds or as 30m, 6h, 1d; FILE is then a directory",
    ),
    Setting(
        name="keep",
        metavar="N",
        parse=positive_integer,
        help="with --every: how many backups to keep (default: 14), besides the last ones of earlier clusters",
    ),
)

DEFAULT_BACKUPS_TO_KEEP = 14

INTERVAL_MIN_SECONDS = 60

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

exit status: 0 the backup was written and verified; 1 failed (see the message); 2 usage error; 3 the cluster refused,
or did not respond.
"""


@Subcommand(
    summary="write the state of a running cluster to a file",
    settings=SETTINGS,
    epilog=EPILOG,
    arguments=(
        ADDRESSES_ARGUMENT,
        Argument(
            "file",
            metavar="FILE",
            help="the file to write, which must not exist; - is stdout; with --every, a directory",
        ),
        JSON_FLAG,
    ),
)
def backup(options: Namespace) -> int:
    """Take one backup and print a summary, or take backups on a schedule with --every."""
    if options.addresses is None and _is_subset_of_members(options.file, require_cluster_location(options)):
        raise SettingError(f"{options.file} is a list of members: also name the backup file to write")
    if options.every is not None:
        return _run_schedule(options)
    if options.keep is not None:
        raise SettingError("--keep requires --every")
    with writable_output_path(options.file) as path:
        taken = asyncio.run(_take_backup(options, path))
    _print_backup_summary(replace(taken, path=options.file), options, stream_for_status_messages(options.file))
    return 0


def _is_subset_of_members(candidate: str, members: str) -> bool:
    """Return whether `candidate` is a list of server addresses that all appear in `members`."""
    try:
        wanted, known = ({member.address for member in parse_servers(text)} for text in (candidate, members))
    except ConfigurationError:  # a file name or a shared directory
        return False
    return wanted <= known


async def _take_backup(options: Namespace, path: str | Path) -> Backup:
    async with open_cluster_location(options) as (members, client_options):
        return await RaftClient(members, **client_options).backup(path, force=options.force, timeout=options.timeout)


def _print_backup_summary(backup: Backup, options: Namespace, file: TextIO | None = None) -> None:
    cluster = backup.cluster_id.hex()
    text = f"{backup.path}: the state of cluster {cluster[:8]} at index {backup.index}, {backup.size} bytes"
    facts = {"path": backup.path, "index": backup.index, "size": backup.size, "cluster_id": cluster}
    print_result(options, escape_unprintable(text), facts, file)


# -- --every -----------------------------------------------------------------------------------------------------------
#
# The schedule takes a backup when one is due, and removes the oldest once the new backup is complete. It derives the
# next due time from the names of the existing backups, so a restart or a move to another host changes nothing. It
# follows the wall clock, because operators want a backup every night. It checks the clock once a minute, because a host
# may be suspended.


def _run_schedule(options: Namespace) -> int:
    if is_stdout(options.file):
        raise SettingError("--every writes many backups: name a directory")
    if options.every < INTERVAL_MIN_SECONDS:
        raise SettingError(f"--every must be at least a minute, not {options.every:g} s")
    directory = Path(options.file)
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise StorageError(f"{directory} cannot be used as the backup directory: {error.strerror}") from error
    log_to_stderr("warning", TextFormatter(SETTINGS))

    async def take_backup(path: Path) -> None:
        _print_backup_summary(await _take_backup(options, path), options)

    async def publish_backup_status(note: BackupStatus) -> None:
        async with (
            open_cluster_location(options) as (members, way),
            CopycatClient(members, timeout=options.timeout, **way) as client,
        ):
            await (await client.create(BACKUP_STATUS_PATH, DistributedAtomicValue[BackupStatus])).set(note)

    schedule = BackupSchedule(
        directory,
        every_s=options.every,
        keep=options.keep or DEFAULT_BACKUPS_TO_KEEP,
        take_backup=take_backup,
        publish_note=publish_backup_status,
        clock=SystemClock(),
    )
    asyncio.run(_ScheduleService(schedule).run())
    return 0


FILE_NAME_FORMAT: Final = "copycat-%Y%m%dT%H%M%SZ.backup"

COMPLETE_FILE_PATTERN: Final = re.compile(r"copycat-\d{8}T\d{6}Z\.backup")

PARTIAL_FILE_PATTERN: Final = re.compile(rf"{COMPLETE_FILE_PATTERN.pattern}\.part")

WALL_CLOCK_POLL_SECONDS: Final = 60.0

EARLIER_CLUSTERS_MAX: Final = 14
"""How many earlier clusters keep their newest backup. A server without a volume forms a new cluster at each start."""

FAILURES_BEFORE_NOTIFYING_CLUSTER: Final = 2
"""The number of consecutive failed backups after which the problem is reported to the cluster, not only logged."""


class BackupSchedule:
    """Takes a backup into `directory` every `every_s` seconds, and retains the newest `keep` backups.

    The newest backups of earlier clusters are retained, too. A server that has lost its data forms an empty cluster at
    the same address, whose backups would otherwise replace all backups that have the data.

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
        take_backup: Callable[[Path], Awaitable[object]],
        publish_note: Callable[[BackupStatus], Awaitable[object]],
        clock: Clock,
    ) -> None:
        self._directory = directory
        self._interval_seconds = every_s
        self._backups_to_keep = keep
        self._take_backup = take_backup
        self._publish_backup_status = publish_note
        self._clock = clock
        self._consecutive_failures = 0
        self._backoff = Backoff(60.0, 900.0)
        self._retry_at = 0.0  # the earliest time of the next attempt after a failure
        # The start time of the newest backup that this process took.
        self._last_own_backup_time: datetime | None = None
        self._cluster_id: bytes | None = None  # of that backup, whose file may have been moved elsewhere

    async def run(self) -> NoReturn:
        """Take backups on schedule until cancelled. A cancelled backup leaves no partial file."""
        while True:
            while (remaining := self._next_backup_time() - self._now()) > 0:  # noqa: ASYNC110  # polls the wall clock
                await asyncio.sleep(min(remaining, WALL_CLOCK_POLL_SECONDS))
            await self._attempt_backup()

    def _now(self) -> float:
        return self._clock.wall_ms() / 1000

    def _next_backup_time(self) -> float:
        """Return the Unix time at which the next backup is due."""
        last = self._last_backup_time()
        return max(self._now() if last is None else last.timestamp() + self._interval_seconds, self._retry_at)

    def _last_backup_time(self) -> datetime | None:
        """Return the start time of the newest backup, or None if there is no backup.

        Backups dated in the future are ignored, because the clock was wrong when they were taken. This process's last
        backup counts even if its file has been moved elsewhere.
        """
        now = datetime.fromtimestamp(self._now(), UTC)
        known = [
            time
            for time in (*map(_parse_backup_time, self._list_files()), self._last_own_backup_time)
            if time is not None and time <= now
        ]
        return max(known, default=None)

    def _list_files(self, pattern: re.Pattern[str] = COMPLETE_FILE_PATTERN) -> list[str]:
        return sorted(each.name for each in self._directory.glob("*") if pattern.fullmatch(each.name))

    async def _attempt_backup(self) -> None:
        now = datetime.fromtimestamp(int(self._now()), UTC)
        last = self._last_backup_time()
        if (
            not self._consecutive_failures
            and last is not None
            and (now - last).total_seconds() > OVERDUE_AFTER_INTERVALS * self._interval_seconds
        ):
            _log.warning("backups were missed: the last one was taken at %s. Taking one now", last)
        name = now.strftime(FILE_NAME_FORMAT)
        problem = None
        try:
            await self._take_backup(self._directory / name)
        except CopycatError as error:
            delay = min(self._backoff.next_delay(), self._interval_seconds)
            self._consecutive_failures += 1
            self._retry_at = self._now() + delay
            _log.error("no backup: %s. Retrying in %.0f s", error, delay)
            problem = str(error) if self._consecutive_failures >= FAILURES_BEFORE_NOTIFYING_CLUSTER else None
        else:
            self._consecutive_failures = 0
            self._retry_at = 0.0
            self._last_own_backup_time = now
            self._backoff.reset()
            self._remove_old_backups(name)
        newest = self._last_backup_time()
        note = BackupStatus(
            every_s=self._interval_seconds, last=None if newest is None else str(newest), problem=problem
        )
        try:
            await self._publish_backup_status(note)
        except CopycatError as error:
            _log.warning("cannot record the newest backup in the cluster, which may report it as missing: %s", error)

    def _remove_old_backups(self, new: str) -> None:
        """Remove the oldest backups beyond the retention limit, and partial files left by killed attempts.

        Args:
            new: The name of the backup that was just completed, which is never removed.
        """
        others = [name for name in self._list_files() if name != new]
        expired = others[: max(0, len(others) + 1 - self._backups_to_keep)]
        files: dict[str, SnapshotFile] = {}  # oldest first; a backup that is dated in the future counts as old
        retained = set[str]()
        for name in sorted([*others, new], key=lambda name: name <= new):
            try:
                files[name] = open_snapshot(ReadOnlyDisk(), str(self._directory / name))
            except CorruptionError, FileNotFoundError:
                continue  # nothing can be restored from it
            except (CopycatError, OSError) as error:
                _log.warning("%s is kept, because its cluster is not known: %s", name, error)
                retained.add(name)
        if (newest := files.pop(new, None)) is not None:
            self._record_cluster(newest, previous=next(reversed(files.values()), None))
        retained.update(self._last_backups_of_earlier_clusters(files))
        for name in [*(each for each in expired if each not in retained), *self._list_files(PARTIAL_FILE_PATTERN)]:
            try:
                (self._directory / name).unlink(missing_ok=True)
            except OSError as error:
                _log.warning("an old backup cannot be removed: %s", error)

    def _record_cluster(self, newest: SnapshotFile, previous: SnapshotFile | None) -> None:
        """Remember the cluster of the `newest` backup, and warn if the backup before it was of another cluster."""
        before = self._cluster_id or (previous.header.cluster_id if previous else None)
        self._cluster_id = newest.header.cluster_id
        if before and before != self._cluster_id:
            _log.warning(
                "the cluster has changed: %s is of cluster %s, and %s of cluster %s. That is expected after a restore. "
                "Otherwise a server may have lost its data: check its volume and the addresses",
                newest.path,
                self._cluster_id.hex()[:8],
                previous.path if previous and previous.header.cluster_id == before else "the previous backup",
                before.hex()[:8],
            )

    def _last_backups_of_earlier_clusters(self, files: dict[str, SnapshotFile]) -> list[str]:
        """Return the names of those `files`, given oldest first, that are retained for earlier clusters."""
        newest_by_cluster = {file.header.cluster_id: name for name, file in files.items()}
        names = [name for cluster_id, name in newest_by_cluster.items() if cluster_id != self._cluster_id]
        # Age is no guide: after a series of empty clusters, the oldest backup is the one that has the data.
        return sorted(names, key=lambda name: (files[name].size, name))[-EARLIER_CLUSTERS_MAX:]


def _parse_backup_time(name: str) -> datetime | None:
    """Return the start time encoded in a backup's file name, or None if the name has no valid time."""
    try:
        return datetime.strptime(name, FILE_NAME_FORMAT).replace(tzinfo=UTC)
    except ValueError:
        return None


class _ScheduleService(Service):
    """Runs a backup schedule until the process receives a signal."""

    def __init__(self, schedule: BackupSchedule) -> None:
        super().__init__(until_eof=False)
        self._schedule = schedule

    async def start(self) -> None:
        await self._schedule.run()

    async def close(self) -> None:
        """Do nothing, because a cancelled backup has already removed its partial file."""
