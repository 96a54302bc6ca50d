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
from typing import Any, Self

from copycat.cli.command import Argument, Setting, SettingError, Subcommand, positive_duration
from copycat.cli.text import figure, table
from copycat.cli.writers import ClientJob, Pace, Row, Tally, Writer, open_jobs, open_writers, read_back
from copycat.client import CopycatClient
from copycat.errors import CopycatError
from copycat.raft.inquiry import ask, summary
from copycat.testing.processes import LOOPBACK, PATIENCE_S, LocalCluster
from copycat.util.loop_thread import new_event_loop
from copycat.util.place import directory_of

SETTINGS = (
    Setting(
        name="seconds",
        metavar="SECONDS",
        parse=positive_duration,
        default=5.0,
        help="how long to write before the first server is killed (default: 5)",
    ),
    Setting(name="data", metavar="DIR", parse=directory_of, help="an empty directory for the data, which is kept"),
)

EPILOG = """\
example: copycat demo

Starts three servers on this host, writes through eight clients, kills the leader and then all three servers with kill
-9, and reads everything back. Takes about 20 seconds. The data is removed afterwards, unless a write was lost; the
command then prints where the data is.

exit status: 0 nothing was lost or duplicated; 1 a write was lost or duplicated, or the demo could not run; 2 usage
error; 130 interrupted.
"""

STEPS = 5
CLIENTS = 8
KEYS_MAX = 400_000
"""The maximum number of keys written at full speed, so that reading them back stays quick."""

FULL_BATCH = 128
CALM_BATCH, CALM_REST_S = 8, 0.005
"""Writers are throttled while servers are killed, because only the timing of acknowledgements matters then."""

SETTLE_S = 0.5
LOOK_S = 0.1
ASK_EVERY = 3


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
        self.live("")

    def step(self, number: int, text: str) -> None:
        """Show the heading of a new step of the demo."""

    def note(self, text: str) -> None:
        """Show a permanent line under the current step."""

    def live(self, text: str) -> None:
        """Replace the text of the status line, which is updated in place. An empty text clears it."""

    def table(self, head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        """Show rows under the given column headings."""

    def end(self, text: str, *, is_good: bool) -> None:
        """Show the final line, which says whether any data was lost or duplicated."""


class PlainView(View):
    """Shows the demo's progress as plain text. The status line appears only on a terminal."""

    def __init__(self) -> None:
        self._moves = sys.stdout.isatty()

    def step(self, number: int, text: str) -> None:
        self._print(f" {number}/{STEPS} {text}")

    def note(self, text: str) -> None:
        self._print(INDENT + text)

    def live(self, text: str) -> None:
        if self._moves:
            print(f"\r\x1b[K{INDENT + text if text else ''}", end="", flush=True)

    def table(self, head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        for line in table(head, rows).splitlines():
            self._print(INDENT + line)

    def end(self, text: str, *, is_good: bool) -> None:
        self._print(f" {text}")

    def _print(self, line: str) -> None:
        self.live("")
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

    def step(self, number: int, text: str) -> None:
        self.live("")
        self._console.print(self._text(f" {number}/{STEPS} ", "bold cyan"), self._text(text, "bold"), sep="")

    def note(self, text: str) -> None:
        self._console.print(self._text(INDENT + text))

    def live(self, text: str) -> None:
        self._live.update(self._text(INDENT + text if text else "", "green"))

    def table(self, head: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        first, *rest = table(head, rows).splitlines()
        self._console.print(self._text(INDENT + first, "dim"))
        for line in rest:
            self._console.print(self._text(INDENT + line))

    def end(self, text: str, *, is_good: bool) -> None:
        first, _, rest = text.partition(". ")
        style = "bold green" if is_good else "bold red"
        self._console.print(self._text(f" {first}.", style), self._text(f" {rest}"), sep="")

    def _text(self, text: str, style: str = "") -> Any:
        from rich.text import Text

        return Text(text, style=style)


def make_view(*, for_programs: bool) -> View:
    """Return a silent view if requested, a colour view on a terminal with `rich` installed, or a plain view."""
    if for_programs:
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

    rows: dict[str, Row] = field(default_factory=dict)
    unacknowledged: int = 0
    writes_per_second: float = 0.0
    fail_over_seconds: float = 0.0
    catch_up_seconds: float = 0.0

    @property
    def total(self) -> Row:
        return sum(self.rows.values(), Row())

    @property
    def is_good(self) -> bool:
        """Whether writes were acknowledged, and none of them was lost or applied twice."""
        return self.total.acknowledged > 0 and self.total.lost == 0 and self.total.duplicated == 0

    def as_dict(self) -> dict[str, Any]:
        """Return the report as a JSON object, with the totals at the top level."""
        return {"ok": self.is_good, **asdict(self.total), **asdict(self)}


class Demo:
    """Runs the demo's five steps: start, write, kill the leader, kill all servers, and read back."""

    def __init__(self, cluster: LocalCluster, view: View, *, seconds: float, sabotage: bool) -> None:
        self._cluster = cluster
        self._view = view
        self._seconds = seconds
        self._sabotage = sabotage
        self._tally = Tally()
        self._pace = Pace(batch=FULL_BATCH)
        self._writers: list[Writer] = []
        self._jobs: list[ClientJob] = []
        self._report = DemoReport()
        self._state: dict[str, Any] = {"leader": None, "term": 0}
        # The start time and duration of the full-speed phase, while that phase lasts.
        self._first_phase: tuple[float, float] | None = None

    async def run(self) -> DemoReport:
        """Run all steps and return the report.

        Raises:
            CopycatError: If the demo cannot continue. The servers may still be running.
        """
        await self._start()
        try:
            async with asyncio.TaskGroup() as tasks:
                watch = tasks.create_task(self._watch())
                writing = [tasks.create_task(writer.run(self._pace, self._tally)) for writer in self._writers]
                writing += [tasks.create_task(job.run(self._pace)) for job in self._jobs]
                await self._write()
                await self._kill_leader()
                await self._kill_all()
                await self._stop_writing(writing)
                watch.cancel()
        except BaseExceptionGroup as group:
            raise _first(group) from group
        await self._read_back()
        return self._report

    async def _start(self) -> None:
        names = list(self._cluster.members)
        self._view.step(1, f"three servers on {LOOPBACK}, data in {self._cluster.directory}")
        self._view.live("starting")
        self._cluster.start()
        self._state = cluster = await self._cluster.wait_for_leader()
        leader = cluster["leader"]
        term = cluster["term"]
        roles = (f"{name} LEADER term {term}" if name == leader else f"{name} follower" for name in names)
        self._view.note("   ".join(roles))
        self._writers = await open_writers(self._cluster.addresses, CLIENTS)
        self._jobs = await open_jobs([writer.client for writer in self._writers])

    async def _write(self) -> None:
        self._view.step(2, f"{CLIENTS} clients: maps, a counter, a lock, an election, a topic")
        loop = asyncio.get_running_loop()
        start = loop.time()
        self._first_phase = start, self._seconds
        # No event to wait for.
        while loop.time() < start + self._seconds and self._tally.acknowledged < KEYS_MAX:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S / 2)
        # On a busy host, the first writes may take longer than the whole phase.
        if not self._tally.acknowledged:
            await self._wait_for_writes()
        acknowledged = self._tally.acknowledged
        passed = loop.time() - start
        self._first_phase = None
        self._pace.batch, self._pace.rest = CALM_BATCH, CALM_REST_S
        self._report.writes_per_second = rate = acknowledged / passed
        self._view.note(f"{bar(1)} {figure(acknowledged)} acknowledged   {figure(rate)} writes/s")

    async def _kill_leader(self) -> None:
        leader = (await self._cluster.wait_for_leader())["leader"]
        survivors = [name for name in self._cluster.members if name != leader]
        self._view.step(3, f"kill -9 {leader} (the leader)")
        loop = asyncio.get_running_loop()
        self._tally.longest_gap = 0.0
        self._cluster.kill([leader])
        cluster = await self._cluster.wait_for_leader(survivors)
        await self._wait_for_writes()
        self._report.fail_over_seconds = gap = self._tally.longest_gap
        self._view.note(f"writes stopped for {gap:.2f} s; {cluster['leader']} leads term {cluster['term']}")
        started = loop.time()
        self._cluster.start([leader])
        await self._cluster.wait_until(lambda: self._caught_up(leader, cluster["leader"]), f"{leader} to catch up")
        self._report.catch_up_seconds = passed = loop.time() - started
        self._view.note(f"{leader} is back, and caught up {passed:.2f} s after its start")

    async def _caught_up(self, late: str, leader: str) -> dict[str, Any] | None:
        """Return the status of `member` if it has reached the leader's applied index, and None otherwise."""
        ahead = await ask(self._cluster.members[leader], 1.0)
        behind = await ask(self._cluster.members[late], 1.0)
        reached = behind.get("applied_index", -1) >= ahead.get("applied_index", float("inf"))
        return behind if reached else None

    async def _kill_all(self) -> None:
        names = list(self._cluster.members)
        self._view.step(4, f"kill -9 {', '.join(names[:-1])} and {names[-1]}")
        self._cluster.kill()
        self._cluster.start()
        cluster = await self._cluster.wait_for_leader()
        await self._wait_for_writes()
        self._view.note(f"all restarted; {cluster['leader']} leads term {cluster['term']}, and the writes continue")

    async def _wait_for_writes(self) -> None:
        """Wait until writes are acknowledged again, and then for another `SETTLE_SECONDS`."""
        before = self._tally.acknowledged

        async def come() -> dict[str, Any] | None:
            return {} if self._tally.acknowledged > before else None

        await self._cluster.wait_until(come, "writes to be acknowledged again")
        await asyncio.sleep(SETTLE_S)

    async def _stop_writing(self, writing: Sequence["asyncio.Task[None]"]) -> None:
        self._pace.is_over = True
        _, unfinished = await asyncio.wait(writing, timeout=PATIENCE_S)
        if unfinished:
            raise DemoError(f"{len(unfinished)} of {len(writing)} tasks got no answer within {PATIENCE_S:g} s")

    async def _read_back(self) -> None:
        self._view.step(5, "reading everything back")
        if self._sabotage:
            await self._alter_one()
        keys = Row()
        chains = Row()
        async with CopycatClient(self._cluster.addresses) as reader:
            for writer in self._writers:
                self._view.live(f"{bar(keys.acknowledged / self._tally.acknowledged)} {writer.name}")
                unique, chained = await read_back(reader, writer)
                keys = keys + unique
                chains = chains + chained
            jobs = {job.name: await job.read_back(reader) for job in self._jobs}
        self._report.rows = {"map": keys, "map, chained": chains, **jobs}
        self._report.unacknowledged = sum(writer.unacknowledged for writer in self._writers)
        await asyncio.gather(*(writer.client.close() for writer in self._writers))

    async def _alter_one(self) -> None:
        writer = self._writers[0]
        await writer.map.put(f"key-{writer.acknowledged[0]}", "altered")

    async def _watch(self) -> None:
        """Keep updating the status line with the write rate and the current leader, until cancelled."""
        loop = asyncio.get_running_loop()
        seen: deque[tuple[float, int]] = deque(maxlen=round(1 / LOOK_S))
        while True:
            for _ in range(ASK_EVERY):
                now = loop.time()
                count = self._tally.acknowledged
                seen.append((now, count))
                passed = now - seen[0][0]
                rate = (count - seen[0][1]) / passed if passed else 0.0
                self._view.live(f"{self._bar(now, count)}{figure(count)} acknowledged   {self._describe(rate)}")
                await asyncio.sleep(LOOK_S)
            self._state = summary(await self._cluster.answers())

    def _bar(self, now: float, count: int) -> str:
        if self._first_phase is None:
            return ""
        start, length = self._first_phase
        return f"{bar(max((now - start) / length, count / KEYS_MAX))} "

    def _describe(self, rate: float) -> str:
        leader = f"{self._state['leader']} leads term {self._state['term']}" if self._state["leader"] else "no leader"
        return f"{figure(rate)} writes/s   {leader}"


def bar(fraction: float) -> str:
    """Return a text progress bar for a fraction between 0 and 1."""
    done = round(min(1.0, max(0.0, fraction)) * BAR_WIDTH)
    return "█" * done + "░" * (BAR_WIDTH - done)


def show(view: View, report: DemoReport) -> None:
    """Show the final table of results, and the verdict."""
    rows = [
        [name, *(figure(number) for number in (row.acknowledged, row.found, row.lost, row.duplicated))]
        for name, row in {**report.rows, "total": report.total}.items()
    ]
    view.live("")
    view.table(["", "acknowledged", "found", "lost", "duplicated"], rows)
    view.note(f"fail-over {report.fail_over_seconds:.2f} s   {figure(report.writes_per_second)} writes/s")
    if report.is_good:
        view.end(
            'Nothing lost. Next: copycat.open("data/") in Python (README.md), or servers: copycat server --help',
            is_good=True,
        )
    else:
        total = report.total
        view.end(f"Lost {total.lost}, duplicated {total.duplicated}. That must not be.", is_good=False)


async def play(directory: Path, view: View, *, seconds: float, sabotage: bool) -> DemoReport:
    """Run the demo, and kill all its servers afterwards, even if it fails."""
    task = asyncio.current_task()
    if task is not None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    cluster = LocalCluster(directory)
    try:
        return await Demo(cluster, view, seconds=seconds, sabotage=sabotage).run()
    finally:
        cluster.kill()


def make_directory(options: Namespace, setting: str) -> Path:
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
    directory = make_directory(options, "data")
    keep = True
    try:
        with make_view(for_programs=options.json) as view, asyncio.Runner(loop_factory=new_event_loop) as runner:
            report = runner.run(play(directory, view, seconds=options.seconds, sabotage=options.sabotage))
            show(view, report)
        keep = not report.is_good or options.data is not None
        if options.json:
            print(json.dumps({**report.as_dict(), "directory": str(directory) if keep else None}))
        return 0 if report.is_good else 1
    except (KeyboardInterrupt, asyncio.CancelledError):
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


def _first(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first exception in a possibly nested exception group."""
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
