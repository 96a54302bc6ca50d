"""Lists the cells of the table, chooses the sample that pytest runs, and runs cells.

`python -m tests.outcomes.table ROWS INTERRUPTIONS` runs all cells whose names match these two regular expressions. It
prints their problems, their limits, and by how much each call has outlasted its timeout.
"""

import random
import re
import sys
from collections import Counter
from functools import cache
from math import ceil

from copycat.util.collector import tune_garbage_collector
from tests.outcomes.batch import run_batch
from tests.outcomes.cell import Case
from tests.outcomes.claims import CLAIMS
from tests.outcomes.cluster_calls import CLUSTER_CALLS
from tests.outcomes.interruptions import INTERRUPTIONS, NO_INTERRUPTION
from tests.outcomes.reads import READS
from tests.outcomes.writes import WRITES

ROWS = [*WRITES, *CLUSTER_CALLS, *READS, *CLAIMS]

BATCH_CELLS_MAX = 60
TURNS = 5  # a call reacts to a message within this many turns of the event loop
SINGLE_REQUEST_STEPS = 3  # the start, the request and the answer


@cache
def normal_reports():
    """Return the report of each row without an interruption, which tells its steps, its result and its effect."""
    return {each.case.row: each for each in run([Case(row, NO_INTERRUPTION) for row in ROWS], {})}


def run(cases, normal_by_row=None):
    """Run cases of one interruption, and return their reports."""
    normal_by_row = normal_reports() if normal_by_row is None else normal_by_row
    # Neighbouring cases go to different batches, so that a cluster-wide row has one cell at most in each.
    cluster_wide_counts = Counter(case.row for case in cases if case.row.is_cluster_wide)
    count = max([ceil(len(cases) / BATCH_CELLS_MAX), *cluster_wide_counts.values()])
    return [report for seed in range(count) for report in run_batch(cases[seed::count], normal_by_row, seed)]


def is_single_request(row):
    return len(normal_reports()[row].steps) <= SINGLE_REQUEST_STEPS


def applies(interruption, row):
    return row.uses_handle or not interruption.ends_handle


def cases_of(row, interruption):
    """Return the cases of a row and an interruption at all steps."""
    if not applies(interruption, row):
        return []
    steps = normal_reports()[row].steps[: 1 if interruption.lead_seconds else None]
    turns = range(TURNS if interruption.is_racy else 1)
    if is_single_request(row):  # these many rows share one path through the client, so each takes only one of the turns
        turns = [ROWS.index(row) % len(turns)]
    return [
        Case(row, interruption, number, each)
        for number, step in enumerate(steps)
        for each in (turns if step.is_at_caller else [0])  # the caller's loop is idle while a server receives
    ]


def named_cases(row_name, interruption_name):
    (row,) = [each for each in ROWS if each.name == row_name]
    (interruption,) = [each for each in INTERRUPTIONS if each.name == interruption_name]
    return cases_of(row, interruption)


@cache
def sample():
    """Return a few cases of each row, and more of the rows that have several requests."""
    rng = random.Random(0)
    return [
        rng.choice(cases_of(row, interruption))
        for row in ROWS
        for interruption in rng.sample(
            [each for each in INTERRUPTIONS if applies(each, row)], 2 if is_single_request(row) else 5
        )
    ]


def main(row_pattern="", interruption_pattern=""):
    tune_garbage_collector()
    rows = [each for each in ROWS if re.search(row_pattern, each.name)]
    reports = [
        report
        for interruption in INTERRUPTIONS
        if re.search(interruption_pattern, interruption.name)
        for report in run([case for row in rows for case in cases_of(row, interruption)])
    ]
    bad = [each for each in reports if each.problems]
    limits = Counter(limit.sentence for each in reports for limit in each.limits)
    latest = {each.case.row: each for each in sorted(reports, key=lambda each: each.lateness) if each.lateness > 0.001}
    lines = [
        *(f"bad: {each}" for each in bad),
        *(f"late by {each.lateness:.3f} s: {each.case}" for each in latest.values()),
        *(f"limit in {count} cells: {sentence}" for sentence, count in limits.items()),
        f"{len(rows)} rows, {len(reports)} cells, {len(bad)} bad",
    ]
    sys.stdout.write("\n".join(lines) + "\n")
    return bool(bad)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
