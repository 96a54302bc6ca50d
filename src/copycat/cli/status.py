"""`copycat status`: prints the status that each member of a cluster reports."""

import asyncio
import sys
from argparse import Namespace
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from copycat.cli.command import (
    ADDRESSES,
    FAILED,
    JSON,
    NO_ANSWER,
    SERVERS,
    TLS,
    Setting,
    Subcommand,
    duration,
    tell,
    timeout,
    with_flags,
)
from copycat.cli.servers import named, servers_of
from copycat.cli.text import table
from copycat.raft.inquiry import Answers, ask_all, has_answered, summary, why_refused
from copycat.raft.protocol.health import said_together
from copycat.raft.protocol.rights import one_line
from copycat.util.waiting import Backoff

SETTINGS = (
    SERVERS,
    TLS,
    timeout(3.0, "how long to wait for each member (default: 3)"),
    Setting(
        name="wait",
        metavar="SECONDS",
        parse=duration,
        help="wait up to this long until every member is ready, for example between two restarts",
    ),
)

EPILOG = """\
example: copycat status 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003
         copycat status data/

The command discovers the other members through the members that you name. A member of another cluster is shown as
unreachable. You can also name a shared directory, which has a status only while a program has it open.

JSON: leader (an id or null), refuses_for (low_space, low_memory or null), term, why_no_leader, and members, which maps
each id to that member's status or to {"unreachable": reason}.

exit status: 0 there is a leader, and with --wait every member is ready; 1 otherwise (see the output); 2 usage error; 3
no member responded. The status is also 0 while the leader refuses writes because disk space or memory is low; the line
about the leader reports this.
"""

COLUMNS = {
    "id": "id",
    "release": "release",
    "role": "role",
    "term": "term",
    "commit": "commit_index",
    "applied": "applied_index",
    "snapshot": "snapshot_index",
    "checked": "checked_index",
    "sessions": "sessions",
}


PROBLEMS = ("failure", "snapshot_problem", "space_problem", "memory_problem", "check_problem")
"""The status fields in which earlier releases report problems, because they have no `problems` list."""

REFUSING = {
    "low_space": ", and takes no writes: there is too little disk space",
    "low_memory": ", and takes only what removes something: it has reached its memory limit",
}


def describe(cluster: Mapping[str, Any]) -> str:
    """Format a cluster's status as a table of members, followed by lines on the leader and on any problems."""
    rows = []
    for name, answer in cluster["members"].items():
        if has_answered(answer):
            # Some fields are visible only to users with the administer right.
            rows.append([str(answer.get(field, "")) for field in COLUMNS.values()])
        else:
            rows.append([name, _why_silent(answer)])
    if cluster["leader"]:
        line = f"{cluster['leader']} leads term {cluster['term']}{REFUSING.get(cluster['refuses_for'], '')}"
    elif refusal := why_refused(cluster["members"]):
        line = refusal
    else:
        is_silent = not any(map(has_answered, cluster["members"].values()))  # the table already shows why
        line = f"no leader: {'no member answered' if is_silent else cluster['why_no_leader']}"
    # Feature levels cannot rise without a leader.
    levels = levels_of(cluster["members"]) if cluster["leader"] else []
    lines = [*levels, *certificates_of(cluster["members"]), *problems_of(cluster["members"])]
    return "\n".join([table(list(COLUMNS), rows), *map(one_line, [line, *lines])])


def _why_silent(answer: Mapping[str, Any]) -> str:
    if reached_by := answer.get("reached_by"):
        who = f"{' and '.join(reached_by)} {'reach' if len(reached_by) > 1 else 'reaches'} it"
        return f"{who}, and this host does not: {answer['unreachable']}"
    return f"unreachable: {answer['unreachable']}"


def problems_of(members: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return one line for each reported problem, with the members that report it and the suggested action."""
    # Maps (problem, suggested action) to each reporting member's text.
    reported: dict[tuple[str, str], dict[str, str]] = {}
    for name, answer in members.items():
        # Skip no_leader, because the line about the leader already explains it.
        if "problems" in answer:
            problems = [each for each in answer["problems"] if each["name"] != "no_leader"]
            found = [(each["name"], f". {each['todo']}", each["text"]) for each in problems]
        else:
            found = [(answer[field], "", answer[field]) for field in PROBLEMS if answer.get(field)]
        is_listed = any(each["name"] == "certificate_ends" for each in answer.get("problems", ()))
        if (problem := answer.get("certificate_problem")) and not is_listed:  # earlier releases never list it
            found.append((problem, "", problem))
        for kind, todo, text in found:
            reported.setdefault((kind, todo), {})[name] = text
    return [f"{', '.join(told)}: {said_together(told.values())}{todo}" for (_, todo), told in reported.items()]


def certificates_of(members: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return lines that show when the members' certificates expire, and how many connections still lack TLS."""
    days = {name: answer["certificate_until"] for name, answer in members.items() if answer.get("certificate_until")}
    unnamed = {name: answer["connections_unnamed"] for name, answer in members.items() if name in days}
    lines = []
    if days:
        who = {day: [name for name in days if days[name] == day] for day in sorted(set(days.values()))}
        told = [f"{day} ({', '.join(names)})" for day, names in who.items()] if len(who) > 1 else list(who)
        lines.append(f"certificates are good until {', '.join(told)}")
    if any(unnamed.values()):
        lines.append(f"connections without TLS: {', '.join(f'{name} {count}' for name, count in unnamed.items())}")
    return lines


def levels_of(members: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return a line for each feature level that is below the highest level that some member supports.

    The line gives the active level and the members that hold it back. Members whose release does not report feature
    levels count as level 1.
    """
    present = {name: answer for name, answer in members.items() if has_answered(answer)}
    known = {name: answer.get("levels_known", {}) for name, answer in present.items()}
    lines = []
    for name in sorted({name for levels in known.values() for name in levels}):
        now = max(answer.get("levels", {}).get(name, 1) for answer in present.values())
        newest = max(levels.get(name, 1) for levels in known.values())
        if newest > now:
            behind = [
                f"{each} knows {levels.get(name, 1)}" for each, levels in known.items() if levels.get(name, 1) <= now
            ]
            holding = [
                f"{each} was started with level-max {answer['level_max']}"
                for each, answer in present.items()
                if 0 < answer.get("level_max", 0) <= now
            ]
            silent = [f"{each} does not answer" for each in members if each not in present]
            why = "; ".join([*behind, *holding, *silent]) or "it rises when nothing has changed for ten minutes"
            lines.append(f"level {now} of {name}, and {newest} is possible: {why}")
    return lines


READY_ROLES = ("leader", "follower", "passive")


def why_not_ready(cluster: Mapping[str, Any], commit_index: int) -> str | None:
    """Return the reason why some member is not ready to serve, or None if all members are ready.

    Args:
        commit_index: An earlier commit index of the leader. A member whose release does not report readiness counts as
            ready once it has applied this index.
    """
    if cluster["leader"] is None:
        return f"there is no leader: {cluster['why_no_leader']}"
    for name, answer in cluster["members"].items():
        if not has_answered(answer):
            if "reached_by" in answer:
                return f"{name} cannot be asked from here, so name its address, too: {answer['unreachable']}"
            return f"{name} does not answer: {answer['unreachable']}"
        if answer["role"] == "leader" and answer["leader"] is None:
            return f"{name} was elected, and a majority has not stored its first entry yet"
        if answer["role"] not in READY_ROLES or answer["leader"] is None:
            return f"{name} is {answer['role']}, and follows no leader yet"
        if answer.get("why_not_ready"):
            return str(answer["why_not_ready"])
        if answer.get("applied_index", commit_index) < commit_index:
            return f"{name} lacks some of what is committed"
    leader = cluster["leader"]
    # The leader may connect to a member only after that member has responded to this command.
    told = cluster["members"].get(leader, {})
    for name, reason in told.get("unreachable", {}).items():
        return f"{leader}, which leads, does not reach {name} yet: {reason}"
    for problem in told.get("problems", ()):
        is_missed = problem["name"] == "no_spare" and "not reached" in problem["text"]  # as opposed to removed
        if is_missed and not problem.get("seems_over", True):  # earlier releases lack this field
            return f"{leader}, which leads, says: {problem['text']}"
    return None


async def wait_until_ready(ask: Callable[[], Awaitable[Answers]], seconds: float) -> tuple[dict[str, Any], str | None]:
    """Poll the members until all are ready, or until `seconds` have passed.

    Returns:
        The last cluster status, and the reason why a member is not ready, which is None on success.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    commit_index = 0
    # The delay grows by a tenth of the elapsed time, so that polling does not burden the members.
    pauses = Backoff(0.2, 2.0, 1.1)
    while True:
        cluster = summary(await ask())
        if commit_index == 0 and cluster["leader"] is not None:
            commit_index = cluster["members"].get(cluster["leader"], {}).get("commit_index", 0)
        why = why_not_ready(cluster, commit_index)
        passed = loop.time() - began
        if why is None or passed >= seconds:
            return cluster, why
        await asyncio.sleep(min(pauses.next_delay(), seconds - passed))


@Subcommand(
    summary="show the state of every member",
    settings=SETTINGS,
    epilog=EPILOG,
    arguments=(
        ADDRESSES,
        JSON,
    ),
)
def status(options: Namespace) -> int:
    """Query all members, and print their status."""
    members, way = servers_of(named(options), options.tls)
    if options.wait is None:
        cluster = summary(asyncio.run(ask_all(members, options.timeout, **way)))
        why = None
    else:
        asked = partial(ask_all, members, options.timeout, **way)
        cluster, why = asyncio.run(wait_until_ready(asked, options.wait))
    tell(options, with_flags(describe(cluster), SETTINGS), cluster)
    if why is not None:
        told = f"not every member was ready within {options.wait:g} s: {one_line(why)}"
        print(f"copycat status: {told}", file=sys.stderr)
    if not any(map(has_answered, cluster["members"].values())):
        return NO_ANSWER
    return 0 if cluster["leader"] and why is None else FAILED
