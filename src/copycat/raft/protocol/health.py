"""The health of a member, as servers report it and clients read it."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypedDict


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """A problem with a member, or with the cluster as that member sees it.

    Attributes:
        name: A stable identifier, such as "slow_disk".
        text: A human-readable description.
        todo: The recommended action.
        runbook: The section of the documentation that has more details.
        since_ms: When the problem started, in milliseconds since 1970.
        seems_over: Whether the problem has cleared. It stays listed for a while in case it recurs.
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
        live: False only if restarting the process would help. It stays true while other members are unavailable.
        ready: Whether this process can serve reads and writes.
        why_not: The reason why `live` or `ready` is false.
        problems: The current problems, most severe first.
    """

    live: bool
    ready: bool
    why_not: str | None = None
    problems: list[Problem] = field(default_factory=list)

    @classmethod
    def of(cls, status: Mapping[str, Any]) -> "Health":
        """Derive a client program's health from the `status` of the server that it uses.

        The status may come from another release, or contain only the fields that every caller may see. `live` is always
        true, because restarting the client cannot fix the server.
        """
        why_not = status.get("why_not_ready", None if status["leader"] else "no leader is known")
        known = Problem.__dataclass_fields__
        problems = [
            Problem(**{name: value for name, value in each.items() if name in known})
            for each in status.get("problems", ())
        ]
        return cls(live=True, ready=why_not is None, why_not=why_not, problems=problems)


class ProblemFields(TypedDict):
    """A `Problem` as a dict of plain values."""

    name: str
    member: str
    text: str
    todo: str
    runbook: str
    since_ms: int
    seems_over: bool


class IncidentFields(TypedDict):
    """A past incident in a member's status, as a dict of plain values."""

    time_ms: int
    name: str
    text: str
    member: str


class ClusterStatus(TypedDict):
    """The dict that `Copycat.status` returns, with the fields of `copycat.raft.Status`.

    If permissions are on, users without the right to administer get only `id`, `role`, `term` and `leader`. Servers of
    earlier releases omit the fields that they do not have.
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
    level_wait_ms: int
    level_after_ms: int
    level_wait_reset_by: str
    held_back: dict[str, list[str]]
    sessions: int
    clients: int
    flushes: dict[str, int]
    protocol_errors: int
    certificate_until: str | None
    certificate_problem: str | None
    connections_unnamed: int
    permissions: str | None
    failure: str | None
    why_not_ready: str | None
    problems: list[ProblemFields]
    incidents: list[IncidentFields]


def merge_problem_texts(texts: Iterable[str]) -> str:
    """Join several members' descriptions of one problem, omitting duplicates and repetitions of the leading label."""
    first, *others = dict.fromkeys(texts)
    label = f"{first.partition(': ')[0]}: "
    return "; ".join([first, *(each.removeprefix(label) for each in others)])
