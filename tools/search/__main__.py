"""The `make search` command: inject each fault at each step, and print each failure as a replayable plan."""

import argparse
import logging
import sys
from math import inf
from pathlib import Path
from time import monotonic

from tools.search.plan import Plan, PlanError
from tools.search.search import TARGETS, FaultFilter, SearchPart, run, search


def main() -> int:
    """Inject every fault at every step of each workload. Exit with status 1 if an invariant is violated."""
    parser = argparse.ArgumentParser(prog="make search", description=main.__doc__)
    parser.add_argument("only", nargs="*", help="targets and workloads, such as core or writes (default: all)")
    parser.add_argument(
        "--mishaps", type=int, default=1, metavar="N", help="the maximum number of faults in one run (default: 1)"
    )
    parser.add_argument("--every", type=int, default=1, metavar="N", help="try only every N-th possible fault")
    parser.add_argument("--kinds", default="", help="the fault types to try, such as crash,drop (default: all)")
    parser.add_argument("--processes", type=int, default=1, metavar="N")
    parser.add_argument("--seconds", type=float, default=inf, help="the time limit per workload; run again to continue")
    parser.add_argument("--folder", type=Path, default=Path(".search"), help="the directory in which progress is saved")
    parser.add_argument("--run", metavar="PLAN", help="replay one plan, given as text or as the path of a .txt file")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    try:
        if options.run is not None:
            return _replay_plan(options.run)
        return int(
            max([_search_workload(options, ground, workload) for ground, workload in _select_workloads(options.only)])
        )
    except PlanError as error:
        parser.error(str(error))


def _replay_plan(text: str) -> int:
    file = Path(text)
    plan = Plan.parse(file.read_text(encoding="utf-8") if file.suffix == ".txt" else text)
    problem = run(plan)
    print(problem or "Everything held.")
    return int(bool(problem))


def _select_workloads(only: list[str]) -> list[tuple[str, str]]:
    pairs = [(ground, workload) for ground, (_, workloads) in TARGETS.items() for workload in workloads]
    known = {name for pair in pairs for name in pair}
    if not known.issuperset(only):
        raise PlanError(f"unknown target or workload in {' '.join(only)!r}; choose from {', '.join(sorted(known))}")
    grounds, workloads = [{*only} & names for names in ({*TARGETS}, known - {*TARGETS})]
    return [(g, w) for g, w in pairs if (not grounds or g in grounds) and (not workloads or w in workloads)]


def _search_workload(options: argparse.Namespace, target: str, workload: str) -> bool:
    began = monotonic()
    known = set[str]()

    def print_new_findings(part: SearchPart) -> None:
        for kind, (plan, problem) in part.findings.items():
            if kind not in known:
                known.add(kind)
                print(f"\nFOUND {problem}\nmake search ARGS='--run \"{'; '.join(plan.splitlines())}\"'\n", flush=True)

    whole, left = search(
        target,
        workload,
        options.mishaps,
        choice=FaultFilter(frozenset(options.kinds.split(",")) - {""}, options.every),
        processes=options.processes,
        seconds=options.seconds,
        folder=options.folder,
        on_part=print_new_findings,
    )
    print_new_findings(whole)
    print(
        f"{target} {workload}: {whole.schedules:,} schedules, {whole.merged_count:,} of them merged, "
        f"{whole.equivalent_count:,} skipped as equivalent, {len(whole.findings)} types of failure, "
        f"{monotonic() - began:.0f} s" + (f"; {left} parts remain: run the command again" if left else ""),
        flush=True,
    )
    return bool(whole.findings)


if __name__ == "__main__":
    sys.exit(main())
