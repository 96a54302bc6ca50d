"""Tests of `make search`, which reruns a cluster with every fault injected at every step."""

import json
from pathlib import Path

import pytest
from tools.search import members
from tools.search.plan import Mishap, Plan, PlanError
from tools.search.search import GROUNDS, Choice, explore, first_mishaps, run, search, shrunk

from copycat.testing.simulator.cluster import SimulatedCluster
from tests.canaries.canary import Canary
from tests.testing.search.mistakes import CORE as CORE_MISTAKES
from tests.testing.search.mistakes import DIRECTORIES, by_name, find

CORE = [("core", workload) for workload in GROUNDS["core"][1]]
FEW = Choice(every=25)
PLANS = sorted((Path(__file__).parent / "plans").glob("*.txt"))


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize(("ground", "workload"), CORE)
def test_the_core_bears_every_mishap_at_every_step(ground: str, workload: str) -> None:
    whole, left = search(ground, workload, 1)

    assert not whole.findings
    assert whole.schedules > 300
    assert not left


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize(("ground", "workload"), CORE)
def test_the_core_bears_some_mishaps_of_each_kind(ground: str, workload: str) -> None:
    assert not search(ground, workload, 1, choice=Choice(every=11))[0].findings


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("kind", members.LASTS)
def test_a_cluster_that_has_grown_bears_every_mishap_at_every_step(kind: str) -> None:
    whole, _ = search("members", "growth", 1, choice=Choice(frozenset({kind})))

    assert not whole.findings
    assert whole.schedules > 50


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("workload", members.WORKLOADS)
def test_members_do_their_work_undisturbed_and_after_a_kill(workload: str) -> None:
    plan = first_mishaps("members", workload)[9 * 20]

    assert plan.mishaps[0].kind == "kill"
    assert not run(plan)


def test_a_run_is_the_same_again() -> None:
    for ground in GROUNDS:
        assert first_mishaps(ground, "writes") == first_mishaps(ground, "writes")


# -- what it would find ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mistake", [*CORE_MISTAKES, *DIRECTORIES], ids=lambda mistake: mistake.name)
def test_a_mistake_is_a_change_of_lines_that_are_there(mistake: Canary) -> None:
    assert mistake.function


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
def test_a_mistake_in_the_core_is_found(name: str, mishaps: int) -> None:
    finding = find(by_name(name), "core", "writes")

    assert finding.mishaps == mishaps
    assert not run(Plan.parse(finding.plan))  # without the mistake


@pytest.mark.long
def test_a_mistake_that_needs_two_mishaps_is_found() -> None:
    assert find(by_name("A candidate with a shorter log is elected"), "core", "writes", mishaps=2).mishaps == 2


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("A member may forget entries", "older_copy_while_another_is_away"),
        ("A member that has joined dials an older copy too late", "copy_does_not_know_the_member_that_has_joined"),
    ],
)
def test_a_mistake_about_older_copies_is_found_by_two_mishaps(name: str, file: str) -> None:
    """Members that do not notice it lose a write; the plan is kept because of that."""
    plan = (Path(__file__).parent / "plans" / f"{file}.txt").read_text(encoding="utf-8")

    assert find(by_name(name), "members", mishaps=0, plan=plan).mishaps == 2


# -- two mishaps -------------------------------------------------------------------------------------------------------


def test_a_second_mishap_comes_at_each_step_after_the_first_and_equal_states_are_merged() -> None:
    first = first_mishaps("core", "writes")[100]
    apart, merged = explore(first, 1, FEW), explore(first, 1, FEW, {})

    assert apart.schedules > 5
    assert (apart.merged, apart.findings) == (0, {})
    assert merged.merged > 0


@pytest.mark.long
def test_whole_members_try_a_second_mishap_once_in_each_situation() -> None:
    kills = first_mishaps("members", "writes", Choice(frozenset({"kill"})))
    first, second = [plan for plan in kills if plan.mishaps[0].member == "c"][:2]
    seen: dict[int, int] = {}

    assert members.play(first, 1, seen).branches
    assert not members.play(first, 1, seen).branches
    merged, whole = members.play(second, 1, seen), members.play(second, 1, None)
    assert merged.alike > 0
    assert len(merged.branches) + merged.alike == len(whole.branches)


@pytest.mark.long
def test_forks_bear_the_mishaps_that_whole_runs_bear(monkeypatch: pytest.MonkeyPatch) -> None:
    judge = members._judge

    async def strict(cluster: SimulatedCluster, clients: members.SteppedClients) -> None:
        """Fails for some mishaps, by something that each step before has had a part in."""
        assert cluster.trace.outcome.steps % 2
        await judge(cluster, clients)

    first = first_mishaps("members", "writes", Choice(frozenset({"isolate"})))[40]
    mishaps = members.play(first, 1, None).branches[::19]
    monkeypatch.setattr(members, "_judge", strict)
    borne = members.borne(first, mishaps)

    assert borne == {each for each in mishaps if not run(first.then(each))}
    assert 0 < len(borne) < len(mishaps)


def test_a_search_goes_on_where_it_ended(tmp_path: Path) -> None:
    def go(seconds: float) -> tuple[int, int]:
        whole, left = search("core", "writes", 1, choice=FEW, seconds=seconds, folder=tmp_path)
        return whole.schedules, left

    parts = len(first_mishaps("core", "writes", FEW))
    assert go(0) == (1, parts)
    assert go(60) == (1 + parts, 0)
    (file,) = tmp_path.iterdir()
    lines = file.read_text(encoding="utf-8").splitlines()
    file.write_text("\n".join(lines[:-3]) + "\n", encoding="utf-8")
    assert go(0) == (1 + parts - 3, 3)
    assert json.loads(lines[0])["schedules"] == 1


# -- plans -------------------------------------------------------------------------------------------------------------


def test_a_plan_is_read_as_it_is_written_in_lines_or_in_one() -> None:
    plan = Plan("core", "writes", (Mishap(12, "crash", "a", "VoteResponse"), Mishap(30, "drop", "b", "Append")))

    assert Plan.parse(f"# What it shows.\n{plan}\n") == plan
    assert Plan.parse("; ".join(str(plan).splitlines())) == plan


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
def test_a_plan_that_makes_no_sense_is_refused(text: str, why: str) -> None:
    with pytest.raises(PlanError, match=why):
        run(Plan.parse(text))


def test_what_has_no_part_in_a_problem_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    guilty, others = Mishap(2, "drop", "b", "Append"), [Mishap(n, "late", "c", "Append") for n in (1, 3)]
    monkeypatch.setattr("tools.search.search.run", lambda plan: "5: a leader lacks 7" if guilty in plan.mishaps else "")

    plan = Plan("core", "writes", (others[0], guilty, others[1]))
    assert shrunk(plan, "5: a leader lacks 9") == Plan("core", "writes", (guilty,))


@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("file", PLANS, ids=lambda file: file.stem)
def test_a_plan_that_was_kept_is_survived(file: Path) -> None:
    assert not run(Plan.parse(file.read_text(encoding="utf-8")))
