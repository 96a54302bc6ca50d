"""Pure functions that compare the members' state hashes, and choose whose state wins if they differ.

Source: protocol §8.10; docs/decisions/0014-states-are-compared-while-the-cluster-runs.md.
"""

from collections.abc import Collection, Mapping, Sequence
from hashlib import blake2b

from msgspec import Struct
from msgspec.structs import replace

from copycat.raft.core.membership_log import quorum_size
from copycat.raft.machine.snapshot import Section
from copycat.raft.protocol.status import DIGEST_BYTES, NOT_HASHED, SectionHashes, StateReport

SECTIONS_WITH_USERS_VALUES = frozenset(
    {Section.SESSIONS, Section.TIMERS, Section.REMAINING_MACHINES, Section.RECENT_EVENTS}
)
"""The sections, besides a resource's own, that can hold values of a user-defined state machine."""


class Comparison(Struct, kw_only=True):
    """The result of comparing the state hashes that the members reported for one log index.

    Each member reports one hash per *section* of its state, such as a resource or the sessions.

    Attributes:
        agreeing_quorum: The members that have equal states and form a quorum. It is empty if there is no such quorum.
        differing_hashes_by_member: The sections in which each member differs from the quorum. Each section comes with
            the quorum's hash, or with `NOT_HASHED` if the quorum has no such section.
        is_quorum_impossible: Whether no quorum can agree, even if all remaining voters report.
        member_groups_by_state: The members grouped by equal state. The group with the most voters comes first.
    """

    agreeing_quorum: Sequence[str]
    differing_hashes_by_member: Mapping[str, SectionHashes]
    is_quorum_impossible: bool
    member_groups_by_state: Sequence[Sequence[str]]


def choose_winners(
    comparison: Comparison, *, leader: str, voters: Sequence[str], unedited: Collection[str], marked: Collection[str]
) -> list[str]:
    """Choose the members whose state may replace that of the others.

    Args:
        comparison: A comparison that includes the leader.
        unedited: The members whose code is no new release, if they are a quorum.
        marked: The members that have repeated calls with other code than their callers' results came from. The leader
            is not among them.

    Returns:
        `[leader]` if the leader's state wins. Other voters if one of them must lead first, because only a leader sends
        snapshots. An empty list if more members must report.
    """
    quorum = [each for each in comparison.agreeing_quorum if each in voters]
    groups = comparison.member_groups_by_state
    differing = {each for group in groups if leader not in group for each in group}
    # Without regular checks, only marked members report, so no quorum would ever decide on a marked learner.
    opponents = differing.intersection(voters) or differing
    if opponents and opponents <= {*marked}:
        return [leader]
    if not quorum and not comparison.is_quorum_impossible:
        return []
    # A quorum with equal states wins. If no quorum can agree, every voter that has reported is a candidate.
    reporters = [each for group in groups for each in group if each in voters and each not in marked]
    candidates = [each for each in quorum if each not in marked] or reporters
    # While a quorum runs unedited code, only those members may win, because edited code may be a bad release. An equal
    # hash does not prove an edited member right, because checks skip the resources whose fields were edited.
    # Marked members lack results that only the other code has.
    if _count_voters({*unedited} - {*marked}, voters) >= quorum_size(len(voters)):
        candidates = [each for each in candidates if each in unedited]
    return [leader] if leader in candidates else candidates


def with_lineages(reports: Mapping[str, StateReport], leader: str, exempt: Collection[str]) -> dict[str, StateReport]:
    """Return `reports` with different hashes for each resource whose skipped data may differ because of an edit.

    A member cannot add the lineage to its own hash, because a query may have cached an object only there.

    Args:
        exempt: The members that count as having the lineages of `leader`.
    """
    sources = {name: reports.get(leader, each) if name in exempt else each for name, each in reports.items()}
    types = {name: ids for report in reports.values() for name, ids in report.sections_by_type.items()}
    edited = [name for name in types if len({each.lineages.get(name) for each in sources.values()}) > 1]
    # With different compilers, equal code has different digests, so the repairs would never end.
    if not edited or len({each.compiler for each in sources.values()}) > 1:
        return dict(reports)
    # A repair would lose the unsafe state, which a replay rebuilds. A mere suspicion does not justify that.
    if any(each.has_unsafe_state for each in reports.values()):
        return dict(reports)
    hashes = {member: dict(report.hashes) for member, report in reports.items()}
    partial = {
        name: {*unhashed_sections({name: each.hashes}), *each.partial_sections} for name, each in reports.items()
    }
    for name in edited:
        lineages = {member: each.lineages.get(name, b"") for member, each in sources.items()}
        for section in types[name]:
            # If a member has skipped no data, its hash and its checksum decide for all members that share its lineage.
            checksums = {
                lineages[member]: b"%d" % reports[member].detail_checksums.get(section, 0)
                for member in sorted(reports)
                if section not in partial[member] and member not in exempt
            }
            for member, lineage in lineages.items():
                digest = hashes[member].get(section)
                stays_unhashed = digest == NOT_HASHED and lineage in checksums
                if digest is not None and not stays_unhashed:
                    data = digest + checksums.get(lineage, lineage)
                    hashes[member][section] = blake2b(data, digest_size=DIGEST_BYTES).digest()
    return {member: replace(report, hashes=[*hashes[member].items()]) for member, report in reports.items()}


def comparable_hashes(reports: Mapping[str, StateReport]) -> dict[str, SectionHashes]:
    """Return each member's hashes, without those of the types whose record classes differ between the members.

    That happens during a deployment that adds a field. The hashes cannot simply omit fields that have their default
    value, because a default such as `date.today()` differs between processes.
    """
    digests: dict[tuple[str, str], bytes] = {}
    skipped = set[int]()
    for report in reports.values():
        for type_name, layouts in report.layouts.items():
            for name, digest in layouts.items():
                first_digest = digests.setdefault((type_name, name), digest)
                if digest != first_digest:
                    skipped.update(SECTIONS_WITH_USERS_VALUES, report.sections_by_type.get(type_name, ()))
    return {member: without_sections(report.hashes, skipped) for member, report in reports.items()}


def differing_builtin_sections(own: StateReport, found: Collection[int]) -> list[int]:
    """Return the ids of the built-in resources whose state has diverged on another member.

    `own` is this member's report of a state check, and `found` lists the sections whose hashes differ from it.
    """
    ignored = users_sections(own)
    # All timers share one counter, which is in the clock's section. One more timer of a user's class therefore
    # renumbers the later timers of built-in resources, without changing their data.
    if Section.CLOCK in found:
        ignored.update(own.sections_with_timers)
    return [each for each in found if each >= 0 and each not in ignored]  # only resources have non-negative ids


def users_sections(report: StateReport) -> set[int]:
    return {section for sections in report.sections_by_type.values() for section in sections}


def is_explained_by_edit(known: Mapping[str, StateReport], hashes: Mapping[str, SectionHashes]) -> bool:
    """Return whether the members have run different code for a user's resource whose hashes differ.

    If only other sections differ, such as the timers, an edit of any user's class counts as the explanation.
    """
    types = {name: ids for report in known.values() for name, ids in report.sections_by_type.items()}
    found = {*differing_sections(hashes)}
    suspects = {name for name, ids in types.items() if found.intersection(ids)} or {*types}
    return any(suspects.intersection(report.edited_types) for report in known.values())


def without_sections(hashes: SectionHashes, skipped: set[int]) -> SectionHashes:
    """Return `hashes` with `NOT_HASHED` for the skipped sections, so that comparisons ignore those sections."""
    return (
        [(section, NOT_HASHED if section in skipped else digest) for section, digest in hashes] if skipped else hashes
    )


def compare_state_hashes(reports: Mapping[str, SectionHashes], voters: Sequence[str]) -> Comparison:
    """Compare the state hashes in `reports`, which must not be empty, and find out whether a quorum agrees."""
    groups = _group_by_state(reports, voters)
    first = groups[0]
    votes = _count_voters(groups[0], voters)
    if votes >= quorum_size(len(voters)):
        others = [member for group in groups[1:] for member in group]
        theirs = reports[first[0]]
        left_out = unhashed_sections(reports)
        return Comparison(
            agreeing_quorum=first,
            differing_hashes_by_member={member: differences(reports[member], theirs, left_out) for member in others},
            is_quorum_impossible=False,
            member_groups_by_state=groups,
        )
    # No verdict is reached while the voters that have not reported could still complete a quorum.
    missing = sum(voter not in reports for voter in voters)
    cannot_reach_quorum = votes + missing < quorum_size(len(voters))
    return Comparison(
        agreeing_quorum=(),
        differing_hashes_by_member={},
        is_quorum_impossible=cannot_reach_quorum,
        member_groups_by_state=groups,
    )


def differences(own: SectionHashes, theirs: SectionHashes, left_out: frozenset[int]) -> SectionHashes:
    """Compare two members' state hashes, and return the sections (parts of the state) that differ.

    The result is a list of (section, hash in `theirs`) pairs. Sections in `left_out` are ignored.
    """
    ours = dict(own)
    others = dict(theirs)
    return [
        (section, others.get(section, NOT_HASHED))
        for section in dict.fromkeys([*ours, *others])
        if section not in left_out and ours.get(section) != others.get(section)
    ]


def differing_sections(reports: Mapping[str, SectionHashes]) -> list[int]:
    """Return the ids of the sections (parts of the state) whose hashes differ between any two `reports`."""
    first, *others = reports.values()
    left_out = unhashed_sections(reports)
    found = [section for other in others for section, _ in differences(first, other, left_out)]
    return list(dict.fromkeys(found))


def unhashed_sections(reports: Mapping[str, SectionHashes]) -> frozenset[int]:
    """Return the ids of the sections (parts of the state) that at least one member could not hash."""
    return frozenset(section for hashes in reports.values() for section, digest in hashes if digest == NOT_HASHED)


def _group_by_state(reports: Mapping[str, SectionHashes], voters: Sequence[str]) -> list[list[str]]:
    first = next(iter(reports.values()))
    if all(hashes == first for hashes in reports.values()):
        return [sorted(reports)]
    found: dict[tuple[tuple[int, bytes], ...], list[str]] = {}
    left_out = unhashed_sections(reports)
    for member in sorted(reports):
        seen = tuple(each for each in reports[member] if each[0] not in left_out)
        found.setdefault(seen, []).append(member)
    return sorted(found.values(), key=lambda group: -_count_voters(group, voters))


def _count_voters(group: Collection[str], voters: Sequence[str]) -> int:
    return sum(member in voters for member in group)
