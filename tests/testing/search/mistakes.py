"""Mistakes made on purpose, and whether `make search` finds them.

A mistake is a canary (tests/canaries). Each search is a process of its own, where the mistake stays for good.
`python -m tests.canaries.exhaustive` searches for all of them.
"""

import json
import logging
import os
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.canaries.canary import SOURCE, Canary, inject
from tests.canaries.forgetting import HASTE
from tests.canaries.registry import CANARIES

PLANS = Path(__file__).with_name("plans")
"""What the search has found before is tried first."""


def _new(name: str, module: str, before: str, after: str, danger: str, also: Canary | None = None) -> Canary:
    return Canary(
        name=name, module=f"copycat.raft.{module}", before=before, after=after, danger=danger, judges=(), also=also
    )


CORE = (
    _new(
        "What conflicts with the leader's log stays",
        "core.follower",
        "raft.truncate(block.first_index - 1)",
        "break",
        "members apply different entries",
    ),
    _new(
        "A member that starts again has forgotten its vote",
        "core.raft",
        "self.vote = vote\nself.persisted_term = term",
        'self.vote = ""\nself.persisted_term = term',
        "it votes twice in a term, and two lead it",
    ),
    _new(
        "A member that starts again has forgotten its term",
        "core.raft",
        "self.term = term\nself.vote = vote\nself.persisted_term = term",
        'self.term = log.last_term\nself.vote = ""\nself.persisted_term = term',
        "it follows a leader that was replaced",
    ),
    _new(
        "A candidate with a shorter log is elected",
        "core.votes",
        "is_up_to_date = (request.last_term, request.last_index) >= raft.required_log_end",
        "is_up_to_date = request.last_term >= raft.log.last_term",
        "what was acknowledged is lost",
    ),
    _new(
        "Members change before the leader has committed an entry of its own",
        "core.leader",
        "if not raft.is_ready_leader:",
        "if raft.term < 0:",
        "two leaders change members that the other does not know",
    ),
)

DIRECTORIES = (
    _new(
        "A member may forget entries",
        "core.recovering",
        'return raft.durable_index < acknowledged.match_index and raft.role.name != "passive"',
        "return False",
        "an older copy counts for what it does not have",
        HASTE,
    ),
    _new(
        "A member may forget a term",
        "core.recovering",
        "return acknowledged.term > raft.term",
        "return False",
        "an older copy votes again in a term, and counts for what it does not have",
    ),
    _new(
        "A member may forget a vote",
        "core.recovering",
        'if acknowledged.voted and raft.vote == "":',
        "if raft.term < 0:",
        "it votes twice in a term, and two lead it",
    ),
    _new(
        "A member may forget a start",
        "server.incoming",
        "if latest is not None and latest.supersedes(identity.starts[name]):",
        "if raft.term < 0:",
        "a copy from before a restart counts for what it does not have",
    ),
    _new(
        "Followers do not remember what their leader had on its disk",
        "core.follower",
        "if request.leader_durable_index > raft.peer_acknowledgements[member].match_index:",
        "if raft.term < 0:",
        "an older copy of the leader elects a member that lacks acknowledged writes",
    ),
    HASTE,
    _new(
        "A member that has joined dials an older copy too late",
        "server.connections",
        "if error.refused and self._identity.may_be_unknown_to_peers:",
        "if failed_dials < 0:",
        "the copy and a member that has missed the change elect a leader by their outdated list",
    ),
    _new(
        "A member is not told of an older copy that does not dial it",
        "server.incoming",
        "if identity.may_be_unknown_to_peers:",
        "if not hello.member_id:",
        "its dial still waits for a machine that was off when the copy votes",
    ),
    _new(
        "Half of the voters suffice while it is not certain who votes",
        "core.leader",
        "are_voters_stable = len({each.voters for each in raft.memberships.since_committed(raft.commit_index)}) == 1",
        "are_voters_stable = True",
        "a leader commits what no majority of the other list has",
    ),
    _new(
        "A member that was put back votes before it has everything",
        "core.recovering",
        "if min(raft.durable_index, role.verified_index) >= role.target_index:",
        "if role.target_index >= 0:",
        "it elects a member that lacks acknowledged writes",
    ),
    _new(
        "A first member with a new disk stays a cluster of its own",
        "server.cluster.strays",
        "elif _is_from_former_cluster(identity, hello):",
        "elif not hello.member_id:",
        "two clusters accept writes under one name",
    ),
    _new(
        "A new directory adopts the cluster that knew another one",
        "server.identity",
        "if known != self.incarnation:",
        "if known is None:",
        "a member that has lost everything takes part under its old name",
    ),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """What a search found first; mishaps: None when it found nothing."""

    mishaps: int | None
    schedules: int
    seconds: float
    plan: str = ""
    problem: str = ""


def find(
    canary: Canary,
    *where: str,
    mishaps: int = 1,
    kinds: str = "",
    plan: str = "",
    first_fault: str = "",
    seconds: float = 60.0,
) -> Finding:
    """Search for this mistake in a process of its own. where: a ground, and workloads. kinds: of mishaps, such as
    "old,away"; all by default. plan: tried first. first_fault: plans that begin with it are searched before the
    others. seconds: of CPU."""
    asked = json.dumps([canary.name, where, mishaps, kinds, plan, first_fault, seconds])
    child = subprocess.run(
        [sys.executable, "-m", "tests.testing.search.mistakes", asked],
        cwd=SOURCE.parent,
        env={**os.environ, "PYTHONPATH": f"{SOURCE}{os.pathsep}{SOURCE.parent}"},
        capture_output=True,
        text=True,
        check=True,
    )
    return Finding(**json.loads(child.stdout))


def by_name(name: str) -> Canary:
    return next(canary for canary in (*CORE, *DIRECTORIES, *CANARIES) if canary.name == name)


def _find(
    name: str, where: list[str], mishaps: int, kinds: str, begin: str, first_fault: str, seconds: float
) -> Finding:
    inject(by_name(name))
    from tools.search.plan import Plan, PlanError  # only now: with the mistake in it
    from tools.search.search import TARGETS, FaultFilter, explore, run

    def _problem_of(plan: Plan) -> str:
        try:
            return run(plan)
        except PlanError:  # with the mistake, its steps do not come
            return ""

    logging.disable(logging.CRITICAL)
    ground, *workloads = where
    schedules, choice = 0, FaultFilter(frozenset(kinds.split(",")) - {""})
    if begin and (problem := run(plan := Plan.parse(begin))):
        return Finding(mishaps=len(plan.faults), schedules=1, seconds=0, plan=begin, problem=problem)
    for most in range(mishaps + 1):
        kept = [Plan.parse(file.read_text(encoding="utf-8")) for file in sorted(PLANS.glob("*.txt"))]
        for plan in [each for each in kept if (each.target, len(each.faults)) == (ground, most)]:
            schedules += 1
            if problem := _problem_of(plan):
                return Finding(mishaps=most, schedules=schedules, seconds=0, plan=str(plan), problem=problem)
        for workload in workloads:
            seen: dict[int, int] = {}
            outcome = TARGETS[ground][0](Plan(ground, workload), 1, None)
            starts = [Plan(ground, workload, (each,)) for each in choice.select(outcome.next_faults)] if most else []
            starts.sort(key=lambda start: str(start.faults[0]) != first_fault)
            for plan in starts or [Plan(ground, workload)]:
                part = explore(plan, max(most - 1, 0), choice, seen=seen if most > 1 else None)
                schedules += part.schedules
                spent = _spent()
                for text, problem in part.findings.values():
                    return Finding(mishaps=most, schedules=schedules, seconds=spent, plan=text, problem=problem)
                if spent > seconds:
                    return Finding(mishaps=None, schedules=schedules, seconds=spent)
    return Finding(mishaps=None, schedules=schedules, seconds=_spent())


def _spent() -> float:
    """Seconds of CPU, with those of forks."""
    return round(sum(os.times()[:4]), 1)


if __name__ == "__main__":
    sys.stdout.write(json.dumps(asdict(_find(*json.loads(sys.argv[1])))))
