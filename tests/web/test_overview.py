"""What the console says first: whether anything can be written, then each problem once, whoever reports it."""

from typing import Any

from copycat.raft.inquiry import summary
from copycat.raft.server.status import KINDS, _format_possibly_resolved
from copycat.web.overview import collect_incidents, collect_problems, quotas_as_json


def member(name: str, *problems: tuple[str, str], leader: str | None = "a", **more: Any) -> dict[str, Any]:
    """What it answers, with its problems by name and text."""
    told = [
        {"name": kind, "member": name, "text": text, "todo": KINDS[kind].advice, "runbook": "", "since_ms": 7}
        for kind, text in problems
    ]
    role = "leader" if name == leader else "follower"
    return {
        "id": name,
        "role": role,
        "term": 2,
        "leader": leader,
        "why_no_leader": "no majority",
        "problems": told,
    } | more


def shown(*answers: dict[str, Any], **missing: str) -> list[dict[str, Any]]:
    silent = {name: {"unreachable": why} for name, why in missing.items()}
    return collect_problems(summary({each["id"]: each for each in answers} | silent))


def test_problem_reported_by_several_members_is_shown_once() -> None:
    full = [
        (name, ("low_memory", f"low memory: member {name} takes {size} MiB")) for name, size in (("a", 91), ("b", 92))
    ]
    problem, other = shown(
        member("a", full[0][1], memory_problem="as it says"),
        member("b", full[1][1], ("slow_loop", "slow event loop: it stood still for 16 min")),
    )

    assert problem["title"] == "Nothing can be written: a has reached its memory limit"
    assert (problem["text"], problem["todo"]) == (
        "Member a takes 91 MiB; member b takes 92 MiB",
        KINDS["low_memory"].advice,
    )
    assert (other["title"], other["text"]) == ("b stalled", "It stood still for 16 min")
    assert (problem["stops_writes"], other["stops_writes"]) == (True, False)


def test_low_disk_space_on_followers_is_not_shown_as_blocking_writes() -> None:
    low = ("low_space", "low space: there is too little")
    (problem,) = shown(
        member("a"), member("b", low, space_problem="so"), member("c", low, space_problem="so"), member("d", low)
    )

    assert (problem["title"], problem["stops_writes"]) == ("Too little free disk space at b, c and d", False)


def test_problems_that_block_writes_are_listed_first() -> None:
    halted, low = ("halted", "b has halted: a failed disk"), ("low_memory", "low memory: a takes 91 MiB")
    problems = shown(member("b", halted), member("a", ("states_differ", "states differ"), low, memory_problem="so"))

    assert [each["name"] for each in problems] == ["low_memory", "states_differ", "halted"]


def test_single_leaderless_member_is_not_shown_as_blocking_writes() -> None:
    lost = ("no_leader", "no majority: 2 of 3 members are needed")
    (problem,) = shown(member("a"), member("b"), member("c", lost, leader=None, term=1))
    assert (problem["title"], problem["stops_writes"]) == ("c found no leader", False)

    first, *_ = shown(member("c", lost, leader=None), a="connection refused", b="connection refused")
    assert (first["title"], first["stops_writes"]) == ("Nothing can be written: there is no leader", True)


def test_unreachable_members_are_grouped_into_one_problem() -> None:
    (problem,) = shown(member("a"), b="no answer within 1 s", c="connection refused")

    assert problem["title"] == "b and c cannot be reached"
    assert problem["text"] == "b: no answer within 1 s; c: connection refused"
    assert "suspended" in problem["todo"]


def test_simultaneous_incidents_on_several_members_are_merged() -> None:
    happened = [
        (1_000, "low_memory", "low memory: {} takes 91 MiB"),
        (30_000, "low_memory_over", "memory again after 29.0 s"),
        (31_000, "by_hand", "night-job had its session ended"),
        (60_000, "low_memory", "low memory: {} takes 92 MiB"),
    ]
    answers = [
        {
            "incidents": [
                {"time_ms": at + late, "name": name, "text": text.format(member), "member": member}
                for at, name, text in happened
            ]
        }
        for late, member in enumerate("abc")
    ]

    assert [(each["title"], each["text"], each["is_bad"]) for each in collect_incidents(answers, {*"abc"})] == [
        ("Memory limit reached at a, b and c", "a takes 92 MiB; b takes 92 MiB; c takes 92 MiB", True),
        ("night-job had its session ended", "", False),
        ("a, b and c: memory again after 29.0 s", "", False),
        ("Memory limit reached at a, b and c", "a takes 91 MiB; b takes 91 MiB; c takes 91 MiB", True),
    ]


def test_leader_change_is_listed_once_although_members_report_it_at_different_times() -> None:
    heard = [
        ("a", 1_000, "a leads term 1"),
        ("b", 40_000, "b leads term 2, before it a: connection refused"),
        ("c", 49_000, "b leads term 2, before it a"),
        ("a", 90_000, "b leads term 2"),
        ("b", 95_000, "b leads again, in term 3"),
        ("a", 99_000, "b leads term 3"),
    ]
    answers = [
        {"incidents": [{"time_ms": at, "name": "leader_changed", "text": text, "member": member}]}
        for member, at, text in heard
    ]

    assert [(each["time_ms"], each["title"], each["text"]) for each in collect_incidents(answers, {*"abc"})] == [
        (95_000, "b leads again, in term 3", ""),
        (40_000, "b leads term 2, before it a", "connection refused"),
        (1_000, "a leads term 1", ""),
    ]


def test_quotas_are_shown_with_usage_limits_and_refusals() -> None:
    rows = [["path/shop", [10, 0, 0, 5], [7, 0, 0, 2], 3], ["user/", [0, 0, 4, 0], [0, 0, 4, 0], 0]]

    assert quotas_as_json(rows) == [
        {"team": "path shop", "shares": {"entries": [7, 10], "commands a second": [2, 5]}, "refusals": 3},
        {"team": "callers without a certificate", "shares": {"sessions": [4, 4]}, "refusals": 0},
    ]


def test_member_id_keeps_its_case_at_the_start_of_a_description() -> None:
    (problem,) = shown(a="connection refused", b="connection refused")

    assert problem["text"] == "a: connection refused; b: connection refused"


def test_problem_that_seems_to_be_over_says_so_in_its_title() -> None:
    present = "no spare: one more loss stops all writes; not reached c: connection refused"
    answer = member("a", ("no_spare", present))
    assert shown(answer)[0]["text"] == "No contact with c: connection refused"

    answer["problems"][0] |= {"text": _format_possibly_resolved(present), "seems_over": True}
    (problem,) = shown(answer)
    assert problem["title"] == "Seems to be over: “Writes work, but one more loss stops them”"
    assert problem["text"] == "Until a moment ago: no contact with c: connection refused"
