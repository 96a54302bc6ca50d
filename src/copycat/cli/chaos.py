"""`copycat chaos`: injects faults into real server and client processes, and checks Copycat's guarantees."""

import asyncio
import signal
from argparse import Namespace
from pathlib import Path

from copycat.cli.command import (
    Argument,
    Setting,
    SettingError,
    Subcommand,
    make_choice_parser,
    parse_integer,
    positive_duration,
    positive_integer,
    print_result,
)
from copycat.cli.demo import make_empty_directory
from copycat.cli.text import format_number, format_table
from copycat.util import system
from copycat.util.loop_thread import new_event_loop
from copycat_trials.chaos.faults import FAULTS_BY_CATEGORY
from copycat_trials.chaos.run import Settings, Verdict, why_unavailable
from copycat_trials.chaos.run import run as run_chaos

MEMBERS_MAX = 9

SETTINGS = (
    Setting(
        name="seconds", metavar="S", parse=positive_duration, default=60.0, help="how long faults last (default: 60)"
    ),
    Setting(
        name="faults",
        metavar="LIST",
        parse=make_choice_parser(*FAULTS_BY_CATEGORY),
        is_list=True,
        default=tuple(FAULTS_BY_CATEGORY),
        help=f"the faults to inject: {','.join(FAULTS_BY_CATEGORY)} (default: all)",
    ),
    Setting(name="members", metavar="N", parse=positive_integer, default=3, help="the number of servers (default: 3)"),
    Setting(
        name="clients",
        metavar="N",
        parse=positive_integer,
        default=5,
        help="the number of client processes (default: 5)",
    ),
    Setting(
        name="seed",
        metavar="N",
        parse=parse_integer,
        default=0,
        help="the seed for the faults and the client workload (default: 0)",
    ),
    Setting(
        name="out",
        metavar="DIR",
        help="an empty directory for logs, data and results (default: a new temporary directory)",
    ),
)

EPILOG = """\
example: copycat chaos --seconds 30 --faults kill,partition

Servers and clients are real processes, with a proxy on each link between them. After the faults, the cluster must
recover. Then all servers are killed once more, and their data is compared with the acknowledged writes. The output
directory contains the history, the verdict, all logs, and a timeline to open in a browser (timeline.html). The same
seed causes the same faults, but processes react differently from run to run.

exit status: 0 all guarantees held; 1 a guarantee was violated, or fault coverage was too low to prove anything; 2 usage
error; 130 interrupted.
"""


def format_verdict(verdict: Verdict, directory: Path) -> str:
    """Format the verdict of a chaos run as text."""
    rows = [
        ["operations", format_number(sum(verdict.operations.values()))],
        *([f"  {name}", format_number(count)] for name, count in verdict.operations.items()),
        ["changes of leader", format_number(verdict.leader_changes)],
        ["longest stop of writes, s", format_number(verdict.longest_stop_seconds, 2)],
        ["oldest SERIALIZABLE answer, s", format_number(verdict.oldest_answer_seconds, 2)],
        ["members ended by a failing disk", format_number(verdict.ended_by_their_disk)],
        ["client processes", format_number(verdict.clients_started)],
        *([f"fault: {name}", format_number(count)] for name, count in verdict.faults.items()),
    ]
    checks = [
        [each.name, format_number(each.checked), format_number(each.parts), "ok" if each.has_passed else "BROKEN"]
        for each in verdict.checks
    ]
    lines = [format_table(["", "in all"], rows), "", format_table(["promise", "checked", "parts", ""], checks), ""]
    lines += [f"not possible here: {what}: {why}" for what, why in verdict.impossible.items()]
    lines += [f"{each.name}: {breach}" for each in verdict.checks for breach in each.breaches]
    lines += [f"{each.name}: there was nothing to check" for each in verdict.checks if not each.checked]
    lines += verdict.problems
    lines.append(f"{'Everything held' if verdict.is_good else 'That must not be'}; see {directory / 'timeline.html'}")
    return "\n".join(lines)


@Subcommand(
    summary="inject faults into real servers and clients, and check the guarantees",
    settings=SETTINGS,
    epilog=EPILOG,
    prefix="COPYCAT_CHAOS_",
    unavailable_message=why_unavailable(),
    arguments=(Argument("--json", action="store_true", help="print the verdict as one JSON object"),),
)
def chaos(options: Namespace) -> int:
    """Run a chaos test, print the verdict, and return 0 if every guarantee held."""
    if options.members > MEMBERS_MAX:
        raise SettingError(f"--members {options.members}: at most {MEMBERS_MAX} fit on one host")
    settings = Settings(
        seconds=options.seconds,
        kinds=tuple(dict.fromkeys(options.faults)),
        members=options.members,
        clients=options.clients,
        seed=options.seed,
    )
    directory = make_empty_directory(options, "out")
    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            verdict = runner.run(_run_with_sigterm_handler(directory, settings))
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    print_result(options, format_verdict(verdict, directory), {**verdict.as_dict(), "directory": str(directory)})
    return 0 if verdict.is_good else 1


async def _run_with_sigterm_handler(directory: Path, settings: Settings) -> Verdict:
    """Run the chaos test, treating SIGTERM like Ctrl-C, which kills all child processes, even paused ones."""
    task = asyncio.current_task()
    if task is not None:
        system.add_signal_handler(asyncio.get_running_loop(), signal.SIGTERM, task.cancel)
    return await run_chaos(directory, settings)
