"""The cluster at a glance: what is wrong and what to do, what has happened, and how each member is.

Each member reports its own problems. This module adds the members that do not answer.

The console asks a `Source`: the member that serves it, or a client of the cluster. Both answer the same queries of
state machines, so the code for the pages exists once. A member's own state can be read without a leader or a majority,
which is when people need it most.
"""

import asyncio
import re
import time
from asyncio import Future
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

from copycat.client import CopycatClient
from copycat.errors import (
    ClosedError,
    ConfigurationError,
    CopycatError,
    NoLeaderError,
    PermissionDeniedError,
    TooLargeError,
    application_error,
)
from copycat.raft.client.client import RaftClient
from copycat.raft.client.stale import StaleClient
from copycat.raft.inquiry import Answers, administer, ask, change_members, has_answered, summary, why_refused
from copycat.raft.protocol.health import said_together
from copycat.raft.protocol.members import Change, ChangeRequest
from copycat.raft.protocol.operations import ConsistencyLevel, OperationFailure
from copycat.raft.protocol.rights import MEMBER_PREFIX, UNITS, Act, Caller, quotas_in_words
from copycat.raft.protocol.status import AccessRequest, Details
from copycat.raft.protocol.wire import decode_results, encode_operations
from copycat.raft.server.server import RaftServer
from copycat.raft.server.status import OVER, SAMPLE_S
from copycat.replica import CopycatReplica
from copycat.shared.copycat import SharedCopycat
from copycat.util.address import Address
from copycat.util.loop_thread import run_on

ANSWER_SECONDS: Final = 2.0
STATUS_SECONDS: Final = 1.0
ACTION_SECONDS: Final = 5.0
SNAPSHOT_SECONDS: Final = 60.0

AT_ONCE: Final = 50
"""Questions that a member answers in a row, in about two milliseconds: it has other work to do."""

Question = tuple[Any, ...]
"""Target, id of a query, and its arguments."""


class Source(Protocol):
    """A source that the console asks. Its methods raise CopycatError, and TimeoutError without an answer in time."""

    async def ask(self, questions: Sequence[Question]) -> list[Any]:
        """The result of each query; where there is none, the error that says why."""

    async def statuses(self, details: Details) -> tuple[str, Answers]:
        """Ask each member of the cluster about itself, with these details; returns who was asked, and the answers by
        id."""

    async def own_quotas(self) -> list[Any]:
        """The quotas of a reader who may not see all, as rows of `Quotas.usage`; none while they cannot be asked."""

    async def hand_over(self, member: str) -> None:
        """Let this member lead."""

    async def end_session(self, session_id: int) -> None:
        """Have every leader leave the session unanswered until it expires."""

    async def take_snapshot(self) -> None:
        """Have the member that is asked here take one."""


class MemberSource:
    """The member of this process, which may see everything.

    Args:
        client: what the process itself uses the cluster with, if it does.
    """

    def __init__(self, server: RaftServer, client: RaftClient | None = None) -> None:
        self._server = server
        self._client = client

    async def ask(self, questions: Sequence[Question]) -> list[Any]:
        """See `Source.ask`."""
        loop = _loop_of(self._server)
        return await run_on(loop, self._ask(questions), seconds=ANSWER_SECONDS)

    async def _ask(self, questions: Sequence[Question]) -> list[Any]:
        driver = self._server.driver
        if driver is None:
            raise NoLeaderError("this member has no state yet: its cluster has not formed")
        own = Caller(MEMBER_PREFIX + self._server.member.id)
        results = []
        for number, (target, query, *arguments) in enumerate(questions):
            if number % AT_ONCE == 0:
                await asyncio.sleep(0)
            operation = encode_operations([[target, 0, query, *arguments]])
            results.append(_result_of(driver.executor.query(None, operation, 1, own)))
        return results

    async def statuses(self, details: Details) -> tuple[str, Answers]:
        """See `Source.statuses`. The member itself is asked without a connection."""
        loop = _loop_of(self._server)
        return await run_on(loop, self._statuses(details), seconds=ANSWER_SECONDS)

    async def _statuses(self, details: Details) -> tuple[str, Answers]:
        own = {**self._server.status().as_dict(), "details": self._server.details(details)}
        transport = self._server.transport
        others = [each for each in self._server.identity.members if each.id != own["id"]]
        answers = await asyncio.gather(
            *(ask(each, STATUS_SECONDS, transport=transport, details=details) for each in others)
        )
        names = [each.id for each in others]
        return own["id"], dict(sorted({own["id"]: own, **dict(zip(names, answers, strict=True))}.items()))

    async def own_quotas(self) -> list[Any]:
        """See `Source.own_quotas`. A member sees all."""
        return []

    async def hand_over(self, member: str) -> None:
        """See `Source.hand_over`."""
        loop = _loop_of(self._server)
        asked = ChangeRequest(Change.TRANSFER, member)
        work = change_members(self._server.transport, self._addresses, asked, ACTION_SECONDS)
        await run_on(loop, work, seconds=ACTION_SECONDS + 1)

    async def end_session(self, session_id: int) -> None:
        """See `Source.end_session`."""
        if self._client is not None:  # a member that is alone cannot be dialled
            await ClientSource(self._client).end_session(session_id)
            return
        loop = _loop_of(self._server)
        asked = AccessRequest(Act.END_SESSION, [session_id])
        work = administer(self._server.transport, self._addresses, asked, ACTION_SECONDS)
        await run_on(loop, work, seconds=ACTION_SECONDS + 1)

    async def take_snapshot(self) -> None:
        """See `Source.take_snapshot`."""
        loop = _loop_of(self._server)
        await run_on(loop, self._take_snapshot(), seconds=SNAPSHOT_SECONDS)

    async def _take_snapshot(self) -> None:
        await self._server.take_snapshot()
        self._server.health.problems.note("by_hand", f"{self._server.member.id} took a snapshot, as it was asked to")

    @property
    def _addresses(self) -> list[Address]:
        return [member.endpoint for member in self._server.identity.members]


class ClientSource:
    """The cluster that a client is connected to; while there is no leader, the member that has applied most. What the
    client may not see is not shown.
    """

    def __init__(self, client: RaftClient) -> None:
        self._client = client
        self._gets_quotas = True

    async def ask(self, questions: Sequence[Question]) -> list[Any]:
        """See `Source.ask`."""
        loop = _loop_of(self._client)
        return await run_on(loop, self._ask(questions), seconds=ANSWER_SECONDS)

    async def _ask(self, questions: Sequence[Question]) -> list[Any]:
        if self._client.is_connected:
            return await _answers_of(self._client, questions)
        async with StaleClient(self._client.members, transport=self._client.transport) as alone:
            return await _answers_of(alone, questions)

    async def statuses(self, details: Details) -> tuple[str, Answers]:
        """See `Source.statuses`."""
        loop = _loop_of(self._client)
        return "", await run_on(loop, self._client.statuses(STATUS_SECONDS, details), seconds=ANSWER_SECONDS)

    async def own_quotas(self) -> list[Any]:
        """See `Source.own_quotas`."""
        if not self._gets_quotas:
            return []
        loop = _loop_of(self._client)
        try:
            work = self._client.administer(Act.QUOTAS, timeout=ANSWER_SECONDS)
            rows: list[Any] = (await run_on(loop, work, seconds=ANSWER_SECONDS + 1))["usage"]
        except PermissionDeniedError:  # by an earlier release, which logs each attempt
            self._gets_quotas = False
            return []
        except (CopycatError, TimeoutError):
            return []
        return rows

    async def hand_over(self, member: str) -> None:
        """See `Source.hand_over`."""
        loop = _loop_of(self._client)
        await run_on(loop, self._client.transfer_leadership(member, ACTION_SECONDS), seconds=ACTION_SECONDS + 1)

    async def end_session(self, session_id: int) -> None:
        """See `Source.end_session`."""
        loop = _loop_of(self._client)
        work = self._client.administer(Act.END_SESSION, session_id, timeout=ACTION_SECONDS)
        await run_on(loop, work, seconds=ACTION_SECONDS + 1)

    async def take_snapshot(self) -> None:
        """See `Source.take_snapshot`."""
        raise ConfigurationError("a snapshot is taken by a member, and this is the console of a client")


async def _answers_of(client: RaftClient, questions: Sequence[Question]) -> list[Any]:
    level = ConsistencyLevel.SERIALIZABLE
    asked: list[Future[Any]] = [
        client.query(target, 0, operation_id, arguments, consistency=level, timeout=ANSWER_SECONDS)
        for target, operation_id, *arguments in questions
    ]
    return await asyncio.gather(*asked, return_exceptions=True)


def _loop_of(opened: RaftServer | RaftClient) -> asyncio.AbstractEventLoop:
    """Raises ClosedError where it is not open."""
    if opened.loop is None:
        raise ClosedError("the Copycat of this console is not open: open it before requests come")
    return opened.loop


def _result_of(answer: bytes | None) -> Any:
    if answer is None:
        return TooLargeError("the answer does not fit a frame")
    (result,) = decode_results(answer)
    if isinstance(result, OperationFailure):
        return application_error(result.kind, result.message, result.outcome)
    return result


def source_of(cc: Any) -> Source:
    """Return the source for a server or a Copycat, of `copycat` or `copycat.blocking`. Raises ConfigurationError."""
    copycat = getattr(cc, "_awaited", cc)  # what one of copycat.blocking stands on
    if isinstance(copycat, RaftServer):
        return MemberSource(copycat)
    if isinstance(copycat, CopycatReplica):
        return MemberSource(copycat.server, copycat._session)
    if isinstance(copycat, CopycatClient | SharedCopycat):
        return ClientSource(copycat._session)
    raise ConfigurationError(f"a console shows the cluster of a Copycat, as copycat.open() gives it, not {cc!r}")


Answer = Mapping[str, Any]

TITLES: Final = {
    "no_leader": "{member} found no leader",
    "low_space": "Too little free disk space at {member}",
    "low_memory": "Memory limit reached at {member}",
    "states_differ": "The members do not hold the same data",
    "halted": "{member} halted",
    "no_spare": "Writes work, but one more loss stops them",
    "unreachable": "{member} cannot be reached",
    "not_replaced": "A member was removed and not replaced",
    "left_behind": "A member is left behind",
    "far_apart": "Members are too far apart for their election timeout",
    "etcd_open": "Clients of etcd need no right, though permissions are on",
    "certificate_ends": "The certificate of {member} ends",
    "wrong_clock": "The clock of {member} is wrong",
    "slow_disk": "Slow disk at {member}",
    "slow_loop": "{member} stood still",
    "unsteady": "The leader changes again and again",
    "sessions_lost": "Many clients were lost at once",
    "no_snapshot": "{member} cannot take a snapshot",
    "over_quota": "A team has reached its quota",
    "no_backup": "The last backup failed",
}
"""By problem, the worst first. One that is missing here is called by its name. `{member}` may be several."""

REFUSED: Final = "refused"
"""The reader is, by every member. That is no problem of the cluster's."""

REFUSING: Final = {
    REFUSED: "The cluster refuses your certificate",
    "no_leader": "Nothing can be written: there is no leader",
    "low_space": "Nothing can be written: there is too little free disk space",
    "low_memory": "Nothing can be written: {leader} has reached its memory limit",
}
"""Instead, while writes are refused for this."""

TOLD: Final = {"no_spare": "one more loss stops all writes; "}
"""What a title says already of what follows."""

BEGINS_WITH_A_MEMBER: Final = ("left_behind", "unreachable")
"""Names stay as they are; all other sentences begin with a capital."""

UNREACHABLE_TODO: Final = "Check whether its process runs, is suspended or hangs, and start it again."
RUNBOOKS: Final = {"unreachable": "a-member-does-not-answer", REFUSED: ""}
"""Of problems that have none by their own name, or none at all."""

INCIDENTS_MAX: Final = 30
SAMPLE_MS: Final = round(SAMPLE_S * 1000)
TOGETHER_MS: Final = 5_000
"""What several members say alike within so long is shown once."""

TERM: Final = re.compile(r"\bterm \d+")
"""A term has one leader. Members that start, or were cut off, report it late."""


async def overview(source: Source) -> dict[str, Any]:
    """All that the page shows above resources and sessions. `hidden`: how the members are, the reader may not see."""
    seen_from, answers = await source.statuses(Details(history=True, quotas=True))
    cluster = summary(answers)
    present = {name: answer for name, answer in answers.items() if has_answered(answer)}
    own = present.get(seen_from) or next(iter(present.values()), {})
    last = max((answer.get("last_index", 0) for answer in present.values()), default=0)
    addresses: Mapping[str, str] = own.get("members", {})
    is_hidden = bool(present) and not any("members" in answer for answer in present.values())
    told = (answer.get("details", {}).get("quotas") for answer in present.values())
    quotas: list[Any] = next(filter(None, told), [])
    if is_hidden and cluster["leader"] is not None:
        quotas = await source.own_quotas()
    return {
        "cluster": own.get("cluster_id", "")[:8],
        "seen_from": seen_from,
        "time_ms": time.time_ns() // 1_000_000,
        "leader": cluster["leader"],
        "term": cluster["term"],
        "hidden": is_hidden,
        "problems": found_problems(cluster),
        "incidents": found_incidents(present.values()),
        "history": found_history(present.values()),
        "quotas": found_quotas(quotas),
        "members": [_member(name, answer, addresses.get(name, ""), last) for name, answer in answers.items()],
    }


def found_problems(cluster: Answer) -> list[dict[str, Any]]:
    """Return what is wrong, the worst first, each once for all members that report it.

    It has `name`, `title`, `text`, `todo`, the name of its `runbook`, `since_ms`, and whether it `stops_writes`.
    """
    answers: Mapping[str, Answer] = cluster["members"]
    found = [problem for answer in answers.values() for problem in answer.get("problems", ())]
    names = {problem["name"] for problem in found}
    refused_for = "no_leader" if cluster["leader"] is None else cluster["refuses_for"]
    if refusal := why_refused(answers):
        found = [{"name": REFUSED, "member": "", "text": refusal, "todo": ""}]
        names = {REFUSED}
        refused_for = REFUSED
    elif refused_for == "no_leader" and "no_leader" not in names:
        found.append({"name": "no_leader", "member": "", "text": cluster["why_no_leader"], "todo": ""})
        names.add("no_leader")
    if names.isdisjoint(("no_leader", "no_spare", REFUSED)):  # these tell who is missing
        found += [
            {
                "name": "unreachable",
                "member": name,
                "text": f"not reached: {name}: {answer['unreachable']}",
                "todo": UNREACHABLE_TODO,
            }
            for name, answer in answers.items()
            if not has_answered(answer)
        ]
    alike: dict[tuple[str, str], list[Answer]] = {}
    for each in found:
        alike.setdefault((each["name"], each["todo"]), []).append(each)
    shown = [_problem(told, cluster["leader"], refused_for) for told in alike.values()]
    order = [*TITLES, *(each["name"] for each in shown)]  # a newer release may know others
    shown.sort(key=lambda each: (not each["stops_writes"], order.index(each["name"])))
    return shown


def _problem(told: list[Answer], leader: str | None, refused_for: str | None) -> dict[str, Any]:
    """Join what several members say of one problem."""
    name = told[0]["name"]
    stops_writes = name == refused_for and (leader is None or leader in [each["member"] for each in told])
    title = REFUSING[name].format(leader=leader) if stops_writes else _title(name, told)
    return {
        "name": name,
        "title": title,
        "text": _sentence(name, told),
        "todo": told[0]["todo"],
        "runbook": RUNBOOKS.get(name, name),
        "since_ms": min((each["since_ms"] for each in told if "since_ms" in each), default=None),
        "stops_writes": stops_writes,
    }


def _members(told: list[Answer]) -> str:
    """`a, b and c`."""
    *others, last = dict.fromkeys(each["member"] for each in told)
    return f"{', '.join(others)} and {last}" if others else str(last)


def _title(name: str, told: list[Answer]) -> str:
    return TITLES.get(name, name.replace("_", " ").capitalize()).format(member=_members(told))


def _sentence(name: str, told: list[Answer]) -> str:
    """Return what follows the words that a line of the log begins with, for the title says that."""
    is_of_cluster = "{member}" not in TITLES.get(name, "") or name == "no_leader"  # then one tells as much as all
    text = said_together(each["text"] for each in (told[:1] if is_of_cluster else told))
    label, _, rest = text.partition(": ")
    said = (rest if rest and label.count(" ") < 4 else text).removeprefix(TOLD.get(name, ""))
    return said if name in BEGINS_WITH_A_MEMBER else said[:1].upper() + said[1:]


def found_incidents(answers: Iterable[Answer]) -> list[dict[str, Any]]:
    """Return what has happened lately, the newest first: `title`, and `text`, which may be missing. If several members
    report the same, it comes once."""
    found: list[list[Answer]] = []
    latest: dict[str, list[Answer]] = {}
    for each in sorted(
        (each for answer in answers for each in answer.get("incidents", ())), key=lambda it: it["time_ms"]
    ):
        is_problem = each["name"].removesuffix(OVER) in TITLES
        term = TERM.search(each["text"]) if each["name"] == "leader_changed" else None
        what = term[0] if term else each["name"] if is_problem else each["text"]
        if what not in latest or (not term and each["time_ms"] - latest[what][0]["time_ms"] > TOGETHER_MS):
            latest[what] = []
            found.append(latest[what])
        latest[what].append(each)
    return [_incident(told) for told in found[: -INCIDENTS_MAX - 1 : -1]]


def _incident(told: list[Answer]) -> dict[str, Any]:
    """Join what several members say of one thing that has happened."""
    name = told[0]["name"]
    text = told[0]["text"]
    if name in TITLES:
        title = _title(name, told)
        text = _sentence(name, told)
    elif name.endswith(OVER):
        title = f"{_members(told)}: {text}"
        text = ""
    else:
        title, _, text = text.partition(": ")
    return {"time_ms": told[0]["time_ms"], "title": title, "text": text, "is_bad": name in TITLES}


def found_history(answers: Iterable[Answer]) -> list[list[float | None]]:
    """The last hour: when, entries a second, and the ms in which they were safe, of every ten seconds.

    Each member has seen what was written, and only its leader how long that took. So an hour with several leaders is
    put together from all who were there.
    """
    found: dict[int, list[float | None]] = {}
    for answer in answers:
        for time_ms, writes, safe_ms in answer.get("details", {}).get("history", ()):
            sample = found.setdefault(time_ms // SAMPLE_MS, [time_ms // SAMPLE_MS * SAMPLE_MS, 0.0, None])
            sample[1] = max(sample[1] or 0.0, round(writes, 1))
            if safe_ms is not None:
                sample[2] = max(sample[2] or 0.0, round(safe_ms, 2))
    return [found[at] for at in sorted(found)]


def found_quotas(rows: Iterable[Any]) -> list[dict[str, Any]]:
    """Return for each quota whose it is, how much is used of each number that it has, and how often something was
    refused."""
    return [
        {
            "team": quotas_in_words(team),
            "shares": {unit: [used, limit] for unit, used, limit in zip(UNITS, used_up, limits, strict=True) if limit},
            "refusals": refusals,
        }
        for team, limits, used_up, refusals in rows
    ]


def _member(name: str, answer: Answer, address: str, last_index: int) -> dict[str, Any]:
    if not has_answered(answer):
        return {"id": name, "address": address, "role": "unreachable", "why": answer["unreachable"]}
    return {
        "id": name,
        "address": address,
        "role": answer["role"],
        "why": answer.get("failure"),
        "lag": last_index - answer["last_index"] if "last_index" in answer else None,
        "flush_ms": answer["flushes"]["p99_ns"] / 1e6 if "flushes" in answer else None,
        "free_bytes": answer.get("free_bytes"),
        "memory_bytes": answer.get("memory_bytes"),
        "snapshot_ms": answer.get("snapshot_ms") if answer.get("snapshot_index") else None,
        "clients": answer.get("clients"),
    }
