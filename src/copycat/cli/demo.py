"""`copycat demo`: runs three servers and eight clients, kills servers with SIGKILL, and counts lost writes."""

import asyncio
import json
import shutil
import signal
import sys
import tempfile
from argparse import SUPPRESS, Namespace
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self

from copycat.cli.command import Argument, Setting, SettingError, Subcommand, positive_duration
from copycat.cli.text import format_number, format_table
from copycat.cli.writers import AckTracker, ClientJob, ResultRow, Writer, WriteRate, open_jobs, open_writers, read_back
from copycat.client import CopycatClient
from copycat.errors import CopycatError
from copycat.raft.inquiry import fetch_member_status, summary
from copycat.raft.protocol.status import StatusDocument
from copycat.testing.processes import LOOPBACK, WAIT_TIMEOUT_S, LocalCluster
from copycat.util import system
from copycat.util.loop_thread import new_event_loop
from copycat.util.place import parse_directory
from copycat.util.typedefs import JsonObject, JsonValue

if TYPE_CHECKING:
    from rich.text import Text

SETTINGS = (
    Setting(
        name="seconds",
        metavar="SECONDS",
        parse=positive_duration,
        default=5.0,
        help="how long to write before the first server is killed (default: 5)",
    ),
    Setting(name="data", metavar="DIR", parse=parse_directory, help="an empty directory for the data, which is kept"),
)

EPILOG = """\
example: copycat demo

Starts three servers on this host, writes through eight clients, kills the leader and then all three servers with kill
-9, and reads everything back. Takes about 20 seconds. The data is removed afterwards, unless a write was lost; the
command then prints where the data is.

exit status: 0 nothing was lost or duplicated; 1 a write was lost or duplicated, or the demo could not run; 2 usage
error; 130 interrupted.
"""

STEP_COUNT = 5
CLIENT_COUNT = 8
FULL_SPEED_KEYS_MAX = 400_000
"""The maximum number of keys written at full speed, so that reading them back stays quick."""

FULL_SPEED_BATCH_SIZE = 128
THROTTLED_BATCH_SIZE, THROTTLED_DELAY_SECONDS = 8, 0.005
"""The number of puts per batch, and the pause between batches, while the demo kills servers.

The writers can be slow then, because only the timing of acknowledgements matters.
"""

WRITE_AFTER_RECOVERY_SECONDS = 0.5
REFRESH_INTERVAL_SECONDS = 0.1
REFRESHES_PER_STATUS_QUERY = 3


# -- output: permanent lines, and one status line that is updated in place ---------------------------------------------


BAR_WIDTH = 12
INDENT = "     "


class View:
    """The base class for displaying the demo's progress. It shows nothing itself, and is used with --json."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.set_status_line("")

    def show_step(self, number: int, text: str) -> None:
        """Show the heading of a new step of the demo."""

    def show_note(self, text: str) -> None:
        """Show a permanent line under the current step."""

    def set_status_line(self, text: str) -> None:
        """Replace the text of the status line, which is updated in place. An empty text clears it."""

    def show_table(self, head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        """Show rows under the given column headings."""

    def show_verdict(self, text: str, *, is_good: bool) -> None:
        """Show the final line, which says whether any data was lost or duplicated."""


class PlainView(View):
    """Shows the demo's progress as plain text. The status line appears only on a terminal."""

    def __init__(self) -> None:
        self._is_terminal = sys.stdout.isatty()

    def show_step(self, number: int, text: str) -> None:
        self._print(f" {number}/{STEP_COUNT} {text}")

    def show_note(self, text: str) -> None:
        self._print(INDENT + text)

    def set_status_line(self, text: str) -> None:
        if self._is_terminal:
            print(f"\r\x1b[K{INDENT + text if text else ''}", end="", flush=True)

    def show_table(self, head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        for line in format_table(head, rows).splitlines():
            self._print(INDENT + line)

    def show_verdict(self, text: str, *, is_good: bool) -> None:
        self._print(f" {text}")

    def _print(self, line: str) -> None:
        self.set_status_line("")
        print(line, flush=True)


class RichView(View):
    """Shows the demo's progress in colour, using the `rich` package."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.live import Live

        self._console = Console(highlight=False, soft_wrap=True)
        self._live = Live(console=self._console, refresh_per_second=10, transient=True)

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        super().__exit__(kind, error, trace)
        self._live.stop()

    def show_step(self, number: int, text: str) -> None:
        self.set_status_line("")
        self._console.print(
            self._styled_text(f" {number}/{STEP_COUNT} ", "bold cyan"), self._styled_text(text, "bold"), sep=""
        )

    def show_note(self, text: str) -> None:
        self._console.print(self._styled_text(INDENT + text))

    def set_status_line(self, text: str) -> None:
        self._live.update(self._styled_text(INDENT + text if text else "", "green"))

    def show_table(self, head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        first, *rest = format_table(head, rows).splitlines()
        self._console.print(self._styled_text(INDENT + first, "dim"))
        for line in rest:
            self._console.print(self._styled_text(INDENT + line))

    def show_verdict(self, text: str, *, is_good: bool) -> None:
        first, _, rest = text.partition(". ")
        style = "bold green" if is_good else "bold red"
        self._console.print(self._styled_text(f" {first}.", style), self._styled_text(f" {rest}"), sep="")

    def _styled_text(self, text: str, style: str = "") -> "Text":
        from rich.text import Text

        return Text(text, style=style)


def make_view(*, silent: bool) -> View:
    """Return a silent view if requested, a colour view on a terminal with `rich` installed, or a plain view."""
    if silent:
        return View()
    if sys.stdout.isatty():
        try:
            return RichView()
        except ImportError:
            pass
    return PlainView()


# -- the demo ----------------------------------------------------------------------------------------------------------


class DemoError(CopycatError):
    """The demo could not run to completion."""


@dataclass(slots=True, kw_only=True)
class DemoReport:
    """The result of the demo.

    Attributes:
        rows: The counts for each workload, such as "map" or "counter".
        unacknowledged: The number of puts that failed or whose outcome is unknown.
    """

    rows: dict[str, ResultRow] = field(default_factory=dict)
    unacknowledged: int = 0
    writes_per_second: float = 0.0
    fail_over_seconds: float = 0.0
    catch_up_seconds: float = 0.0

    @property
    def total(self) -> ResultRow:
        return sum(self.rows.values(), ResultRow())

    @property
    def has_passed(self) -> bool:
        """Whether writes were acknowledged, and none of them was lost or applied twice."""
        return self.total.acknowledged > 0 and self.total.lost == 0 and self.total.duplicated == 0

    def as_dict(self) -> dict[str, JsonValue]:
        """Return the report as a JSON object, with the totals at the top level."""
        return {"ok": self.has_passed, **asdict(self.total), **asdict(self)}


class Demo:
    """Runs the demo's five steps: start, write, kill the leader, kill all servers, and read back."""

    def __init__(self, cluster: LocalCluster, view: View, *, seconds: float, sabotage: bool) -> None:
        self._cluster = cluster
        self._view = view
        self._full_speed_seconds = seconds
        self._should_corrupt_value = sabotage
        self._ack_tracker = AckTracker()
        self._write_rate = WriteRate(batch=FULL_SPEED_BATCH_SIZE)
        self._writers: list[Writer] = []
        self._jobs: list[ClientJob] = []
        self._report = DemoReport()
        self._cluster_status: JsonObject = {"leader": None, "term": 0}
        # The start time and duration of the full-speed phase, while that phase lasts.
        self._full_speed_start_and_duration: tuple[float, float] | None = None

    async def run(self) -> DemoReport:
        """Run all steps and return the report.

        Raises:
            CopycatError: If the demo cannot continue. The servers may still be running.
        """
        await self._start_cluster()
        try:
            async with asyncio.TaskGroup() as tasks:
                watch = tasks.create_task(self._refresh_status_line())
                writing = [
                    tasks.create_task(writer.run(self._write_rate, self._ack_tracker)) for writer in self._writers
                ]
                writing += [tasks.create_task(job.run(self._write_rate)) for job in self._jobs]
                await self._write_at_full_speed()
                await self._kill_leader()
                await self._kill_and_restart_all_members()
                await self._stop_writing(writing)
                watch.cancel()
        except BaseExceptionGroup as group:
            raise _first_leaf_exception(group) from group
        await self._verify_stored_data()
        return self._report

    async def _start_cluster(self) -> None:
        names = list(self._cluster.members)
        self._view.show_step(1, f"three servers on {LOOPBACK}, data in {self._cluster.directory}")
        self._view.set_status_line("starting")
        self._cluster.start()
        self._cluster_status = cluster = await self._cluster.wait_for_leader()
        leader = cluster["leader"]
        term = cluster["term"]
        roles = (f"{name} LEADER term {term}" if name == leader else f"{name} follower" for name in names)
        self._view.show_note("   ".join(roles))
        self._writers = await open_writers(self._cluster.addresses, CLIENT_COUNT)
        self._jobs = await open_jobs([writer.client for writer in self._writers])

    async def _write_at_full_speed(self) -> None:
        self._view.show_step(2, f"{CLIENT_COUNT} clients: maps, a counter, a lock, an election, a topic")
        loop = asyncio.get_running_loop()
        start = loop.time()
        self._full_speed_start_and_duration = start, self._full_speed_seconds
        # No event to wait for.
        while loop.time() < start + self._full_speed_seconds and self._ack_tracker.acknowledged < FULL_SPEED_KEYS_MAX:  # noqa: ASYNC110
            await asyncio.sleep(REFRESH_INTERVAL_SECONDS / 2)
        # On a busy host, the first writes may take longer than the whole phase.
        if not self._ack_tracker.acknowledged:
            await self._wait_for_writes()
        acknowledged = self._ack_tracker.acknowledged
        passed = loop.time() - start
        self._full_speed_start_and_duration = None
        self._write_rate.batch, self._write_rate.rest = THROTTLED_BATCH_SIZE, THROTTLED_DELAY_SECONDS
        self._report.writes_per_second = rate = acknowledged / passed
        self._view.show_note(
            f"{progress_bar(1)} {format_number(acknowledged)} acknowledged   {format_number(rate)} writes/s"
        )

    async def _kill_leader(self) -> None:
        leader = (await self._cluster.wait_for_leader())["leader"]
        survivors = [name for name in self._cluster.members if name != leader]
        self._view.show_step(3, f"kill -9 {leader} (the leader)")
        loop = asyncio.get_running_loop()
        self._ack_tracker.longest_gap_seconds = 0.0
        self._cluster.kill([leader])
        cluster = await self._cluster.wait_for_leader(survivors)
        await self._wait_for_writes()
        self._report.fail_over_seconds = gap = self._ack_tracker.longest_gap_seconds
        self._view.show_note(f"writes stopped for {gap:.2f} s; {cluster['leader']} leads term {cluster['term']}")
        started = loop.time()
        self._cluster.start([leader])
        await self._cluster.wait_until(
            lambda: self._status_if_caught_up(leader, cluster["leader"]), f"{leader} to catch up"
        )
        self._report.catch_up_seconds = passed = loop.time() - started
        self._view.show_note(f"{leader} is back, and caught up {passed:.2f} s after its start")

    async def _status_if_caught_up(self, member: str, leader: str) -> StatusDocument | None:
        """Return the status of `member` if it has reached the leader's applied index, and None otherwise."""
        ahead = await fetch_member_status(self._cluster.members[leader], 1.0)
        behind = await fetch_member_status(self._cluster.members[member], 1.0)
        reached = behind.get("applied_index", -1) >= ahead.get("applied_index", float("inf"))
        return behind if reached else None

    async def _kill_and_restart_all_members(self) -> None:
        names = list(self._cluster.members)
        self._view.show_step(4, f"kill -9 {', '.join(names[:-1])} and {names[-1]}")
        self._cluster.kill()
        self._cluster.start()
        cluster = await self._cluster.wait_for_leader()
        await self._wait_for_writes()
        self._view.show_note(
            f"all restarted; {cluster['leader']} leads term {cluster['term']}, and the writes continue"
        )

    async def _wait_for_writes(self) -> None:
        """Wait until writes are acknowledged again, and then for another `WRITE_AFTER_RECOVERY_SECONDS`."""
        before = self._ack_tracker.acknowledged

        async def has_new_acks() -> JsonObject | None:
            return {} if self._ack_tracker.acknowledged > before else None

        await self._cluster.wait_until(has_new_acks, "writes to be acknowledged again")
        await asyncio.sleep(WRITE_AFTER_RECOVERY_SECONDS)

    async def _stop_writing(self, writing: Sequence["asyncio.Task[None]"]) -> None:
        self._write_rate.is_over = True
        _, unfinished = await asyncio.wait(writing, timeout=WAIT_TIMEOUT_S)
        if unfinished:
            raise DemoError(f"{len(unfinished)} of {len(writing)} tasks got no answer within {WAIT_TIMEOUT_S:g} s")

    async def _verify_stored_data(self) -> None:
        self._view.show_step(5, "reading everything back")
        if self._should_corrupt_value:
            await self._corrupt_one_value()
        keys = ResultRow()
        chains = ResultRow()
        async with CopycatClient(self._cluster.addresses) as reader:
            for writer in self._writers:
                self._view.set_status_line(
                    f"{progress_bar(keys.acknowledged / self._ack_tracker.acknowledged)} {writer.name}"
                )
                unique, chained = await read_back(reader, writer)
                keys = keys + unique
                chains = chains + chained
            jobs = {job.name: await job.read_back(reader) for job in self._jobs}
        self._report.rows = {"map": keys, "map, chained": chains, **jobs}
        self._report.unacknowledged = sum(writer.unacknowledged for writer in self._writers)
        await asyncio.gather(*(writer.client.close() for writer in self._writers))

    async def _corrupt_one_value(self) -> None:
        writer = self._writers[0]
        await writer.map.put(f"key-{writer.acknowledged[0]}", "altered")

    async def _refresh_status_line(self) -> None:
        """Keep updating the status line with the write rate and the current leader, until cancelled."""
        loop = asyncio.get_running_loop()
        seen: deque[tuple[float, int]] = deque(maxlen=round(1 / REFRESH_INTERVAL_SECONDS))
        while True:
            for _ in range(REFRESHES_PER_STATUS_QUERY):
                now = loop.time()
                count = self._ack_tracker.acknowledged
                seen.append((now, count))
                passed = now - seen[0][0]
                rate = (count - seen[0][1]) / passed if passed else 0.0
                self._view.set_status_line(
                    f"{self._format_progress_bar(now, count)}{format_number(count)} acknowledged   "
                    f"{self._describe_rate_and_leader(rate)}"
                )
                await asyncio.sleep(REFRESH_INTERVAL_SECONDS)
            self._cluster_status = summary(await self._cluster.query_statuses())

    def _format_progress_bar(self, now: float, count: int) -> str:
        if self._full_speed_start_and_duration is None:
            return ""
        start, length = self._full_speed_start_and_duration
        return f"{progress_bar(max((now - start) / length, count / FULL_SPEED_KEYS_MAX))} "

    def _describe_rate_and_leader(self, rate: float) -> str:
        leader = (
            f"{self._cluster_status['leader']} leads term {self._cluster_status['term']}"
            if self._cluster_status["leader"]
            else "no leader"
        )
        return f"{format_number(rate)} writes/s   {leader}"


def progress_bar(fraction: float) -> str:
    """Return a text progress bar for a fraction between 0 and 1."""
    done = round(min(1.0, max(0.0, fraction)) * BAR_WIDTH)
    return "█" * done + "░" * (BAR_WIDTH - done)


def show_report(view: View, report: DemoReport) -> None:
    """Show the final table of results, and the verdict."""
    rows = [
        [name, *(format_number(number) for number in (row.acknowledged, row.found, row.lost, row.duplicated))]
        for name, row in {**report.rows, "total": report.total}.items()
    ]
    view.set_status_line("")
    view.show_table(["", "acknowledged", "found", "lost", "duplicated"], rows)
    view.show_note(f"fail-over {report.fail_over_seconds:.2f} s   {format_number(report.writes_per_second)} writes/s")
    if report.has_passed:
        view.show_verdict(
            'Nothing lost. Next: copycat.open("data/") in Python (README.md), or servers: copycat server --help',
            is_good=True,
        )
    else:
        total = report.total
        view.show_verdict(
            f"Lost {total.lost}, duplicated {total.duplicated}. This is a bug in Copycat: please report it.",
            is_good=False,
        )


async def run_demo(directory: Path, view: View, *, seconds: float, sabotage: bool) -> DemoReport:
    """Run the demo, and kill all its servers afterwards, even if it fails."""
    task = asyncio.current_task()
    if task is not None:
        system.add_signal_handler(asyncio.get_running_loop(), signal.SIGTERM, task.cancel)
    cluster = LocalCluster(directory)
    try:
        return await Demo(cluster, view, seconds=seconds, sabotage=sabotage).run()
    finally:
        cluster.kill()


def make_empty_directory(options: Namespace, setting: str) -> Path:
    """Create the directory that the given setting names, or a temporary directory if the setting is not given.

    Raises:
        SettingError: If the directory cannot be created or is not empty.
    """
    given: str | None = getattr(options, setting)
    if given is None:
        return Path(tempfile.mkdtemp(prefix=f"copycat-{options.command.name}-"))
    directory = Path(given).absolute()
    try:
        directory.mkdir(parents=True, exist_ok=True)
        is_empty = not any(directory.iterdir())
    except OSError as error:
        raise SettingError(f"{directory} cannot be used: {error.strerror}") from error
    if not is_empty:
        raise SettingError(f"{directory} is not empty: name an empty directory, or leave out --{setting}")
    return directory


@Subcommand(
    summary="run three servers, kill them, and check that no write was lost",
    settings=SETTINGS,
    epilog=EPILOG,
    prefix="COPYCAT_DEMO_",
    arguments=(
        Argument("--json", action="store_true", help="print only the result, as one JSON object"),
        # Corrupts one value, to test that the check notices.
        Argument("--sabotage", action="store_true", help=SUPPRESS),
    ),
)
def demo(options: Namespace) -> int:
    """Run the demo, show the result, and clean up."""
    directory = make_empty_directory(options, "data")
    keep = True
    try:
        with make_view(silent=options.json) as view, asyncio.Runner(loop_factory=new_event_loop) as runner:
            report = runner.run(run_demo(directory, view, seconds=options.seconds, sabotage=options.sabotage))
            show_report(view, report)
        keep = not report.has_passed or options.data is not None
        if options.json:
            print(json.dumps({**report.as_dict(), "directory": str(directory) if keep else None}))
        return 0 if report.has_passed else 1
    except KeyboardInterrupt, asyncio.CancelledError:
        keep = options.data is not None
        raise KeyboardInterrupt from None
    except CopycatError as error:
        if options.json:
            print(json.dumps({"ok": False, "error": str(error), "directory": str(directory)}))
        raise
    finally:
        if not keep:
            shutil.rmtree(directory, ignore_errors=True)
        elif not options.json:
            print(f" The data are in {directory}", file=sys.stderr)


def _first_leaf_exception(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first exception in a possibly nested exception group."""
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
