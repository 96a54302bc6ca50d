"""Check that the exhaustive search finds each deliberately injected bug. This takes about half an hour.

    python -m tests.canaries.exhaustive [core] [members]

The arguments select the bugs in the consensus core, or those that concern members' directories. The default is both.
"""

import sys

from tests.canaries.canary import Canary
from tests.canaries.registry import CANARIES
from tests.testing.search.mistakes import CORE, DIRECTORIES, find


def main(selected: list[str]) -> None:
    """Print a line for each bug, with the number of faults and schedules that the search needed to find it."""
    in_core = [each for each in CANARIES if ".raft.core." in each.module and each.simulation == "cluster"]
    searches: list[tuple[Canary, tuple[str, ...], str]] = [
        (each, ("core", "writes", "change", "growth"), "") for each in (*CORE, *in_core)
    ]
    for each in DIRECTORIES:
        workload = "change" if each.module.endswith("leader") else "growth"
        kinds = "empty" if each.module.endswith(("identity", "strays")) else "old,away"
        searches.append((each, ("members", workload), kinds))
    for canary, where, kinds in searches:
        if selected and where[0] not in selected:
            continue
        found = find(canary, *where, mishaps=2, kinds=kinds, seconds=120)
        faults = "not found" if found.mishaps is None else f"{found.mishaps} faults"
        sys.stdout.write(f"{faults:>9} {found.schedules:>6} schedules  {canary.name}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(sys.argv[1:])
