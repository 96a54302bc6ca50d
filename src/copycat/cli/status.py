"""`copycat status`: prints the status that each member of a cluster reports."""

import asyncio
import sys
from argparse import Namespace
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from copycat.cli.command import (
    ADDRESSES_ARGUMENT,
    EXIT_FAILED,
    EXIT_UNAVAILABLE,
    JSON_FLAG,
    MEMBERS_OR_DIRECTORY_SETTING,
    TLS_SETTING,
    Setting,
    Subcommand,
    make_timeout_setting,
    parse_duration,
    print_result,
    replace_python_names_with_flags,
)
from copycat.cli.servers import require_cluster_location, resolve_servers
from copycat.cli.text import format_table
from copycat.io.transport.tcp import CERTIFICATE_REQUIRED_MESSAGE
from copycat.raft.inquiry import (
    StatusByMember,
    fetch_cluster_status,
    is_status_of_reachable_member,
    summary,
    why_certificate_refused,
)
from copycat.raft.protocol.health import merge_problem_texts
from copycat.raft.protocol.levels import OUTDATED_RELEASE_TEXT, cap_levels
from copycat.raft.protocol.rights import describe_unenforced_permissions, escape_unprintable
from copycat.raft.protocol.status import StatusView, describe_absence
from copycat.util.typedefs import JsonObject
from copycat.util.waiting import Backoff

SETTINGS = (
    MEMBERS_OR_DIRECTORY_SETTING,
    TLS_SETTING,
    make_timeout_setting(3.0, "how long to wait for each member (default: 3)"),
    Setting(
        name="wait",
        metavar="SECONDS",
        parse=parse_duration,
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
no member responded, or all refused the certificate. The status is also 0 while the leader refuses writes because disk
space or memory is low; the line about the leader reports this.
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

WRITE_REFUSAL_TEXTS = {
    "low_space": ", and takes no writes: there is too little disk space",
    "low_memory": ", and accepts only writes that remove data: it has reached its memory limit",
}


def format_cluster_status(cluster: JsonObject) -> str:
    """Format a cluster's status as a table of members, followed by lines on the leader and on any problems."""
    rows = []
    for name, answer in cluster["members"].items():
        if is_status_of_reachable_member(answer):
            # Some fields are visible only to users with the administer right.
            rows.append([str(answer.get(field, "")) for field in COLUMNS.values()])
        else:
            rows.append([name, _explain_unreachable(answer)])
    if cluster["leader"]:
        line = f"{cluster['leader']} leads term {cluster['term']}{WRITE_REFUSAL_TEXTS.get(cluster['refuses_for'], '')}"
    elif refusal := why_certificate_refused(cluster["members"]):
        line = refusal
    elif _are_only_outdated_members_up(cluster):
        line = "the leader is unknown: only members of a release before 0.18 answered"
    else:
        # The table already shows why.
        is_silent = not any(map(is_status_of_reachable_member, cluster["members"].values()))
        line = f"no leader: {'no member answered' if is_silent else cluster['why_no_leader']}"
    # Feature levels cannot rise without a leader.
    levels = format_feature_level_lines(cluster["members"]) if cluster["leader"] else []
    held_back = cluster["members"].get(cluster["leader"], {}).get("held_back", {})
    levels += [describe_absence(name, subjects) for name, subjects in held_back.items()]
    lines = [*levels, *format_certificate_lines(cluster["members"]), *format_problem_lines(cluster["members"])]
    return "\n".join([format_table(list(COLUMNS), rows), *map(escape_unprintable, [line, *lines])])


def _is_outdated(answer: StatusView) -> bool:
    """Return whether a member has answered, but its release is too old for this command."""
    return not is_status_of_reachable_member(answer) and OUTDATED_RELEASE_TEXT in answer["unreachable"]


def _are_only_outdated_members_up(cluster: JsonObject) -> bool:
    answers = cluster["members"].values()
    return any(map(_is_outdated, answers)) and not any(map(is_status_of_reachable_member, answers))


def _explain_unreachable(answer: StatusView) -> str:
    if _is_outdated(answer):
        return f"outdated: {answer['unreachable']}"
    if reached_by := answer.get("reached_by"):
        who = f"{' and '.join(reached_by)} {'reach' if len(reached_by) > 1 else 'reaches'} it"
        return f"{who}, and this host does not: {answer['unreachable']}"
    if CERTIFICATE_REQUIRED_MESSAGE in answer["unreachable"]:
        return f"it runs, but shows its status only with --tls: {answer['unreachable']}"
    return f"unreachable: {answer['unreachable']}"


def format_problem_lines(members: Mapping[str, StatusView]) -> list[str]:
    """Return one line for each reported problem, with the members that report it and the suggested action."""
    # Maps (problem, suggested action) to each reporting member's text.
    reported: dict[tuple[str, str], dict[str, str]] = {}
    for name, answer in members.items():
        for problem in answer.get("problems", ()):
            if problem["name"] != "no_leader":  # the line about the leader already explains it
                reported.setdefault((problem["name"], problem["todo"]), {})[name] = problem["text"]
    return [
        f"{', '.join(texts)}: {merge_problem_texts(texts.values())}. {todo}" for (_, todo), texts in reported.items()
    ]


def format_certificate_lines(members: Mapping[str, StatusView]) -> list[str]:
    """Return lines that show when the members' certificates expire, and how many connections still lack TLS."""
    days = {name: answer["certificate_until"] for name, answer in members.items() if answer.get("certificate_until")}
    plaintext_counts = {name: answer["connections_unnamed"] for name, answer in members.items() if name in days}
    lines = []
    if days:
        members_by_day = {day: [name for name in days if days[name] == day] for day in sorted(set(days.values()))}
        expiry_texts = (
            [f"{day} ({', '.join(names)})" for day, names in members_by_day.items()]
            if len(members_by_day) > 1
            else list(members_by_day)
        )
        lines.append(f"certificates are good until {', '.join(expiry_texts)}")
        modes = {each.get("permissions") for each in members.values() if each.get("role") == "leader"}
        lines += filter(None, map(describe_unenforced_permissions, modes))
    if any(plaintext_counts.values()):
        lines.append(
            f"connections without TLS: {', '.join(f'{name} {count}' for name, count in plaintext_counts.items())}"
        )
    return lines


def format_feature_level_lines(members: Mapping[str, StatusView]) -> list[str]:
    """Return a line for each feature level that is below the highest level that some member supports.

    The line gives the active level and the members that hold it back.
    """
    present = {name: answer for name, answer in members.items() if is_status_of_reachable_member(answer)}
    supported = {name: answer.get("levels_known", {}) for name, answer in present.items()}
    lines = []
    for name in sorted({name for levels in supported.values() for name in levels}):
        active = max(answer.get("levels", {}).get(name, 1) for answer in present.values())
        newest = max(levels.get(name, 1) for levels in supported.values())
        if newest > active:
            behind = [
                f"{each} knows {levels.get(name, 1)}"
                for each, levels in supported.items()
                if levels.get(name, 1) <= active
            ]
            capped = [
                f"{each} was started with level-max {answer['level_max']}"
                for each, answer in present.items()
                if cap_levels({name: newest}, answer.get("level_max", 0))[name] <= active
            ]
            silent = [f"{each} does not answer" for each in members if each not in present]
            why = "; ".join([*behind, *capped, *silent]) or _describe_level_wait(present)
            lines.append(f"level {active} of {name}, and {newest} is possible: {why}")
    return lines


def _describe_level_wait(members: Mapping[str, StatusView]) -> str:
    leader = next((answer for answer in members.values() if answer.get("role") == "leader"), {})
    if "level_wait_ms" not in leader:  # the leader has not answered, or hides this field from the user
        return "it rises when no member has changed for level-after, ten minutes by default"
    text = f"it has waited {leader['level_wait_ms'] // 1000} of {leader['level_after_ms'] / 1000:g} s (level-after)"
    if len(members) == 1:
        return text
    if member := leader["level_wait_reset_by"]:
        return f"{text}, since {member} joined, or started with other code or after a crash"
    return f"{text}, since the members changed"


READY_ROLES = ("leader", "follower", "passive")


def explain_not_ready(cluster: JsonObject, commit_index: int) -> str | None:
    """Return the reason why some member is not ready to serve, or None if all members are ready.

    Args:
        commit_index: An earlier commit index of the leader. A member is ready only once it has applied this index.
    """
    for name, answer in cluster["members"].items():
        if _is_outdated(answer):
            return f"{name} is outdated: {answer['unreachable']}"
    if cluster["leader"] is None:
        return f"there is no leader: {cluster['why_no_leader']}"
    for name, answer in cluster["members"].items():
        if not is_status_of_reachable_member(answer):
            if "reached_by" in answer:
                return f"{name} cannot be reached from here, so name its address, too: {answer['unreachable']}"
            return f"{name} does not answer: {answer['unreachable']}"
        if answer["role"] == "leader" and answer["leader"] is None:
            return f"{name} was elected, and a majority has not stored its first entry yet"
        if answer["role"] not in READY_ROLES or answer["leader"] is None:
            return f"{name} is {answer['role']}, and follows no leader yet"
        if answer.get("why_not_ready"):
            return str(answer["why_not_ready"])
        if answer.get("applied_index", commit_index) < commit_index:
            return f"{name} lacks some committed entries"
    leader = cluster["leader"]
    # The leader may connect to a member only after that member has responded to this command.
    leader_status = cluster["members"].get(leader, {})
    for name, reason in leader_status.get("unreachable", {}).items():
        return f"the leader {leader} cannot reach {name} yet: {reason}"
    for problem in leader_status.get("problems", ()):
        is_missed = problem["name"] == "no_spare" and "not reached" in problem["text"]  # as opposed to removed
        if is_missed and not problem["seems_over"]:
            return f"the leader {leader} reports: {problem['text']}"
    return None


async def wait_until_ready(
    query_statuses: Callable[[], Awaitable[StatusByMember]], seconds: float
) -> tuple[JsonObject, str | None]:
    """Poll the members until all are ready, or until `seconds` have passed.

    Returns:
        The last cluster status, and the reason why a member is not ready, which is None on success.
    """
    loop = asyncio.get_running_loop()
    started = loop.time()
    commit_index = 0
    # The delay grows by a tenth of the elapsed time, so that polling does not burden the members.
    backoff = Backoff(0.2, 2.0, 1.1)
    while True:
        cluster = summary(await query_statuses())
        if commit_index == 0 and cluster["leader"] is not None:
            commit_index = cluster["members"].get(cluster["leader"], {}).get("commit_index", 0)
        why = explain_not_ready(cluster, commit_index)
        elapsed = loop.time() - started
        if why is None or elapsed >= seconds:
            return cluster, why
        await asyncio.sleep(min(backoff.next_delay(), seconds - elapsed))


@Subcommand(
    summary="show the state of every member",
    settings=SETTINGS,
    epilog=EPILOG,
    arguments=(
        ADDRESSES_ARGUMENT,
        JSON_FLAG,
    ),
)
def status(options: Namespace) -> int:
    """Query all members, and print their status."""
    members, client_options = resolve_servers(require_cluster_location(options), options.tls)
    if options.wait is None:
        cluster = summary(asyncio.run(fetch_cluster_status(members, options.timeout, **client_options)))
        why = None
    else:
        query_statuses = partial(fetch_cluster_status, members, options.timeout, **client_options)
        cluster, why = asyncio.run(wait_until_ready(query_statuses, options.wait))
    print_result(options, replace_python_names_with_flags(format_cluster_status(cluster), SETTINGS), cluster)
    if why is not None:
        message = f"not every member was ready within {options.wait:g} s: {escape_unprintable(why)}"
        print(f"copycat status: {message}", file=sys.stderr)
    if not any(map(is_status_of_reachable_member, cluster["members"].values())):
        return EXIT_UNAVAILABLE
    return 0 if cluster["leader"] and why is None else EXIT_FAILED
