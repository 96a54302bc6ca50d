"""Every canary, who finds it, and after how many seeds: `make canaries` searches for each, and prints them.

Seeds and seconds of one core are the median of three searches. Found by: the number of an invariant (reliability §1),
or the words of a check that has none. Without the canary, the same seeds find nothing.
"""

import argparse
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from statistics import median

from tests.canaries.canary import Canary
from tests.canaries.registry import CANARIES
from tests.canaries.search import Finding, SearchError, judge_of, search

STARTS = 3
APART = 10_000
"""Between the first seeds of two searches."""
PROCESSES = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Measure:
    """What the searches for one canary came to."""

    found_by: str
    seeds: str
    seconds: str


def measure(canary: Canary, starts: int) -> Measure:
    """Search from so many seeds. Raises SearchError when one search is in vain, or what it found is there anyway."""
    findings = [search(canary, start * APART) for start in range(starts)]
    for finding in findings:
        if finding.seed is None:
            spent = f"{finding.seeds} seeds and {finding.cpu_seconds} s"
            raise SearchError(f"{canary.name}: not found, in {spent}. It means that {canary.danger}")
        search(
            None, finding.seed, seeds=1, simulation=canary.simulation
        )  # raises when the seed fails without the mistake
    return Measure(
        found_by=", ".join(_judges(findings, canary)),
        seeds=f"{median(finding.seeds for finding in findings):.0f}",
        seconds=f"{median(finding.cpu_seconds for finding in findings):.1f}",
    )


def _judges(findings: Iterable[Finding], canary: Canary) -> list[str]:
    """Who spoke, in the order of the canary's own list."""
    spoke = {judge_of(finding.problem, canary) for finding in findings}
    return [judge if judge.isdecimal() else f"“{judge}”" for judge in canary.judges if judge in spoke]


def main() -> int:
    """Search for canaries, and print what found them. Returns 1 when some canary was not found as it should be."""
    parser = argparse.ArgumentParser(prog="make canaries", description=main.__doc__)
    parser.add_argument("--only", default="", metavar="TEXT", help="canaries with this text in their names")
    parser.add_argument("--starts", type=int, default=STARTS, help="searches for each")
    options = parser.parse_args()
    chosen = [canary for canary in CANARIES if options.only.lower() in canary.name.lower()]
    failures = 0
    with ThreadPoolExecutor(PROCESSES) as pool:
        running = [(canary, pool.submit(measure, canary, options.starts)) for canary in chosen]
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
