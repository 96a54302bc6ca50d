"""Tests of how `copycat status` summarizes the responses of the members."""

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import pytest
from tools.release.released import released

from copycat.cli.command import EXIT_UNAVAILABLE
from copycat.cli.main import main
from copycat.cli.status import (
    explain_not_ready,
    format_certificate_lines,
    format_cluster_status,
    format_feature_level_lines,
    format_problem_lines,
    wait_until_ready,
)
from copycat.raft import inquiry
from copycat.raft.inquiry import fetch_cluster_status, summary
from copycat.raft.protocol.levels import outdated_release_reason
from copycat.raft.protocol.members import Member, parse_members
from copycat.testing.loop import VirtualLoop
from copycat.web.overview import collect_problems
from tests.plugins.released_server import running_release
from tests.support.command_line import one_member


def answer(id: str, *, term: int, leader: str | None, role: str = "follower", why: str | None = None) -> dict[str, Any]:
    return {
        "id": id,
        "role": role,
        "term": term,
        "leader": leader,
        "why_no_leader": why,
        "commit_index": 1234,
        "applied_index": 1230,
        "snapshot_index": 900,
        "checked_index": 800,
        "sessions": 8,
        "unreachable": {},
    }


def test_summary_takes_the_leader_from_the_highest_term() -> None:
    stale = answer("a", term=3, leader="a", role="leader")
    cluster = summary({"a": stale, "b": answer("b", term=4, leader=None), "c": answer("c", term=4, leader="b")})

    assert (cluster["leader"], cluster["term"], cluster["why_no_leader"]) == ("b", 4, None)


def test_summary_ignores_a_leader_from_an_old_term() -> None:
    stale = answer("a", term=3, leader="a", role="leader")
    cluster = summary({"a": stale, "b": answer("b", term=4, leader=None, role="candidate", why="an election is on")})

    assert (cluster["leader"], cluster["why_no_leader"]) == (None, "an election is on")


def test_identical_reasons_for_having_no_leader_are_reported_once() -> None:
    members = {name: answer(name, term=1, leader=None, why="2 of 3 are needed") for name in "ab"}

    assert summary(members)["why_no_leader"] == "2 of 3 are needed"


def test_summary_lists_each_reason_when_no_member_is_reachable() -> None:
    cluster = summary({"a": {"unreachable": "connection refused"}, "b": {"unreachable": "name not found"}})

    assert cluster["leader"] is None
    assert cluster["term"] == 0
    assert cluster["why_no_leader"] == "no member answered: a: connection refused; b: name not found"


def test_member_problems_are_printed_below_the_table() -> None:
    low = answer("b", term=2, leader="a") | {
        "problems": [{"name": "low_space", "text": "b has 0.5 MiB left", "todo": "Free some."}]
    }
    cluster = summary({"a": answer("a", term=2, leader="a", role="leader"), "b": low})

    assert format_cluster_status(cluster).splitlines()[-2:] == ["a leads term 2", "b: b has 0.5 MiB left. Free some."]


def test_problem_reported_by_several_members_is_printed_once_with_advice() -> None:
    missing = {"name": "no_backup", "text": "no backup: the disk is full", "todo": "See whether there is room."}
    slow = {"name": "slow_disk", "text": "slow disk: a flush takes 240 ms", "todo": "See what else uses it."}
    alone = {"name": "no_leader", "text": "no majority", "todo": "Start the others."}
    members = {
        "a": {"problems": [missing], "space_problem": "which the list has, if it is so"},
        "b": {"problems": [alone, slow, missing]},
        "c": {"unreachable": "connection refused"},
    }

    assert format_problem_lines(members) == [
        "a, b: no backup: the disk is full. See whether there is room.",
        "b: slow disk: a flush takes 240 ms. See what else uses it.",
    ]


def test_differing_reports_of_the_same_problem_are_merged_into_one_line() -> None:
    members = {
        name: {"problems": [{"name": "low_memory", "text": f"low memory: {name} takes {size}", "todo": "Give more."}]}
        for name, size in (("a", 91), ("b", 92))
    }

    assert format_problem_lines(members) == ["a, b: low memory: a takes 91; b takes 92. Give more."]


@pytest.mark.parametrize(
    ("field", "refuses_for", "said"),
    [
        ("space_problem", "low_space", "takes no writes: there is too little disk space"),
        ("memory_problem", "low_memory", "accepts only writes that remove data: it has reached its memory limit"),
    ],
)
def test_status_shows_when_the_leader_refuses_writes(field: str, refuses_for: str, said: str) -> None:
    leader, low = answer("a", term=2, leader="a", role="leader"), {field: "as it says"}
    refusing = summary({"a": leader | low, "b": answer("b", term=2, leader="a")})
    assert refusing["refuses_for"] == refuses_for
    assert f"a leads term 2, and {said}" in format_cluster_status(refusing).splitlines()

    following = summary({"a": leader, "b": answer("b", term=2, leader="a") | low})
    assert following["refuses_for"] is None
    assert "a leads term 2" in format_cluster_status(following).splitlines()


def test_table_shows_reachable_and_unreachable_members() -> None:
    leader = answer("a", term=2, leader="a", role="leader") | {"release": "1.0.0"}
    withheld = answer("b", term=2, leader="a")  # does not say which it is
    members = {"a": leader, "b": withheld, "c": {"unreachable": "connection refused"}}

    assert format_cluster_status(summary(members)).splitlines() == [
        "id   release   role       term   commit   applied   snapshot   checked   sessions",
        "a    1.0.0     leader        2     1234      1230        900       800          8",
        "b              follower      2     1234      1230        900       800          8",
        "c    unreachable: connection refused",
        "a leads term 2",
    ]


def test_status_names_the_members_that_hold_back_a_feature_level() -> None:
    new = {"levels": {"copycat": 1}, "levels_known": {"copycat": 2, "acme.bank": 3}, "level_max": 0}
    members = {
        "a": answer("a", term=2, leader="a", role="leader") | new,
        "b": answer("b", term=2, leader="a"),
        "c": answer("c", term=2, leader="a") | new | {"level_max": 1},
    }
    assert format_feature_level_lines(members) == [
        "level 1 of acme.bank, and 3 is possible: b knows 1; c was started with level-max 1",
        "level 1 of copycat, and 2 is possible: b knows 1; c was started with level-max 1",
    ]

    for each in members.values():
        each |= new | {"levels": {"copycat": 2, "acme.bank": 1}}
    members["b"] = {"unreachable": "connection refused"}
    assert format_feature_level_lines(members) == ["level 1 of acme.bank, and 3 is possible: b does not answer"]


def test_feature_levels_are_shown_only_while_an_upgrade_is_possible() -> None:
    newest = {"levels": {"copycat": 2}, "levels_known": {"copycat": 2}}
    leader = answer("a", term=2, leader="a", role="leader")
    assert format_cluster_status(summary({"a": leader | newest})).endswith("\na leads term 2")

    older = newest | {"levels": {}}
    assert "level 1 of copycat, and 2 is possible" in format_cluster_status(summary({"a": leader | older}))

    forming = answer("a", term=0, leader=None, why="a new cluster forms when all have met") | older
    assert format_cluster_status(summary({"a": forming})).endswith("\nno leader: a new cluster forms when all have met")


def test_status_shows_certificate_expiry_and_connections_without_tls() -> None:
    members = {name: answer(name, term=2, leader="a") for name in "abc"}
    assert format_certificate_lines(members) == []  # without TLS

    for each in members.values():
        each |= {"certificate_until": "2028-12-18", "certificate_problem": None, "connections_unnamed": 0}
    members["b"] = {"unreachable": "connection refused"}
    assert format_certificate_lines(members) == ["certificates are good until 2028-12-18"]

    members["c"] |= {"connections_unnamed": 2, "certificate_until": "2027-01-02"}
    assert format_certificate_lines(members) == [
        "certificates are good until 2027-01-02 (c), 2028-12-18 (a)",
        "connections without TLS: a 0, c 2",
    ]


async def test_status_queries_discovered_members_and_keys_them_by_id(monkeypatch: pytest.MonkeyPatch) -> None:
    known = {"a": "h1:1", "b": "h2:1", "c": "h3:1"}
    there = {"h1:1": "a", "h3:1": "c"}

    async def ask(member: Member, timeout: float, *_way: None) -> dict[str, Any]:
        if member.address not in there:
            return {"unreachable": "connection refused"}
        missing = {"unreachable": {"b": "connection refused"}}
        return {**answer(there[member.address], term=1, leader="a"), "members": known, **missing}

    monkeypatch.setattr(inquiry, "fetch_member_status", ask)
    answers = await fetch_cluster_status(parse_members("h1:1,h2:1"), timeout=1.0)

    assert list(answers) == ["a", "b", "c"]
    assert answers["b"] == {"unreachable": "connection refused"}
    assert answers["c"]["id"] == "c"


async def test_member_of_another_cluster_with_the_same_id_is_reported_as_foreign(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    one, other = {"a": "h1:1", "b": "h2:1", "c": "h3:1"}, {"a": "h4:1", "b": "h5:1"}

    async def ask(member: Member, timeout: float, *_way: None) -> dict[str, Any]:
        cluster = one if member.address in one.values() else other
        name = next(name for name, address in cluster.items() if address == member.address)
        facts = {"members": cluster, "cluster_id": "1111" * 8 if cluster is one else "2222" * 8}
        return answer(name, term=1 if cluster is one else 9, leader="a") | facts

    monkeypatch.setattr(inquiry, "fetch_member_status", ask)
    answers = await fetch_cluster_status(parse_members("x=h4:1,h1:1,h2:1"), timeout=1.0)

    assert list(answers) == ["a", "b", "c", "x"]
    assert summary(answers)["term"] == 1
    assert answers["x"] == {"unreachable": "h4:1: is member a of another cluster, 22222222"}


async def test_unreachable_member_that_was_removed_is_reported_as_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask(member: Member, timeout: float, *_way: None) -> dict[str, Any]:
        if member.id != "a":
            return {"unreachable": "connection refused"}
        known = {"members": {"a": "h1:1", "b": "h2:1"}, "unreachable": {"b": "connection refused"}, "removed": ["c"]}
        return {**answer("a", term=1, leader="a"), **known}

    monkeypatch.setattr(inquiry, "fetch_member_status", ask)
    answers = await fetch_cluster_status(parse_members("a=h1:1,b=h2:1,c=h3:1"), timeout=1.0)

    assert answers["b"] == {"unreachable": "connection refused"}
    assert answers["c"] == {
        "unreachable": "connection refused; it was removed: drop it from the member list, or start a replacement"
    }


async def test_member_reachable_by_peers_but_not_from_this_host_is_reported_as_such(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This happens behind a published port, where the members use the addresses of their internal network."""

    async def ask(member: Member, timeout: float, *_way: None) -> dict[str, Any]:
        if member.address != "127.0.0.1:1":
            return {"unreachable": f"{member.address}: name not found"}
        missing = {"unreachable": {"c": "connection refused"}}
        return {**answer("a", term=1, leader="a"), "members": {"a": "a:1", "b": "b:1", "c": "c:1"}, **missing}

    monkeypatch.setattr(inquiry, "fetch_member_status", ask)
    answers = await fetch_cluster_status(parse_members("127.0.0.1:1"), timeout=1.0)

    _, _, b, c, _ = format_cluster_status(summary(answers)).splitlines()
    assert b.split(maxsplit=1) == ["b", "a reaches it, and this host does not: b:1: name not found"]
    assert c.split(maxsplit=1) == ["c", "unreachable: c:1: name not found"]


async def test_suspended_follower_is_not_reported_as_reachable_by_a_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The follower's connections stay open, and only the leader sends to it."""
    places = "a=h1:1,b=h2:1,c=h3:1"

    async def ask(member: Member, timeout: float, *_way: None) -> dict[str, Any]:
        if member.id == "c":
            return {"unreachable": "no answer within 1 s"}
        missing = {"c": "no answer within 1 s"} if member.id == "a" else {}
        known = {"members": {"a": "h1:1", "b": "h2:1", "c": "h3:1"}, "unreachable": missing}
        return {**answer(member.id, term=1, leader="a"), **known}

    monkeypatch.setattr(inquiry, "fetch_member_status", ask)
    answers = await fetch_cluster_status(parse_members(places), timeout=1.0)

    assert answers["c"] == {"unreachable": "no answer within 1 s"}


async def test_member_with_different_internal_and_external_addresses_is_listed_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    inside = {"a": "10.0.0.1:1", "b": "10.0.0.2:1", "c": "10.0.0.3:1"}
    there = {"h1:1": "a", "h2:1": "b", "10.0.0.3:1": "c"}

    async def ask(member: Member, timeout: float, *_way: None) -> dict[str, Any]:
        if member.address not in there:
            return {"unreachable": "no answer within 1 s"}
        return {**answer(there[member.address], term=1, leader="a"), "members": inside}

    monkeypatch.setattr(inquiry, "fetch_member_status", ask)
    answers = await fetch_cluster_status(parse_members("a=h1:1,b=h2:1,c=h3:1"), timeout=1.0)

    assert {name: found["id"] for name, found in answers.items()} == {"a": "a", "b": "b", "c": "c"}


def test_status_fails_when_no_member_is_reachable(capsys: pytest.CaptureFixture[str]) -> None:
    address = one_member().removeprefix("a=")

    assert main(["status", f"a={address}", "--json"]) == EXIT_UNAVAILABLE

    cluster = json.loads(capsys.readouterr().out)
    assert cluster["leader"] is None
    assert "refused" in cluster["members"]["a"]["unreachable"]
    assert cluster["why_no_leader"].startswith("no member answered")


def test_outdated_member_is_shown_with_its_refusal_although_the_leader_reaches_it() -> None:
    refusal = f"h2:1: {outdated_release_reason('the server', 33)}"
    leader = answer("a", term=2, leader="a", role="leader")
    cluster = summary({"a": leader, "b": {"unreachable": refusal, "reached_by": ["a"]}})

    assert format_cluster_status(cluster).splitlines()[2:] == [f"b    outdated: {refusal}", "a leads term 2"]
    assert explain_not_ready(cluster, 0) == f"b is outdated: {refusal}"
    ((text, todo),) = [(each["text"], each["todo"]) for each in collect_problems(cluster)]
    assert (text, todo) == (f"b: {refusal}", "")


@pytest.mark.long
@pytest.mark.process
async def test_status_of_an_outdated_server_says_how_to_upgrade(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with running_release(released("3821c3ec"), tmp_path) as address:  # 0.15
        assert await asyncio.to_thread(main, ["status", f"a={address}", "--timeout", "100"]) == EXIT_UNAVAILABLE

    _, row, line = capsys.readouterr().out.splitlines()
    assert row.split(maxsplit=1) == ["a", f"outdated: {address}: {outdated_release_reason('the server', 1)}"]
    assert line == "the leader is unknown: only members of a release before 0.18 answered"


def test_non_admin_user_sees_the_leader() -> None:
    roles = {"a": "leader", "b": "follower"}
    told = {name: {"id": name, "role": role, "term": 3, "leader": "a"} for name, role in roles.items()}

    lines = format_cluster_status(summary(told)).splitlines()

    assert [line.split() for line in lines[1:3]] == [["a", "leader", "3"], ["b", "follower", "3"]]
    assert lines[3:] == ["a leads term 3"]


def test_non_admin_user_does_not_see_why_there_is_no_leader() -> None:
    cluster = summary({"a": {"id": "a", "role": "candidate", "term": 3, "leader": None}})

    assert cluster["why_no_leader"] == "only users who may administer the cluster see it"


# -- waiting -----------------------------------------------------------------------------------------------------------


def test_readiness_check_covers_every_member() -> None:
    leader, new = answer("a", term=2, leader="a", role="leader"), answer("b", term=2, leader="a")
    ready = new | {"why_not_ready": None}

    def why(*others: dict[str, Any]) -> str | None:
        return explain_not_ready(summary({"a": leader} | dict(zip("bc", others, strict=False))), 1230)

    assert why(ready, new) is None
    assert why(ready, {name: new[name] for name in ("id", "role", "term", "leader")}) is None  # told to everybody
    assert why(ready, new | {"applied_index": 1229}) == "c lacks some committed entries"
    assert why(ready | {"why_not_ready": "b has no vote yet"}) == "b has no vote yet"
    assert why(ready | {"role": "recovering"}) == "b is recovering, and follows no leader yet"
    assert why({"unreachable": "connection refused"}) == "b does not answer: connection refused"
    there = {"unreachable": "b:1: name not found", "reached_by": ["a"]}
    assert why(there) == "b cannot be reached from here, so name its address, too: b:1: name not found"
    elected = summary({"a": leader | {"leader": None}, "b": ready})
    assert explain_not_ready(elected, 1230) == "a was elected, and a majority has not stored its first entry yet"
    missing = leader | {"unreachable": {"b": "connection refused"}}  # where it was a moment ago
    assert explain_not_ready(summary({"a": missing, "b": ready}), 1230) == (
        "the leader a cannot reach b yet: connection refused"
    )
    spare = {"name": "no_spare", "text": "no spare: not reached b"}
    for more, said in (
        ({"seems_over": False}, "the leader a reports: no spare: not reached b"),
        ({"seems_over": True}, None),
    ):
        assert explain_not_ready(summary({"a": leader | {"problems": [spare | more]}, "b": ready}), 1230) == said
    assert explain_not_ready(summary({"b": answer("b", term=2, leader=None, why="2 of 3 are needed")}), 0) == (
        "there is no leader: 2 of 3 are needed"
    )


def test_wait_until_ready_waits_for_a_restarted_member_to_catch_up() -> None:
    leader = answer("a", term=2, leader="a", role="leader") | {"applied_index": 1234}
    later = [{"unreachable": "connection refused"}, answer("b", term=0, leader=None, role="forming")]
    later += [answer("b", term=2, leader="a") | {"applied_index": index} for index in (0, 1233, 1234)]

    def wait(seconds: float) -> tuple[int, str | None]:
        asked = 0

        async def ask() -> dict[str, dict[str, Any]]:
            nonlocal asked
            asked += 1
            return {"a": leader | {"commit_index": 1233 + asked}, "b": later[min(asked, len(later)) - 1]}

        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            _, why = runner.run(wait_until_ready(ask, seconds))
        return asked, why

    assert wait(60) == (5, None)
    assert wait(0) == (1, "b does not answer: connection refused")
    assert wait(0.5)[1] == "b lacks some committed entries"


def test_status_wait_uses_almost_no_cpu_time(capsys: pytest.CaptureFixture[str]) -> None:
    server = one_member()

    def used(seconds: str) -> float:
        before = time.process_time()
        assert main(["status", server, "--wait", seconds]) == EXIT_UNAVAILABLE
        return time.process_time() - before

    used("0")  # what comes first loads modules
    assert any(used("0.5") < 0.1 for _ in range(5))  # Python may look for garbage of other tests meanwhile
    assert capsys.readouterr().err.count("not every member was ready") >= 2
