"""`copycat backup`: the state of a running cluster, in a file."""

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
    timeout(BACKUP_SECONDS, "how long to look for a leader, and to wait for each of its answers (30)"),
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
        help="with --every: how many backups to keep (14); older ones are removed after each new one",
    ),
)

KEPT = 14

EVERY_MIN_S = 60

EPILOG = """\
example: copycat backup 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003 monday.backup
         copycat backup 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003 - | gzip > monday.backup.gz
         copycat backup 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003 backups/ --every 6h --keep 14

The backup has everything that was acknowledged before the command began. The cluster keeps working meanwhile. The file
appears under its name once it is complete and verified. `copycat restore` makes a new cluster from it, and `copycat
inspect` shows its contents.

With --every it runs until SIGTERM or SIGINT, on any host that reaches the cluster, and starts with a backup unless
there is a recent one. If a backup fails, it tries again, logs this to stderr, and the cluster reports the problem
no_backup.

JSON: path, index, size and cluster_id.

exit status: 0 the backup was written and verified; 1 it was not: the message says why; 2 wrong usage; 3 no answer
from the cluster.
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
    """Fetch it, and say what it is."""
    if options.addresses is None and _are_among(options.file, named(options)):
        raise SettingError(f"{options.file} names members: name the file to write, too")
    if options.every is not None:
        return _run_schedule(options)
    if options.keep is not None:
        raise SettingError("--keep goes with --every: how often?")
    with writable(options.file) as path:
        taken = asyncio.run(_take(options, path))
    _tell(replace(taken, path=options.file), options, beside(options.file))
    return 0


def _are_among(given: str, named: str) -> bool:
    """Whether these are some of the members that are named."""
    try:
        wanted, known = ({member.address for member in parse_servers(text)} for text in (given, named))
    except ConfigurationError:  # a file, or a directory that programs share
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
# Takes a backup when one is due, and removes the oldest once the new one is whole. The names of the existing backups
# tell when the next is due, so a restart or a move changes nothing. The schedule follows the wall clock, because people
# want a backup every night. It looks at the clock once a minute, because hosts sleep.


def _run_schedule(options: Namespace) -> int:
    if is_stdout(options.file):
        raise SettingError("--every writes many backups: name a directory")
    if options.every < EVERY_MIN_S:
        raise SettingError(f"--every is a minute at least, not {options.every:g} s")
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
"""One that fails once is tried again, and only the log says so."""


class BackupSchedule:
    """Backups in `directory`, every `every_s` seconds, of which the newest `keep` stay.

    Args:
        take: writes a backup to a path.
        tell: lets the cluster know. Both raise CopycatError when they cannot.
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
        self._failures = 0  # since the last success
        self._pauses = Backoff(60.0, 900.0)
        self._again_at = 0.0  # after a failure, not before
        self._taken: datetime | None = None  # when the newest was begun that this process took

    async def run(self) -> NoReturn:
        """Take a backup whenever one is due. When cancelled, nothing is left of one that was under way."""
        while True:
            while (rest := self._due_at() - self._now()) > 0:  # noqa: ASYNC110  # clocks ring no bell
                await asyncio.sleep(min(rest, LOOK_S))
            await self._attempt()

    def _now(self) -> float:
        return self._clock.wall_ms() / 1000

    def _due_at(self) -> float:
        """The time at which the next one is due, in seconds since 1970."""
        last = self._last()
        return max(self._now() if last is None else last.timestamp() + self._every_s, self._again_at)

    def _last(self) -> datetime | None:
        """Return when the newest was begun. Those of later were taken when the clock was wrong; some are moved
        elsewhere."""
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
            _log.warning("the cluster does not know of the newest backup, and may miss it: %s", error)

    def _remove_old(self, new: str) -> None:
        """The new one is whole: the oldest of the others go, and what an attempt left that was killed."""
        others = [name for name in self._there() if name != new]
        for name in [*others[: max(0, len(others) + 1 - self._keep)], *self._there(PART)]:
            try:
                (self._directory / name).unlink(missing_ok=True)
            except OSError as error:
                _log.warning("an old backup cannot be removed: %s", error)


def _time_of(name: str) -> datetime | None:
    """Return when it was begun; None if the name is no time."""
    try:
        return datetime.strptime(name, NAME).replace(tzinfo=UTC)
    except ValueError:
        return None


class _ScheduleService(Service):
    """Takes backups until a signal comes."""

    def __init__(self, schedule: BackupSchedule) -> None:
        super().__init__(until_eof=False)
        self._schedule = schedule

    async def begin(self) -> None:
        await self._schedule.run()

    async def end(self) -> None:
        """Whatever was under way has been cleared away."""
