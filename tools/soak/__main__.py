"""Run the soak test: real servers with TLS, permissions, quotas, backups, state checks, mass expiry, bursts and kills.

Exit status: 0 passed; 1 failed, and the members' logs and data were kept; 2 wrong usage; 130 interrupted.
"""

import argparse
import asyncio
import logging
import math
import random
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from tools.soak.checks import RequiredEvent
from tools.soak.plan import Plan
from tools.soak.run import Report, Soak

_log = logging.getLogger("tools.soak")

SCALE_MAX = 1.0  # a larger backlog would not fit into one transaction


def parse(arguments: Sequence[str] | None) -> Plan:
    """Parse the command line, and return the plan for the run."""
    parser = argparse.ArgumentParser(prog="python -m tools.soak", description=__doc__)
    parser.add_argument("--seconds", type=float, default=3600.0, help="duration of the load (3600)")
    parser.add_argument("--scale", type=float, default=1.0, help="1 is 500,000 entries in 3,000 maps (1)")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30), help="for keys and kills (random)")
    options = parser.parse_args(arguments)
    if not 1 <= options.seconds < math.inf:
        parser.error(f"--seconds must be at least 1, not {options.seconds:g}")
    if not 0 < options.scale <= SCALE_MAX:
        parser.error(f"--scale must be more than 0 and at most {SCALE_MAX:g}, not {options.scale:g}")
    return Plan(options.seconds, options.scale, options.seed)


def summary(plan: Plan, report: Report) -> Iterator[str]:
    """Yield the lines of the summary that is printed after a run."""
    yield f"{plan.entries:,} entries in {plan.maps + 1:,} maps, {plan.accounts:,} accounts, seed {plan.seed}"
    yield f"{report.seconds:.0f} s in all, {report.cpu_seconds / report.seconds:.2f} cores on average"
    for ingredient in RequiredEvent:
        yield f"{report.counts.get(ingredient, 0):>10,}  {ingredient}"
    for check in report.checks:
        undecided = f" ({check.undecided} parts undecided)" if check.undecided else ""
        yield f"{check.checked:>10,}  {check.name}{undecided}"
    tolerated = ", ".join(f"{count} {name}" for name, count in sorted(report.transient_errors.items()))
    yield f"transient errors: {tolerated or 'none'}"
    memory = ", ".join(f"{name} {mib} MiB" for name, mib in sorted(report.peak_mib.items()))
    yield f"peak memory: {memory or 'not measured'}"
    for failure in report.failures:
        yield f"FAILED: {failure}"


async def soak(directory: Path, plan: Plan) -> Report:
    """Run the soak test. SIGTERM cancels the run, as Ctrl-C does."""
    task = asyncio.current_task()
    if task is not None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return await Soak(directory, plan).run()


def configure_logging(directory: Path) -> None:
    """Log everything to a file, and only progress messages to the terminal, because clients warn about every kill."""
    line = "%(asctime)s %(levelname)s %(name)s: %(message)s"
    logging.basicConfig(filename=directory / "clients.log", level=logging.INFO, format=line)
    terminal = logging.StreamHandler()
    terminal.setLevel(logging.INFO)
    terminal.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S"))
    _log.setLevel(logging.DEBUG)
    _log.addHandler(terminal)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the test in a temporary directory, print the summary, and return the exit status."""
    plan = parse(arguments)
    directory = Path(tempfile.mkdtemp(prefix="copycat-soak-"))
    configure_logging(directory)
    _log.info("running in %s with seed %d", directory, plan.seed)
    try:
        report = asyncio.run(soak(directory, plan))
    except KeyboardInterrupt, asyncio.CancelledError:
        print(f"interrupted; logs and data are in {directory}")
        return 130
    print(*summary(plan, report), sep="\n")
    if report.failures:
        print(f"logs and data are in {directory}")
        return 1
    shutil.rmtree(directory)
    print("passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
