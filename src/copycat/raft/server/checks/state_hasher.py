"""Computes the hashes that one member reports in a state check. See `state_checks`.

Source: protocol §8.10.
"""

import contextlib
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain, islice

import msgspec

from copycat.errors import ProtocolError, SnapshotError
from copycat.io.msgpack import EXACT_VALUE_PREFIX
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.snapshot import (
    Section,
    SectionRecords,
    SnapshotRecordKind,
    SuppliedRecords,
    comparison_omits_defaults,
    sections,
)
from copycat.raft.machine.tables import Steps, run_to_completion, state_part_attribute_names
from copycat.raft.protocol.entries import RECORD_PENDING, SnapshotRecord
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.state_machine import StatePart
from copycat.raft.protocol.status import (
    DIGEST_BYTES,
    NOT_HASHED,
    AttributeHash,
    SectionHashes,
    StateReport,
)
from copycat.raft.protocol.wire import (
    decode_results,
    encode_record_in_pieces,
    encode_results,
)
from copycat.raft.server.checks.state_comparison import (
    SECTIONS_WITH_USERS_VALUES,
    without_sections,
)

HASH_FORMAT = 1
"""The version of the state hashing scheme. Hashes of different versions cannot be compared."""

HASH_FORMAT_WITHOUT_DEFAULTS = 2
"""The version of the state hashing scheme that skips every field that has its default value.

Suppose that a rolling upgrade adds a field to a class. With this scheme, old and new members have equal hashes until a
command sets the new field. The cluster uses this version once every member supports it. From `Level.EXACT_STATE` on,
users' state is hashed with all fields instead: see `comparable_hashes`.
"""

HASH_CHUNK_BYTES = 64 << 10
RECORD_OVERHEAD_BYTES = 64  # the fixed cost of a record, counted towards the chunk size
SECTIONS_MAX = 50_000  # keeps a report far below the maximum frame size
HASHED_ATTRIBUTES_MAX = 1000  # for the same reason

HashChunk = list[tuple[int, bytes | None]]
"""A piece of the replicated state to hash, as a list of (section id, encoded record) pairs.

A section is a part of the state that gets its own hash, such as one resource or the sessions. None in place of a record
means that the rest of the section could not be encoded.
"""


class StateHasher:
    """Hashes the replicated state incrementally, while commands continue to be applied.

    Each *section* of the state gets its own hash. A section is a resource, or a built-in part such as the sessions or
    the timers.

    To use a hasher:

    1. Create it between two log blocks, directly or with `capture_incrementally`. This captures the executor's state.
    2. Iterate over `pieces` on the event loop, to encode the state in chunks.
    3. Pass each chunk to `add`. Any one thread may make these calls.
    4. Call `hashes` or `report` for the result.

    Args:
        previous_index: The index of the previous state check that this process has applied, or 0.
    """

    def __init__(
        self, executor: LogExecutor, section_views: Iterable[SectionRecords] | None = None, previous_index: int = 0
    ) -> None:
        self.index = executor.applied_index
        self.format = HASH_FORMAT_WITHOUT_DEFAULTS if comparison_omits_defaults(executor) else HASH_FORMAT
        self._sections = iter(run_to_completion(sections(executor)) if section_views is None else section_views)
        self._digests: dict[int, bytes] = {}
        self._section: int | None = None
        self._hash = blake2b(digest_size=DIGEST_BYTES)
        self._is_section_complete = True
        self.attributes: list[AttributeHash] = []
        self._sections_with_attribute_hashes = _sections_with_attributes(executor)
        self._layouts: dict[str, dict[str, bytes]] = {}
        self._sections_by_type: dict[str, list[int]] = {}
        self._sections_with_timers: list[int] = []
        self._lineages = dict(executor.context.lineages.by_type) if executor.context.has_level(Level.LINEAGES) else {}
        self._compiler = executor.context.lineages.compiler
        self._is_marked = executor.context.lineages.edited_index > 0
        self._partial_sections = set[int]()
        self._detail_checksums: dict[int, int] = {}
        self._incomparable_sections = set[int]()  # their bytes may differ between members that have the same data
        self._inherited_index = executor.context.inherited_index
        if executor.context.has_level(Level.EXACT_STATE):
            self._describe_user_types(executor)
            self._capture_recent_events(executor, previous_index)
        else:
            for target, host in executor.context.user_defined_hosts.items():
                if host.user_state is not None and host.user_state.may_be_converted:
                    self._incomparable_sections.update(SECTIONS_WITH_USERS_VALUES, [target])

    def _describe_user_types(self, executor: LogExecutor) -> None:
        for target, host in islice(executor.context.user_defined_hosts.items(), SECTIONS_MAX):
            name = f"{host.machine.type_name} {host.machine.type_version}"
            if name not in self._layouts and host.user_state is not None:
                self._layouts[name] = host.user_state.layouts()
            self._sections_by_type.setdefault(name, []).append(target)
        if self._sections_by_type:
            self._sections_with_timers = sorted(executor.context.timers.machine_ids())[:SECTIONS_MAX]

    def _capture_recent_events(self, executor: LogExecutor, previous_index: int) -> None:
        """Add a section with the events since the previous check.

        Older events are left out, because an earlier release of the user's class may have encoded them.
        """
        streams = []
        for target, host in executor.context.user_defined_hosts.items():
            for name in sorted(state_part_attribute_names(type(host.machine))):  # type: ignore[arg-type]  # hashable
                part = getattr(host.machine, name, None)
                if isinstance(part, StatePart):
                    streams.append((target, part._events_after(previous_index)))
        if previous_index < self._inherited_index or any(events is None for _, events in streams):
            self._incomparable_sections.add(Section.RECENT_EVENTS)
        if any(events != [] for _, events in streams):
            records = (
                [SnapshotRecordKind.PART, target, self._normalize(Section.RECENT_EVENTS, event)]
                for target, events in streams
                for event in ([b""] if events is None else events)
            )
            self._sections = chain(self._sections, [(Section.RECENT_EVENTS, records)])

    def _comparable_session_record(self, record: SnapshotRecord) -> SnapshotRecord:
        # Exception messages in the stored command results are not hashed. They may differ between otherwise equal
        # replicas, for example by a memory address or by the wording of another Python version.
        record = _strip_error_messages(record)
        if not self._layouts or record[0] not in (SnapshotRecordKind.RUN, SnapshotRecordKind.EVENTS):
            return record
        is_run = record[0] == SnapshotRecordKind.RUN
        if record[3 if is_run else 1] <= self._inherited_index:  # another release of the class may have encoded it
            self._incomparable_sections.add(Section.SESSIONS)
        digest = blake2b(digest_size=DIGEST_BYTES)
        for each in record[-1:] if is_run else record[-1]:
            digest.update(self._normalize(Section.SESSIONS, bytes(each)))
        return [*record[:-1], digest.digest()]

    def _normalize(self, section: int, data: bytes) -> bytes:
        from copycat.io.exact.comparable import normalize_encoded

        if EXACT_VALUE_PREFIX in data:  # a member with other validators may have used the ordinary encoding
            self._incomparable_sections.add(section)
        return normalize_encoded(data)

    @classmethod
    def capture_incrementally(
        cls, executor: LogExecutor, previous_index: int = 0, supply: Steps[SuppliedRecords] | None = None
    ) -> Steps["StateHasher"]:
        """Create a hasher by capturing the state in steps. No entry may be applied until the generator finishes."""
        return cls(executor, (yield from sections(executor, supply)), previous_index)

    def pieces(self) -> Iterator[HashChunk]:
        """Yield the captured state in chunks for `add`, encoding each chunk on demand.

        Any exception from this generator halts the member.
        """
        chunk: HashChunk = []
        size = taken = 0
        for section, records in self._sections:
            if section >= 0:
                taken += 1
            name = (
                section
                if taken <= SECTIONS_MAX or section == Section.RECENT_EVENTS
                else int(Section.REMAINING_MACHINES)
            )
            try:
                for record in records:
                    if record is RECORD_PENDING:
                        yield chunk
                        chunk = []
                        size = 0
                        continue
                    if record[0] == SnapshotRecordKind.OMISSIONS:
                        self._note_omissions(name, *record[1:])
                        continue
                    is_session = section == Section.SESSIONS
                    for data in encode_record_in_pieces(
                        self._comparable_session_record(record) if is_session else record
                    ):
                        chunk.append((name, data))
                        size += len(data) + RECORD_OVERHEAD_BYTES
                        if size >= HASH_CHUNK_BYTES:
                            yield chunk
                            chunk = []
                            size = 0
            except SnapshotError:
                chunk.append((name, None))
        yield chunk

    def _note_omissions(self, section: int, has_skipped_data: bool, checksum: int) -> None:
        if has_skipped_data:
            self._partial_sections.add(section)
        elif checksum:
            self._detail_checksums[section] = checksum

    def add(self, chunk: HashChunk) -> None:
        """Add the next chunk from `pieces` to the running hashes."""
        for section, data in chunk:
            if section != self._section:
                self._end_section()
                self._section = section
            if data is None:
                self._is_section_complete = False
            else:
                self._hash.update(data)
                if section in self._sections_with_attribute_hashes:
                    self._add_attribute(section, data)

    def _add_attribute(self, section: int, data: bytes) -> None:
        kind, *rest = msgspec.msgpack.decode(data)
        if kind == SnapshotRecordKind.PART and len(self.attributes) < HASHED_ATTRIBUTES_MAX:
            name, value = msgspec.msgpack.decode(rest[0])
            self.attributes.append((section, name, blake2b(value, digest_size=DIGEST_BYTES).digest()))

    def hashes(self) -> SectionHashes:
        """Return the hash of each non-empty section (part of the state). Call this after adding all chunks."""
        self._end_section()
        return list(self._digests.items())

    def report(self) -> StateReport:
        """Return this member's report for the leader. Call this after adding all chunks."""
        hashes = without_sections(self.hashes(), self._incomparable_sections)
        return StateReport(
            self.index,
            self.format,
            hashes,
            self.attributes,
            self._layouts,
            self._sections_by_type,
            sections_with_timers=self._sections_with_timers,
            lineages=self._lineages,
            partial_sections=sorted(self._partial_sections),
            compiler=self._compiler,
            detail_checksums=self._detail_checksums,
            is_marked=self._is_marked,
        )

    def _end_section(self) -> None:
        if self._section is not None:
            self._digests[self._section] = self._hash.digest() if self._is_section_complete else NOT_HASHED
        self._section = None
        self._is_section_complete = True
        self._hash = blake2b(digest_size=DIGEST_BYTES)


def _sections_with_attributes(executor: LogExecutor) -> frozenset[int]:
    """Return the ids of the user-defined state machines that store their state in annotated attributes."""
    found = set[int]()
    for section, host in executor.context.user_defined_hosts.items():
        with contextlib.suppress(SnapshotError):
            if host.uses_default_snapshot:
                found.add(section)
    return frozenset(found)


def _strip_error_messages(record: SnapshotRecord) -> SnapshotRecord:
    """Return a state record with the exception messages removed from any command results that it contains."""
    if record[0] != SnapshotRecordKind.RUN:
        return record
    try:
        results = decode_results(record[-1])
    except ProtocolError:
        return record
    if not any(type(result) is OperationFailure for result in results):
        return record
    kept = [
        OperationFailure(result.kind, "", result.outcome) if type(result) is OperationFailure else result
        for result in results
    ]
    return [*record[:-1], encode_results(kept, True)]
