"""The health of a member, as servers report it and clients read it."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypedDict


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """Something wrong with a member, or with its cluster as that member sees it.

    Attributes:
        name: a fixed word, such as "slow_disk".
        text: what is wrong, for people.
        todo: what to do about it.
        runbook: the part of the docs that has more.
        since_ms: when it began, in milliseconds since 1970.
        seems_over: it is gone, and is kept for a while in case it returns.
    """

    name: str
    member: str
    text: str
    todo: str
    runbook: str
    since_ms: int
    seems_over: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The health of a process, for supervisors and load balancers.

    Attributes:
        live: a restart would not help. This stays true while other members are missing.
        ready: this process can serve reads and writes.
        why_not: the reason when `live` or `ready` is false.
        problems: what is wrong, the worst first.
    """

    live: bool
    ready: bool
    why_not: str | None = None
    problems: list[Problem] = field(default_factory=list)

    @classmethod
    def of(cls, status: Mapping[str, Any]) -> "Health":
        """Return the health of a program that goes by the server that says this of itself. That may be of another
        release, or tell only what every caller may know. Whatever is wrong there, this program lives."""
        why_not = status.get("why_not_ready", None if status["leader"] else "no leader is known")
        known = Problem.__dataclass_fields__
        problems = [
            Problem(**{name: value for name, value in each.items() if name in known})
            for each in status.get("problems", ())
        ]
        return cls(live=True, ready=why_not is None, why_not=why_not, problems=problems)


class ProblemFields(TypedDict):
    """A `Problem` as plain values."""

    name: str
    member: str
    text: str
    todo: str
    runbook: str
    since_ms: int
    seems_over: bool


class IncidentFields(TypedDict):
    """Something that has happened, as plain values."""

    time_ms: int
    name: str
    text: str
    member: str


class ClusterStatus(TypedDict):
    """The dict of `Copycat.status`, with the fields of `copycat.raft.Status`.

    Where permissions are on, users who may not administer get only `id`, `role`, `term` and `leader`. Servers of
    earlier releases leave out the fields that they do not have.
    """

    id: str
    release: str
    role: str
    term: int
    leader: str | None
    why_no_leader: str | None
    cluster_id: str
    members: dict[str, str]
    passive: list[str]
    unreachable: dict[str, str]
    removed: list[str]
    commit_index: int
    applied_index: int
    last_index: int
    durable_index: int
    first_index: int
    snapshot_index: int
    snapshot_ms: int
    snapshot_problem: str | None
    free_bytes: int | None
    space_problem: str | None
    memory_bytes: int | None
    memory_problem: str | None
    checked_index: int
    check_problem: str | None
    levels: dict[str, int]
    levels_known: dict[str, int]
    level_max: int
    sessions: int
    clients: int
    flushes: dict[str, int]
    protocol_errors: int
    certificate_until: str | None
    certificate_problem: str | None
    connections_unnamed: int
    failure: str | None
    why_not_ready: str | None
    problems: list[ProblemFields]
    incidents: list[IncidentFields]


def said_together(texts: Iterable[str]) -> str:
    """Join what several members say of one problem into one sentence: each thing once, and the words in front of it,
    too."""
    first, *others = dict.fromkeys(texts)
    label = f"{first.partition(': ')[0]}: "
    return "; ".join([first, *(each.removeprefix(label) for each in others)])
