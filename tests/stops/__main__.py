"""Runs the cells whose names match a regular expression, and prints the limits that they meet and the bad cells."""

import argparse
import os
import re
import sys
from collections import Counter

from tests.stops.cases import CASES
from tests.stops.limits import faults_of, limit_for
from tests.stops.simulation import run_simulated

PROCESSES_AT_ONCE = 32, 8, 2
"""Copycat's own grace periods pass in real time, so a busy host can spoil a cell. It is repeated among fewer others."""


def run_real(cases, *, repeats):
    from tests.stops.processes import run_in_processes  # which needs POSIX

    results = {}
    for at_once in PROCESSES_AT_ONCE[: 1 + repeats]:
        if cases:
            results |= run_in_processes(cases, at_once)
            cases = [case for case in cases if faults_of(case, results[case])]
    return results


def summarize(results):
    """Yield the lines of the report."""
    limits, bad_count, limited_count = Counter(), 0, 0
    for case, result in sorted(results.items(), key=lambda each: str(each[0])):
        if faults := faults_of(case, result):
            bad_count += 1
            yield f"BAD {case}"
            yield from (f"    {each}" for each in [*faults, *(f"logs: {text}" for text in result.logs[:3])])
        elif result.breaches:
            limited_count += 1
            limits.update({limit_for(case, *each) for each in result.breaches.items()})
    yield from (f"{count:5} {limit.name} ({limit.page})" for limit, count in limits.most_common())
    cpu_seconds = sum(os.times()[:4])
    yield f"{len(results)} cells: {limited_count} with stated limits, {bad_count} bad; {cpu_seconds:.0f} s of CPU"


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.stops", description=__doc__)
    parser.add_argument("pattern", nargs="?", default="", help="with '-', the names of the cells are read from stdin")
    parser.add_argument("--repeats", type=int, default=2, help="how often a bad cell with real threads is repeated")
    options = parser.parse_args()
    if options.pattern == "-":
        names = set(sys.stdin.read().splitlines())
        cases = [case for case in CASES if str(case) in names]
    else:
        cases = [case for case in CASES if re.search(options.pattern, str(case))]
    results = run_real([case for case in cases if case.is_real], repeats=options.repeats)
    results |= run_simulated([case for case in cases if not case.is_real])
    print(*summarize(results), sep="\n")  # noqa: T201  # the report
    return not cases or any(faults_of(*each) for each in results.items())


if __name__ == "__main__":
    sys.exit(main())
