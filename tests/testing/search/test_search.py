"""Tests of `make search`, which reruns a cluster with every fault injected at every step."""

import json
from pathlib import Path

import pytest
from tools.search import members
from tools.search.plan import Plan, PlanError, PlannedFault
from tools.search.search import TARGETS, FaultFilter, explore, run, search, shrink_plan, single_fault_plans

from copycat.testing.simulator.cluster import SimulatedCluster
from tests.canaries.canary import Canary
from tests.testing.search.mistakes import CORE as CORE_MISTAKES
from tests.testing.search.mistakes import DIRECTORIES, by_name, find

CORE = [("core", workload) for workload in TARGETS["core"][1]]
FEW = FaultFilter(every=25)
PLANS = sorted((Path(__file__).parent / "plans").glob("*.txt"))


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize(("ground", "workload"), CORE)
def test_raft_core_survives_every_fault_at_every_step(ground: str, workload: str) -> None:
    whole, left = search(ground, workload, 1)

    assert not whole.findings
    assert whole.schedules > 300
    assert not left


@pytest.mark.nightly
@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("kind", members.FAULT_DURATIONS_SECONDS)
def test_growing_cluster_survives_each_fault_type_at_every_third_step(kind: str) -> None:
    """`make search` tries every step."""
    whole, _ = search("members", "growth", 1, choice=FaultFilter(frozenset({kind}), every=3))

    assert not whole.findings
    assert whole.schedules > 16


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("workload", members.WORKLOADS)
def test_members_complete_the_workload_after_a_kill_fault(workload: str) -> None:
    plan = single_fault_plans("members", workload)[9 * 20]

    assert plan.faults[0].kind == "kill"
    assert not run(plan)


@pytest.mark.long
def test_fault_plans_are_generated_deterministically() -> None:
    for ground in TARGETS:
        assert single_fault_plans(ground, "writes") == single_fault_plans(ground, "writes")


# -- what it would find ------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("mistake", [*CORE_MISTAKES, *DIRECTORIES], ids=lambda mistake: mistake.name)
def test_each_injected_bug_matches_existing_source_lines(mistake: Canary) -> None:
    assert mistake.function


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "mishaps"),
    [
        ("A vote leaves before it is on the disk", 0),
        ("A member that starts again has forgotten its vote", 1),
        pytest.param("A member that starts again has forgotten its term", 1, marks=pytest.mark.long),
        pytest.param("What conflicts with the leader's log stays", 1, marks=pytest.mark.long),
        pytest.param("Entries of earlier terms commit by being counted", 1, marks=pytest.mark.long),
        pytest.param("A late append cuts off what stands behind its end", 1, marks=pytest.mark.long),
    ],
)
def test_search_finds_a_bug_injected_into_the_raft_core(name: str, mishaps: int) -> None:
    finding = find(by_name(name), "core", "writes")

    assert finding.mishaps == mishaps
    assert not run(Plan.parse(finding.plan))  # without the mistake


@pytest.mark.nightly
@pytest.mark.long
def test_search_finds_a_bug_that_needs_two_faults() -> None:
    canary = by_name("A candidate with a shorter log is elected")

    # Beginning with the fault that led to the bug last time only saves time. Without it, the search finds it later.
    finding = find(canary, "core", "writes", mishaps=2, first_fault="3 stall b PreVoteRequest")

    assert finding.mishaps == 2


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("A member may forget entries", "older_copy_while_another_is_away"),
        ("A member that has joined dials an older copy too late", "copy_does_not_know_the_member_that_has_joined"),
    ],
)
def test_saved_two_fault_plan_exposes_a_bug_with_rolled_back_directories(name: str, file: str) -> None:
    """Members that do not detect the rollback lose a write under this plan."""
    plan = (Path(__file__).parent / "plans" / f"{file}.txt").read_text(encoding="utf-8")

    assert find(by_name(name), "members", mishaps=0, plan=plan).mishaps == 2


# -- two mishaps -------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_second_fault_is_tried_at_each_later_step_and_equal_states_are_merged() -> None:
    first = single_fault_plans("core", "writes")[100]
    apart, merged = explore(first, 1, FEW), explore(first, 1, FEW, {})

    assert apart.schedules > 5
    assert (apart.merged_count, apart.findings) == (0, {})
    assert merged.merged_count > 0


@pytest.mark.long
def test_member_search_tries_a_second_fault_only_once_per_state() -> None:
    kills = single_fault_plans("members", "writes", FaultFilter(frozenset({"kill"})))
    first, second = [plan for plan in kills if plan.faults[0].member == "c"][:2]
    seen: dict[int, int] = {}

    assert members.run_plan(first, 1, seen).next_faults
    assert not members.run_plan(first, 1, seen).next_faults
    merged, whole = members.run_plan(second, 1, seen), members.run_plan(second, 1, None)
    assert merged.equivalent_count > 0
    assert len(merged.next_faults) + merged.equivalent_count == len(whole.next_faults)


@pytest.mark.nightly
@pytest.mark.long
def test_forked_runs_survive_the_same_faults_as_full_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    judge = members._check_final_state

    async def strict(cluster: SimulatedCluster, clients: members.WorkloadClients) -> None:
        """Fails for some mishaps, by something that each step before has had a part in."""
        assert cluster.trace.outcome.steps % 2
        await judge(cluster, clients)

    first = single_fault_plans("members", "writes", FaultFilter(frozenset({"isolate"})))[40]
    mishaps = members.run_plan(first, 1, None).next_faults[::19]
    monkeypatch.setattr(members, "_check_final_state", strict)
    borne = members.find_tolerated_faults(first, mishaps)

    assert borne == {each for each in mishaps if not run(first.with_faults(each))}
    assert 0 < len(borne) < len(mishaps)


@pytest.mark.long
def test_search_resumes_from_its_saved_progress(tmp_path: Path) -> None:
    def go(seconds: float) -> tuple[int, int]:
        whole, left = search("core", "writes", 1, choice=FEW, seconds=seconds, folder=tmp_path)
        return whole.schedules, left

    parts = len(single_fault_plans("core", "writes", FEW))
    assert go(0) == (1, parts)
    assert go(60) == (1 + parts, 0)
    (file,) = tmp_path.iterdir()
    lines = file.read_text(encoding="utf-8").splitlines()
    file.write_text("\n".join(lines[:-3]) + "\n", encoding="utf-8")
    assert go(0) == (1 + parts - 3, 3)
    assert json.loads(lines[0])["schedules"] == 1


# -- plans -------------------------------------------------------------------------------------------------------------


def test_plan_round_trips_in_multi_line_and_single_line_form() -> None:
    plan = Plan(
        "core", "writes", (PlannedFault(12, "crash", "a", "VoteResponse"), PlannedFault(30, "drop", "b", "Append"))
    )

    assert Plan.parse(f"# What it shows.\n{plan}\n") == plan
    assert Plan.parse("; ".join(str(plan).splitlines())) == plan


@pytest.mark.long
@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "a plan begins with"),
        ("core", "a plan begins with"),
        ("core writes; crash a Append", "a plan begins with"),
        ("core writes; 12 crash a", "a plan begins with"),
        ("core poems", "there is no core poems"),
        ("core writes; 12 crash a Poem", "no Poem comes to a"),
        ("core writes; 12 marry a VoteResponse", "there can be no 'marry'"),
        ("members writes; 12 kill a from-z", "none fits `12 kill a from-z`"),
    ],
)
def test_invalid_plan_raises_plan_error(text: str, why: str) -> None:
    with pytest.raises(PlanError, match=why):
        run(Plan.parse(text))


def test_shrinking_a_plan_removes_irrelevant_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    guilty, others = PlannedFault(2, "drop", "b", "Append"), [PlannedFault(n, "late", "c", "Append") for n in (1, 3)]
    monkeypatch.setattr("tools.search.search.run", lambda plan: "5: a leader lacks 7" if guilty in plan.faults else "")

    plan = Plan("core", "writes", (others[0], guilty, others[1]))
    assert shrink_plan(plan, "5: a leader lacks 9") == Plan("core", "writes", (guilty,))


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("file", PLANS, ids=lambda file: file.stem)
def test_saved_regression_plans_pass(file: Path) -> None:
    assert not run(Plan.parse(file.read_text(encoding="utf-8")))
