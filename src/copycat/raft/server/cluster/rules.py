"""Tracks whether a member has the current access rules: the mode, the grants, and the revoked certificates.

The rules are part of the replicated state, so they may be stale on a member that lags. A member may lag after joining,
restarting or running out of disk space.

Before a lagging member makes an access decision, it asks the leader for the log index of the latest rule change. Once
the member has applied that index, its rules are current, even if it still lacks later entries.

After a restart, there may be no leader to ask. The member then checks its own log, and trusts its rules if no unapplied
entry takes a permission away.

Source: protocol §5.10.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from copycat.errors import NoLeaderError, StorageError
from copycat.io.storage.record import Block
from copycat.io.transport.transport import Principal, Role, certificate_names
from copycat.raft.core.leader import Leader
from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import Recovering
from copycat.raft.machine.access import ACCESS_TARGET_ID, PERMISSION_CHANGING_COMMANDS
from copycat.raft.protocol.entries import BlockKind, ItemKind, iterate_items
from copycat.raft.protocol.members import decode_configuration
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.rights import MEMBER_PREFIX, AdminCommand, Caller
from copycat.raft.protocol.wire import HEADER_ANSWER, HEADER_QUERY, Tag, encode_operations, unpack
from copycat.raft.server.cluster.membership import ids_of_removed_members
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity

RULES_QUERY_ROUTE_ID: Final = 0
"""The route id that marks a follower's own query to the leader for the latest change of the access rules.

A route id normally identifies the client connection for which a follower forwards a request. Those ids are above 0.
"""

RULES_QUERY_RETRY_SECONDS: Final = 0.2
"""How often a member resends its query to the leader for the latest change of the access rules.

A query can be lost when the leader changes or the connection breaks.
"""

POLL_INTERVAL_SECONDS: Final = 0.01

SEARCH_CHUNK_BYTES: Final = 256 << 10
"""The number of log bytes that are searched for rule changes in one event-loop iteration."""

_ACCESS_RESTRICTING_COMMANDS: Final = PERMISSION_CHANGING_COMMANDS - {AdminCommand.GRANT, AdminCommand.OPEN_ETCD}
"""The admin commands that can take away a caller's access to the status or the metrics."""

_ENCODED_NO_OP_QUERY: Final = encode_operations([[ACCESS_TARGET_ID, 0, 0]])  # no operation reaches this target


class AccessRulesTracker:
    """Determines whether a member has applied the current access rules. Use it on the member's event loop.

    Args:
        driver: The member's driver.
        send_to_leader: Sends a QUERY frame to the leader, and returns False if no leader is reachable. The response
            must be passed to `handle_response`.
    """

    def __init__(self, driver: Driver, send_to_leader: Callable[[bytes], bool]) -> None:
        self._driver = driver
        self._send_to_leader = send_to_leader
        # None until the member was up to date once, or a leader has responded.
        self._required_rules_index: int | None = None
        # Start above the request ids of earlier runs, whose responses may still arrive.
        self._last_request_id = driver.now_ms() * 1000
        self._pending_responses: dict[int, asyncio.Future[int]] = {}
        raft = driver.raft
        # The configuration entry that adds a member follows all entries that were committed before the member joined.
        self._was_caught_up_before_restart = raft.membership.index > 0 and raft.member_id in raft.membership.members
        # The index and chain checksum up to which the log is known to contain no restriction.
        self._last_searched_log_position: tuple[int, int | None] = (0, None)

    def check_state_up_to_date(self) -> bool:
        """Return whether the member's replicated state is up to date. This may be called from any thread."""
        if not self._driver.is_state_up_to_date():
            return False
        if self._required_rules_index is None:
            # Record that the member has had current access rules at least once since it started.
            self._required_rules_index = 0
        return True

    @property
    def has_current_rules(self) -> bool:
        """Whether this member has applied the latest known change of the access rules.

        After startup, this is false until the member either catches up or learns the latest change from the leader.
        """
        if self.check_state_up_to_date():
            return True
        return (
            self._required_rules_index is not None and self._driver.executor.applied_index >= self._required_rules_index
        )

    @property
    def should_search_log_for_rules(self) -> bool:
        """Whether the member should search its own log for unapplied changes of the access rules.

        This is true after a restart, until the member catches up or a leader confirms the rules.

        It is always false for a member that has lost data or was still catching up before the restart. The log of such
        a member may lack rule changes.
        """
        return (
            self._was_caught_up_before_restart
            and self._required_rules_index is None
            and not isinstance(self._driver.raft.role, Recovering)
        )

    @property
    def has_applied_all_restrictions_in_log(self) -> bool:
        """Whether every entry in the local log that takes permissions away is known to be applied.

        This is known only after `search_log_for_restrictions` has reached the end of the log.
        """
        raft = self._driver.raft
        if not self.should_search_log_for_rules or self._last_searched_index < raft.log.last_index:
            return False
        # With no unapplied restriction in the log, the rules are no staler than if the member had been partitioned
        # instead of restarted.
        removed = tuple(decode_configuration(raft.membership.body).removed)
        return removed == ids_of_removed_members(raft) or not self._driver.executor.access.permissions_changed_index

    @property
    def _last_searched_index(self) -> int:
        index, chain = self._last_searched_log_position
        # Otherwise a leader has overwritten the searched entries.
        is_valid = chain is not None and self._driver.raft.log.checksum_at(index) == chain
        return max(index if is_valid else 0, self._driver.executor.applied_index)

    async def search_log_for_restrictions(self, seconds: float) -> None:
        """Search the unapplied log entries for an access restriction, for at most `seconds`.

        The next call continues where this call stopped.
        """
        driver = self._driver
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while driver.is_running and self._last_searched_index < driver.log.last_index and loop.time() < deadline:
            try:
                blocks = driver.log.read(self._last_searched_index + 1, driver.log.last_index, SEARCH_CHUNK_BYTES)
            except OSError, StorageError:  # the driver reports this when it applies these entries
                return
            for block in blocks:
                if self._contains_restriction(block):
                    return
                self._last_searched_log_position = (block.last_index, block.chain)
            await asyncio.sleep(0)

    def _contains_restriction(self, block: Block) -> bool:
        decode = self._driver.executor.machines.codec.decode_state
        items = iterate_items(block.body) if block.kind == BlockKind.ITEMS else ()
        return any(
            kind == ItemKind.ACCESS and decode(blob)[0] in _ACCESS_RESTRICTING_COMMANDS for kind, *_, blob in items
        )

    async def wait_for_current_rules(self, wait_seconds: float, answer_seconds: float) -> bool:
        """Wait until the member has applied every access rule change that was committed before this call.

        This asks the leader for the index of the latest change, and then waits until that index is applied.

        Args:
            wait_seconds: The timeout for finding a leader. The wait for the index to be applied has the same timeout.
            answer_seconds: The timeout for the leader's response, including any election after the query was sent.

        Returns:
            Whether the member has applied the changes in time.

        Raises:
            NoLeaderError: When no leader has responded in time.
        """
        index = await self._fetch_rules_index(wait_seconds, answer_seconds)
        # In a cluster without permissions the index is 0, so a lagging member keeps serving.
        self._required_rules_index = max(self._required_rules_index or 0, index)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_seconds
        while self._driver.executor.applied_index < index:
            if loop.time() >= deadline:
                return False
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
        return True

    async def _fetch_rules_index(self, wait_seconds: float, answer_seconds: float) -> int:
        loop = asyncio.get_running_loop()
        began = loop.time()
        seconds = wait_seconds
        self._last_request_id += 1
        request = self._last_request_id
        # The request is an ordinary linearizable query with a reserved route id.
        query = HEADER_QUERY.pack(Tag.QUERY, request, 0, 0, 0, ConsistencyLevel.LINEARIZABLE, 1) + _ENCODED_NO_OP_QUERY
        answer: asyncio.Future[int] = loop.create_future()
        self._pending_responses[request] = answer
        try:
            while not answer.done():
                is_sent = self._send_to_leader(query)
                if is_sent:
                    seconds = answer_seconds
                left = began + seconds - loop.time()
                if left <= 0:
                    raise NoLeaderError("no leader has confirmed the access rules")
                await asyncio.wait(
                    [answer], timeout=min(left, RULES_QUERY_RETRY_SECONDS if is_sent else POLL_INTERVAL_SECONDS)
                )
            return answer.result()
        finally:
            del self._pending_responses[request]

    def handle_response(self, frame: bytes) -> None:
        """Process the leader's response to a rules query. A refusal is ignored, because the query is retried.

        Raises:
            ProtocolError: When the frame is too short.
        """
        if frame[:1] == bytes([Tag.ANSWER]):
            _, request, index, _ = unpack(HEADER_ANSWER, frame)
            answer = self._pending_responses.get(request)
            if answer is not None and not answer.done():
                answer.set_result(index)


def is_removed_member(identity: Identity, caller: Caller) -> bool:
    """Return whether `caller` uses a certificate of a removed member that has no replacement, such as b.2 for b."""
    name = caller.name.removeprefix(MEMBER_PREFIX)
    if name == caller.name or not _is_name_of_removed_member(identity, name):
        return False
    return not any(map(Principal(Role.MEMBER, name, caller.serial).is_member, identity.ids))


def _is_name_of_removed_member(identity: Identity, name: str) -> bool:
    """Return whether a removed member may have had a certificate for `name`.

    The removal of b.2 counts for b, unless b is still a member. A restored cluster does not list b itself as removed.
    """
    return name in identity.removed or (
        name not in identity.ids and any(name in certificate_names(each) for each in identity.removed)
    )


def is_replaced_certificate(identity: Identity, caller: Caller, issued_at: int = 0) -> bool:
    """Return whether `caller` uses a replaced member's certificate from before its removal, and no replacement does.

    A member that was removed before a restore counts as replaced.

    Args:
        issued_at: When the certificate was issued, in seconds since 1970. The default assumes an old certificate.
    """
    name = caller.name.removeprefix(MEMBER_PREFIX)
    is_from_before_restore = name in identity.refused_until and issued_at <= identity.refused_until[name]
    if name == caller.name or not (is_from_before_restore or _is_name_of_removed_member(identity, name)):
        return False
    is_valid_for = Principal(Role.MEMBER, name, caller.serial).is_member
    in_use = [identity.certificates_in_use.get(each) for each in identity.ids if is_valid_for(each)]
    if is_from_before_restore:
        return bool(caller.serial) and caller not in in_use  # the program that embeds a member has no certificate
    if not in_use or caller in in_use:
        return False
    # The removal of b.2 counts too, because its machine may have had a renewed certificate of b.
    removals = identity.removal_times.items()
    return any(issued_at <= at and is_valid_for(each) and each in identity.removed for each, at in removals)


def may_be_replaced_certificate(identity: Identity, raft: Raft, caller: Caller, forwarder: str) -> bool:
    """Return whether the member `forwarder` may have admitted `caller` only because it has missed a removal.

    A forwarded frame does not say when its certificate was issued. The leader relies on the forwarder's check,
    but only once the forwarder has stored the latest configuration.
    """
    if not isinstance(raft.role, Leader) or not is_replaced_certificate(identity, caller):
        return False
    progress = raft.role.members.get(forwarder)
    return progress is None or progress.match_index < raft.membership.index
