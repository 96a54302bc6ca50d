"""Tracks which members run edited code of users' classes.

The log records the schemas that all members last had in common, and the leader's code digests. Below
`Level.RELEASE_1_0`, it records the last common digests instead. Each member announces its own in the handshake. Code
that differs from the record counts as *edited*. Digests miss some edits, such as those in libraries.

Source: protocol §8.10.
"""

from collections.abc import Mapping

from copycat.raft.core.membership_log import quorum_size
from copycat.raft.protocol.entries import SCHEMA_PREFIX, Capability, schema_digest_capability
from copycat.raft.protocol.levels import Level
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
from copycat.util.class_edits import CODE_SUFFIX


class CodeEdits:
    """What one member knows about the code that has computed the cluster's state.

    Attributes:
        verified_index: The latest check at which this member agreed with a quorum, and no user's resource was skipped.
    """

    def __init__(self, driver: Driver, identity: Identity) -> None:
        self.verified_index = 0
        self._driver = driver
        self._identity = identity
        self._last_index_at_start = driver.raft.log.last_index
        self._other_code_term = 0  # the latest term since `verified_index` whose leader ran other code, or 0
        self._edit_indices: dict[str, int] = {}  # by type: the end of the log when other code was last seen
        self._earlier_code: Mapping[Capability, str] = {}  # the latest recorded code that differed from this member's
        self._note_edits()

    @property
    def has_marks(self) -> bool:
        """Whether the feature level marks the members that repeat calls with edited code."""
        return self._driver.executor.context.has_level(Level.RELEASE_1_0)

    @property
    def knows_all_voters(self) -> bool:
        return all(each in self._identity.announced_types for each in self._driver.raft.other_voters)

    def edited_types(self) -> list[str]:
        """Return the resource types whose code here differs from that in the log or on a peer.

        Only differences since `verified_index` count.
        """
        self._note_edits()
        return [name for name, index in self._edit_indices.items() if index >= self.verified_index]

    def _note_edits(self) -> None:
        recorded = self._recorded_schemas()
        if recorded != self._driver.executor.machines.schemas and not self._awaits_common_schemas(recorded):
            self._earlier_code = recorded
        announcements = self._identity.announced_types.values()
        for key, own in self._driver.executor.machines.schemas.items():
            name = key[0].removesuffix(CODE_SUFFIX)
            version = key[1]
            digest = schema_digest_capability(key, own)
            peer_differs = any((name, version) in types and digest not in types for types in announcements)
            if peer_differs or recorded[key] != own:
                self._edit_indices[f"{name} {version}"] = self._driver.raft.log.last_index

    def _awaits_common_schemas(self, recorded: Mapping[Capability, str]) -> bool:
        """Return whether the log has this member's code already, beside the schemas of the earlier code."""
        own = self._driver.executor.machines.schemas
        return self.has_marks and all(recorded[key] == own[key] for key in own if key[0].endswith(CODE_SUFFIX))

    def _recorded_schemas(self) -> dict[Capability, str]:
        """Return the log's schema for each of this member's types, or the member's own schema if the log has none."""
        executor = self._driver.executor
        return {key: executor.context.schemas.get(key) or own for key, own in executor.machines.schemas.items()}

    def runs_same_code(self, member: str) -> bool:
        """Return whether `member` runs this member's code, as far as is known."""
        return self._announces(member, self._driver.executor.machines.schemas)

    def runs_recorded_code(self, member: str) -> bool:
        """Return whether `member`, which may be this member, runs unedited code, as far as is known."""
        executor = self._driver.executor
        if member == self._driver.raft.member_id:
            return self._recorded_schemas() == executor.machines.schemas
        return self._announces(member, executor.context.schemas)

    def awaits_update(self, member: str) -> bool:
        """Return whether `member` still runs the earlier code, while a quorum runs this member's edited code."""
        voters = self._driver.raft.voters
        has_quorum = sum(map(self.runs_same_code, voters)) >= quorum_size(len(voters))
        runs_earlier_code = bool(self._earlier_code) and self._announces(member, self._earlier_code)
        return has_quorum and runs_earlier_code and not self.runs_same_code(member)

    def unedited_voters(self) -> list[str]:
        """Return the voters that run the established code: at level 35 the majority's, and below it the log's."""
        if self.has_marks:
            return max(self._voters_by_code(), key=len, default=[])
        return [*filter(self.runs_recorded_code, self._driver.raft.voters)]

    def due_successors(self, leader: str) -> list[str]:
        """Return a quorum of voters with one code, if `leader` is the last voter with another code. Otherwise []."""
        if not self.has_marks or not self._driver.executor.context.user_defined_hosts or not self.knows_all_voters:
            return []
        groups = self._voters_by_code()
        largest = max(groups, key=len, default=[])
        has_quorum = len(largest) >= quorum_size(len(self._driver.raft.voters))
        return largest if has_quorum and [leader] in groups and leader not in largest else []

    def _voters_by_code(self) -> list[list[str]]:
        """Group the voters by the digests that they have announced."""
        identity = self._identity
        announced = {**identity.announced_types, identity.member.id: identity.types}
        groups: dict[frozenset[Capability], list[str]] = {}
        for voter in self._driver.raft.voters:
            if digests := frozenset(each for each in announced.get(voter, ()) if each[0].startswith(SCHEMA_PREFIX)):
                groups.setdefault(digests, []).append(voter)
        return [*groups.values()]

    def _announces(self, member: str, schemas: Mapping[Capability, str]) -> bool:
        """Return whether `member` has announced the digests of all `schemas`, or has announced nothing yet."""
        types = self._identity.announced_types.get(member)
        return types is None or all(
            schema_digest_capability(key, text) in types for key, text in schemas.items() if text
        )

    def has_only_unedited_results(self) -> bool:
        """Return whether this member, and every leader that it has seen, ran unedited code since `verified_index`.

        This stands in for marks while the feature level has none.
        """
        own = self._driver.raft.member_id
        start = self._identity.starts.get(own)
        # The previous process may have run any code, such as a bad release that was then rolled back.
        has_restarted = start is not None and start.number > 1 and self.verified_index <= self._last_index_at_start
        return not has_restarted and not self._other_code_term and self.runs_recorded_code(own)

    def on_leader_known(self, leader: str) -> None:
        if not self.runs_same_code(leader):
            self._other_code_term = self._driver.raft.term

    def on_state_verified(self, index: int, term: int) -> None:
        self.verified_index = index
        if term > self._other_code_term:
            self._other_code_term = 0
