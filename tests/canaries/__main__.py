"""Search for each canary (a deliberately injected bug) with the simulator, and report which check detected it.

`make canaries` runs this program. The number of seeds and the CPU seconds are medians of three searches. A check is
identified by the number of its invariant (reliability §1), or by its message if it has no number. Each seed that fails
with a canary must pass when the canary is absent.
"""

import argparse
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from statistics import median

from tests.canaries.canary import Canary
from tests.canaries.registry import CANARIES
from tests.canaries.search import Finding, SearchError, judge_of, search

SEARCHES_PER_CANARY = 3
SEED_STRIDE = 10_000
"""The distance between the first seeds of two searches."""
PROCESSES = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class CanarySummary:
    """The summary of the searches for one canary, formatted for printing."""

    found_by: str
    seeds: str
    seconds: str


def summarize_searches(canary: Canary, starts: int) -> CanarySummary:
    """Search for a canary `starts` times, each from a different first seed, and summarize the results.

    Raises:
        SearchError: If a search does not find the canary, or if a seed also fails without the canary.
    """
    findings = [search(canary, start * SEED_STRIDE) for start in range(starts)]
    for finding in findings:
        if finding.seed is None:
            spent = f"{finding.seeds} seeds and {finding.cpu_seconds} s"
            if finding.skipped_seeds:
                spent += f", of which {finding.skipped_seeds} failed for other reasons"
            raise SearchError(f"{canary.name}: not found, in {spent}. It means that {canary.danger}")
        for seed in [*finding.skipped_seeds, finding.seed]:
            _require_pass_without_canary(canary.simulation, seed)
    return CanarySummary(
        found_by=", ".join(_detecting_checks(findings, canary)),
        seeds=f"{median(finding.seeds for finding in findings):.0f}",
        seconds=f"{median(finding.cpu_seconds for finding in findings):.1f}",
    )


@cache  # the first few seeds of a search find most canaries
def _require_pass_without_canary(simulation: str, seed: int) -> None:
    """Run a seed on the unmodified product, and raise SearchError if it fails."""
    search(None, seed, seeds=1, simulation=simulation)


def _detecting_checks(findings: Iterable[Finding], canary: Canary) -> list[str]:
    """Return the checks that detected the canary, in the order in which the canary lists them."""
    detected = {judge_of(finding.problem, canary) for finding in findings}
    return [judge if judge.isdecimal() else f"“{judge}”" for judge in canary.judges if judge in detected]


def main() -> int:
    """Search for injected bugs (canaries), and print which checks found them. Exit with 1 if a search fails."""
    parser = argparse.ArgumentParser(prog="make canaries", description=main.__doc__)
    parser.add_argument("--only", default="", metavar="TEXT", help="search only for canaries whose names contain TEXT")
    parser.add_argument(
        "--starts", type=int, default=SEARCHES_PER_CANARY, help="the number of searches for each canary"
    )
    options = parser.parse_args()
    chosen = [canary for canary in CANARIES if options.only.lower() in canary.name.lower()]
    failures = 0
    with ThreadPoolExecutor(PROCESSES) as pool:
        running = [(canary, pool.submit(summarize_searches, canary, options.starts)) for canary in chosen]
        for canary, future in running:
            try:
                found = future.result()
            except SearchError as error:
                failures += 1
                print(f"FAILED {error}", flush=True)
            else:
                print(f"{found.seeds:>4} seeds {found.seconds:>6} s  {canary.name}: {found.found_by}", flush=True)
    return 1 if failures or not chosen else 0


if __name__ == "__main__":
    sys.exit(main())
