"""`copycat simulate`: runs clusters in virtual time under random, seeded faults, and reports failures."""

import json
import os
import sys
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import ceil, sqrt
from pathlib import Path
from statistics import median

from copycat import __version__
from copycat.cli.command import (
    JSON_FLAG,
    Setting,
    SettingError,
    Subcommand,
    decode_text_file,
    make_choice_parser,
    parse_integer,
    positive_duration,
    positive_integer,
)
from copycat.cli.files import rereadable_input_path, stream_for_status_messages, writable_output_path
from copycat.cli.text import format_number, format_table
from copycat.testing.simulator.marks import MARKS
from copycat.util.system.commands import POOL_WORKERS_MAX
from copycat.util.typedefs import JsonObject
from copycat_trials.faults import FAULTS
from copycat_trials.seeds.run import FAULT_PHASE_SECONDS, REPORT_COUNTER_FIELDS, Report, run_seed
from copycat_trials.seeds.schedules import SCHEDULES, blank_report, run_schedule
from copycat_trials.seeds.script import Script, ScriptError, parse
from copycat_trials.seeds.settings import SPECIAL_CONDITION_PREDICATES, Settings
from copycat_trials.seeds.shrink import SHRINK_RUNS_MAX, shrink
from copycat_trials.seeds.workers import Job, Workers

TIMEOUT_SECONDS = 600.0
"""The default limit on the real time of one run. A seed normally takes a few seconds, so only a hang reaches it."""

SETTINGS = (
    Setting(
        name="seeds",
        metavar="N",
        parse=positive_integer,
        help="the number of seeds (default: 1 with --seed, otherwise 100)",
    ),
    Setting(
        name="seed",
        metavar="N",
        parse=parse_integer,
        help="the first seed (default: 0); without --seeds, run only this seed and print its full report",
    ),
    Setting(
        name="seconds",
        metavar="S",
        parse=positive_duration,
        default=FAULT_PHASE_SECONDS,
        help="simulated seconds of faults (default: 60)",
    ),
    Setting(
        name="schedule",
        metavar="NAME",
        parse=make_choice_parser(*SCHEDULES),
        help=f"run this scenario, varied by each seed, instead of random faults: {', '.join(SCHEDULES)}",
    ),
    Setting(name="jobs", metavar="N", parse=positive_integer, help="the number of processes (default: one per CPU)"),
    Setting(
        name="timeout",
        metavar="S",
        parse=positive_duration,
        help="real seconds after which a seed fails (default: 600, or ten times its simulated seconds if that is more)",
    ),
    Setting(name="script", metavar="FILE", help="run the script in this file instead of random faults"),
    Setting(name="shrink", is_switch=True, help="if the run fails, search for a smaller run with the same failure"),
    Setting(
        name="tries",
        metavar="N",
        parse=positive_integer,
        default=SHRINK_RUNS_MAX,
        help=f"the maximum number of runs for --shrink (default: {SHRINK_RUNS_MAX})",
    ),
    Setting(name="write", metavar="FILE", help="save the run as a script, or with --shrink the smallest failing run"),
)

EPILOG = """\
example: copycat simulate --seeds 20

Each seed determines a cluster, a client workload and a mix of faults. The same seed reproduces the same run, byte for
byte. If a seed fails, the output shows how to reproduce it. --shrink then removes faults one by one as long as the run
still fails, and prints the remaining faults as a short script.

A seed also fails if it exceeds --timeout. Its stack is then printed on standard error, and the other seeds continue.

With --schedule, one of these scenarios runs instead, and the seed decides its timing and the affected member:
{schedules}

exit status: 0 all guarantees held; 1 a seed failed, or fault coverage was too low to prove anything; 2 usage error.
""".format(schedules="\n".join(f"  {name:9} {schedule.description}" for name, schedule in SCHEDULES.items()))

PROGRESS_INTERVAL_SECONDS = 10.0

SEEDS_MIN_FOR_COVERAGE_CHECK = 100
"""The minimum number of seeds for which fault coverage is checked. It is also the default number of seeds."""

COVERED_SEED_FRACTION_MIN = 0.05
"""The coverage check expects each fault and special condition in at least this fraction of the simulated runs."""


@Subcommand(
    summary="simulate clusters in virtual time under random, reproducible faults",
    settings=SETTINGS,
    epilog=EPILOG,
    prefix="COPYCAT_SIMULATE_",
    arguments=(JSON_FLAG,),
)
def simulate(options: Namespace) -> int:
    """Run the simulations, and return 0 if no seed failed and the fault coverage was sufficient."""
    is_single_run = options.script or options.shrink or options.write
    if options.schedule is not None and (is_single_run or options.seconds != FAULT_PHASE_SECONDS):
        raise SettingError("--schedule cannot be combined with --seconds, --script, --shrink or --write")
    if is_single_run:
        return run_script(options)
    first = options.seed if options.seed is not None else 0
    count = options.seeds or (1 if options.seed is not None else SEEDS_MIN_FOR_COVERAGE_CHECK)
    jobs = min(count, options.jobs or os.cpu_count() or 1, POOL_WORKERS_MAX)
    started = last_progress = time.monotonic()
    reports: list[Report] = []
    with Workers(jobs, _timeout_of(options, options.seconds)) as workers:
        seeds = range(first, first + count)
        for report in workers.run_all(_job_of_seed(seed, options.seconds, options.schedule) for seed in seeds):
            reports.append(report)
            if options.json:
                continue
            if count == 1:
                print(format_report(report), flush=True)
            elif report.problems:
                print(format_failure(report, options.seconds, options.schedule), flush=True)
            if time.monotonic() - last_progress > PROGRESS_INTERVAL_SECONDS and len(reports) < count:
                last_progress = time.monotonic()
                failed = sum(bool(each.problems) for each in reports)
                print(
                    f"{format_number(len(reports))} of {format_number(count)} seeds, {failed} failed",
                    file=sys.stderr,
                    flush=True,
                )
    # A schedule causes only its own scenario, so pass 0 seconds to skip the coverage check.
    totals = summarize_reports(reports, options.seconds if options.schedule is None else 0, time.monotonic() - started)
    if options.json:
        print(json.dumps({**totals, "reports": [report.as_dict() for report in reports]}))
    elif count > 1:
        print(_format_summary(totals))
    return 1 if totals["failed"] or totals["shortcomings"] else 0


def _timeout_of(options: Namespace, simulated_seconds: float) -> float:
    timeout: float | None = options.timeout
    return timeout or TIMEOUT_SECONDS * max(1.0, simulated_seconds / FAULT_PHASE_SECONDS)


def _job_of_seed(seed: int, seconds: float, schedule: str | None = None) -> Job:
    if schedule is not None:
        return Job(partial(run_schedule, schedule, seed), blank_report(schedule, seed))
    report = Report(seed=seed, settings=Settings.of_seed(seed), fault_seconds=seconds)
    return Job(partial(run_seed, seed, seconds=seconds), report)


def _job_of_script(script: Script) -> Job:
    return Job(script.run, Report(seed=script.seed, settings=script.settings, fault_seconds=script.seconds))


def format_report(report: Report) -> str:
    """Format the report of one seed as text."""
    if report.is_aborted:
        return "\n  ".join([f"seed {report.seed}: failed", str(report.settings), *report.problems])
    lines = [
        f"seed {report.seed}: {'failed' if report.problems else 'ok'}, trace {report.trace}",
        f"  {report.settings}",
        f"  {format_number(report.seconds, 1)} simulated s, {format_number(report.events)} events, {report.elections} "
        f"elections, operations {report.invoked}: ok {report.ok}, fail {report.fail}, unknown {report.unknown}",
        *(f"  {count:6} × {what}" for what, count in sorted(report.faults.items())),
        *(f"  {problem}" for problem in report.problems),
    ]
    return "\n".join(lines)


def format_failure(report: Report, seconds: float, schedule: str | None = None) -> str:
    """Format the problems of a failed seed, with the command that reproduces them."""
    command = f"copycat simulate --seed {report.seed}"
    if schedule is not None:
        command += f" --schedule {schedule}"
    elif seconds != FAULT_PHASE_SECONDS:
        command += f" --seconds {seconds:g}"
    return "\n".join(
        [
            f"seed {report.seed} failed; run it again: {command}",
            *(f"  {each}" for each in report.problems),
            *([f"  shrink it: {command} --shrink"] if schedule is None and not report.is_aborted else []),
        ]
    )


def _format_summary(totals: JsonObject) -> str:
    rows = [
        [name.replace("_", " "), format_number(value)]
        for name, value in totals.items()
        if isinstance(value, int | float)
    ]
    rows += [
        [f"{part}: {what}", format_number(count)]
        for part in REPORT_COUNTER_FIELDS
        for what, count in totals[part].items()
    ]
    lines = [format_table(["", "in all"], rows)]
    lines += [f"too little happened: {what}" for what in totals["shortcomings"]]
    lines.append(f"{len(totals['failed'])} of {totals['seeds']} seeds failed")
    return "\n".join(lines)


def summarize_reports(reports: Sequence[Report], seconds: float, real_seconds: float) -> JsonObject:
    """Aggregate the reports of all seeds into one JSON object."""
    counters = {
        name: sum((getattr(report, name) for report in reports), Counter[str]()) for name in REPORT_COUNTER_FIELDS
    }
    simulated = sum(report.seconds for report in reports)
    cpu = sum(report.cpu_seconds for report in reports)
    return {
        "version": __version__,
        "seeds": len(reports),
        "failed": [report.seed for report in reports if report.problems],
        "shortcomings": find_coverage_gaps(reports, seconds),
        "simulated_seconds": round(simulated, 3),
        "real_seconds": round(real_seconds, 3),
        "cpu_seconds": round(cpu, 3),
        "simulated_seconds_per_cpu_second": round(simulated / cpu, 1) if cpu else 0.0,
        "seeds_with_another_leader": sum(report.elections > 1 for report in reports),
        **{
            name: sum(getattr(report, name) for report in reports)
            for name in (
                *("events", "steps", "elections", "invoked", "ok", "fail", "unknown"),
                *("states_compared", "snapshots_compared"),
            )
        },
        "median_seconds": median(report.seconds for report in reports),
        "median_invoked": median(report.invoked for report in reports),
        **_summarize_outages(sorted(seconds for report in reports for seconds in report.outages)),
        **{name: dict(sorted(counter.items())) for name, counter in counters.items()},
    }


def _summarize_outages(seconds: Sequence[float]) -> dict[str, int]:
    """Return statistics on the time without a leader, given the sorted durations of all measured outages."""
    if not seconds:
        return {}
    return {
        "leaders_lost": len(seconds),
        "ms_without_a_leader_median": round(1000 * median(seconds)),
        "ms_without_a_leader_99_of_100": round(1000 * seconds[ceil(0.99 * len(seconds)) - 1]),
        "ms_without_a_leader_at_most": round(1000 * seconds[-1]),
    }


def find_coverage_gaps(reports: Sequence[Report], seconds: float) -> list[str]:
    """Return a description of each fault or condition that occurred too rarely for the runs to be meaningful.

    The list is empty for fewer than `SEEDS_MIN_FOR_COVERAGE_CHECK` seeds, or for runs shorter than the default.
    """
    if len(reports) < SEEDS_MIN_FOR_COVERAGE_CHECK or seconds < FAULT_PHASE_SECONDS:
        return []
    changes = sum(report.elections > 1 for report in reports)
    happened = Counter(name for report in reports for name in {action.fault for action in report.actions})
    reached = Counter(mark for report in reports for mark in report.marks)
    circumstance_counts = {
        what: sum(holds(report.settings) for report in reports) for what, holds in SPECIAL_CONDITION_PREDICATES.items()
    }
    undecided = sum(report.checked["unknown verdicts"] for report in reports)
    invoked = sum(report.invoked for report in reports)
    ok = sum(report.ok for report in reports)
    # Each seed draws its faults at random, so allow for two standard deviations. A fixed share would reject about one
    # in five runs of 100 seeds by chance.
    expected = COVERED_SEED_FRACTION_MIN * len(reports)
    seeds_min = expected - 2 * sqrt(expected)
    demands = [
        (
            median(report.seconds for report in reports) >= FAULT_PHASE_SECONDS,
            f"a median of less than {FAULT_PHASE_SECONDS:g} simulated s",
        ),
        (median(report.invoked for report in reports) >= 200, "a median of less than 200 operations"),
        (ok >= 0.6 * invoked, f"only {ok} of {invoked} operations acknowledged"),
        (changes >= 0.7 * len(reports), f"another leader in only {changes} of {len(reports)} seeds"),
        *((happened[name] >= seeds_min, f"the fault {name!r} in {happened[name]} seeds") for name in FAULTS),
        *(
            (circumstance_counts[what] >= seeds_min, f"{what}, in {circumstance_counts[what]} seeds")
            for what in SPECIAL_CONDITION_PREDICATES
        ),
        *((reached[mark] > 0, f"never: {mark}") for mark in MARKS),
        (undecided == 0, f"{undecided} histories that the checker did not decide in time"),
    ]
    return [what for holds, what in demands if not holds]


# -- --script, --shrink and --write: one simulation, fault by fault ----------------------------------------------------


def run_script(options: Namespace) -> int:
    """Run one simulation from a seed or a script, optionally shrink and save it, and return 0 if it passed.

    Raises:
        SettingError: If the settings conflict, or a script file cannot be read or written.
    """
    if options.seeds is not None and options.seeds != 1:
        raise SettingError(
            "--script, --shrink and --write apply to a single simulation: name it with --seed, not --seeds"
        )
    if options.script and options.seconds != FAULT_PHASE_SECONDS:
        raise SettingError("a script sets its own duration: leave out --seconds")
    if options.script:
        with rereadable_input_path(options.script) as path:
            given = _read_script(Path(path))
        job = _job_of_script(given if options.seed is None else replace(given, seed=options.seed))
    else:
        job = _job_of_seed(options.seed or 0, options.seconds)

    messages = stream_for_status_messages(options.write)

    def print_message(text: str) -> None:
        if not options.json:
            print(text, file=messages, flush=True)

    with Workers(1, _timeout_of(options, job.blank_report.fault_seconds)) as workers:
        report = workers.run(job)
        print_message(format_report(report))
        if report.is_aborted:
            if options.shrink or options.write:
                print_message("the run did not end, so it cannot be shrunk or saved")
            if options.json:
                print(json.dumps({**report.as_dict(), "script": None}), file=messages)
            return 1
        script = Script.of(report)
        if options.shrink and report.problems:
            script = shrink(
                script, tries=options.tries, run=lambda each: workers.run(_job_of_script(each)), tell=print_message
            )
            print_message(f"\n{script}")
    if options.write:
        with writable_output_path(options.write) as path:
            _write_script(Path(path), script)
    if options.json:
        print(json.dumps({**report.as_dict(), "script": str(script)}), file=messages)
    return 1 if report.problems else 0


def _read_script(file: Path) -> Script:
    try:
        return parse(decode_text_file(file, file.read_bytes()))
    except OSError as error:
        raise SettingError(f"{file} cannot be read: {error.strerror}") from error
    except ScriptError as error:
        raise SettingError(f"{file}: {error}") from error


def _write_script(file: Path, script: Script) -> None:
    try:
        file.write_text(str(script), encoding="utf-8", newline="\n")
    except OSError as error:
        raise SettingError(f"{file} cannot be written: {error.strerror}") from error
