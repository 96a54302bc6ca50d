"""Whether a member knows the current access rules: the mode, the grants, and the revoked certificates.

The rules are replicated state. A member that joins, catches up, has just restarted or is out of disk space has old
rules or none, and its own state cannot tell it so. Before such a member decides anything by its own rules, it asks the
leader for the index of their last change. It knows the rules once it has applied that index, however much data it
still lacks. In a cluster without permissions the index is 0, so a member that is behind keeps serving.

The question is a linearizable query on a route that no client has. A leader of an earlier release answers it like any
query, with its applied index. That index is never too low.

A restarted member that has no leader to ask searches its log instead. If that holds no restriction which the member has
not applied, it knows the rules as well as a member that was cut off when its log ended.

Source: protocol §5.10.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from copycat.errors import NoLeaderError, StorageError
from copycat.io.storage.record import Block
from copycat.io.transport.transport import Principal, Role
from copycat.raft.core.recovering import Recovering
from copycat.raft.machine.access import ACCESS, CHANGING_RULES
from copycat.raft.protocol.entries import BlockKind, ItemKind, iterate_items
from copycat.raft.protocol.members import decode_configuration
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.rights import MEMBER_PREFIX, Act, Caller
from copycat.raft.protocol.wire import HEADER_ANSWER, HEADER_QUERY, Tag, encode_operations, unpack
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
from copycat.raft.server.membership import certainly_removed

OWN_ROUTE: Final = 0
"""The route of a member's own question. The routes of clients begin above it."""

RETRY_SECONDS: Final = 0.2
"""The question is repeated this often, because it is lost when the leader or its connection changes."""

POLL_SECONDS: Final = 0.01

SEARCH_BYTES: Final = 256 << 10
"""So much of the log is searched in one iteration of the event loop."""

_RESTRICTIONS: Final = CHANGING_RULES - {Act.GRANT, Act.OPEN_ETCD}
"""The acts that can take the status or the metrics away from a caller."""

_NO_OPERATION: Final = encode_operations([[ACCESS, 0, 0]])  # no operation reaches this target


class RulesCheck:
    """Finds out whether one member knows the current access rules. Used on the member's event loop.

    Args: driver: The member's driver.

    Args:
        is_current: Tells whether the member's state has everything that is committed, but for a moment.
        ask_leader: Sends a QUERY frame to the leader, whose answer comes to `answered`. Returns False if no leader can
            be reached.
    """

    def __init__(self, driver: Driver, is_current: Callable[[], bool], ask_leader: Callable[[bytes], bool]) -> None:
        self._driver = driver
        self._is_current = is_current
        self._ask_leader = ask_leader
        self._needed_index: int | None = None  # None until the member was current once, or a leader has answered
        self._request = driver.now_ms() * 1000  # above the numbers of an earlier start, whose answers may still come
        self._answers: dict[int, asyncio.Future[int]] = {}
        raft = driver.raft
        # The entry that names a member follows everything that was committed before the member joined.
        self._was_caught_up = raft.membership.index > 0 and raft.member_id in raft.membership.members
        self._searched: tuple[int, int | None] = (0, None)  # index and chain up to which the log has no restriction

    def look(self) -> bool:
        """Return whether the member's state is current, and remember if it is. May be called on any thread."""
        if not self._is_current():
            return False
        if self._needed_index is None:
            self._needed_index = 0
        return True

    @property
    def are_known(self) -> bool:
        """Whether the member has known the rules since it started, and has not learned of a change that it lacks."""
        if self.look():
            return True
        return self._needed_index is not None and self._driver.executor.applied_index >= self._needed_index

    @property
    def relies_on_log(self) -> bool:
        """Whether the member was caught up before it started, has lost no data, and has not learned the rules since."""
        return self._was_caught_up and self._needed_index is None and not isinstance(self._driver.raft.role, Recovering)

    @property
    def are_stored(self) -> bool:
        """Whether `search_log` has shown that the member's state has every restriction that its log holds."""
        raft = self._driver.raft
        if not self.relies_on_log or self._search_position < raft.log.last_index:
            return False
        removed = tuple(decode_configuration(raft.membership.body).removed)
        return removed == certainly_removed(raft) or not self._driver.executor.access.rules_index

    @property
    def _search_position(self) -> int:
        index, chain = self._searched
        is_valid = chain is not None and self._driver.raft.log.chain_at(index) == chain  # else a leader has replaced it
        return max(index if is_valid else 0, self._driver.executor.applied_index)

    async def search_log(self, seconds: float) -> None:
        """Search the unapplied log for a restriction, for at most `seconds`. The next call continues the search."""
        driver = self._driver
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while driver.is_running and self._search_position < driver.log.last_index and loop.time() < deadline:
            try:
                blocks = driver.log.read(self._search_position + 1, driver.log.last_index, SEARCH_BYTES)
            except (OSError, StorageError):  # the driver reports this when it applies these entries
                return
            for block in blocks:
                if self._restricts(block):
                    return
                self._searched = (block.last_index, block.chain)
            await asyncio.sleep(0)

    def _restricts(self, block: Block) -> bool:
        decode = self._driver.executor.machines.codec.decode_state
        items = iterate_items(block.body) if block.kind == BlockKind.ITEMS else ()
        return any(kind == ItemKind.ACCESS and decode(blob)[0] in _RESTRICTIONS for kind, *_, blob in items)

    async def confirm(self, wait_seconds: float, answer_seconds: float) -> bool:
        """Wait until the member has applied every change of the rules that was committed before this call.

        Args: wait_seconds: How long to wait for a leader, and then how long to wait until the changes are applied.

        Returns:
            Whether the member has applied them.

        Raises:
            NoLeaderError: No leader has answered in time.

        Args:
            answer_seconds: How long to wait for an answer once a leader was asked, even if another must be elected.
        """
        index = await self._ask(wait_seconds, answer_seconds)
        self._needed_index = max(self._needed_index or 0, index)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_seconds
        while self._driver.executor.applied_index < index:
            if loop.time() >= deadline:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    async def _ask(self, wait_seconds: float, answer_seconds: float) -> int:
        loop = asyncio.get_running_loop()
        began = loop.time()
        seconds = wait_seconds
        self._request += 1
        request = self._request
        question = HEADER_QUERY.pack(Tag.QUERY, request, 0, 0, 0, ConsistencyLevel.LINEARIZABLE, 1) + _NO_OPERATION
        answer: asyncio.Future[int] = loop.create_future()
        self._answers[request] = answer
        try:
            while not answer.done():
                is_sent = self._ask_leader(question)
                if is_sent:
                    seconds = answer_seconds
                left = began + seconds - loop.time()
                if left <= 0:
                    raise NoLeaderError("no leader has confirmed the access rules")
                await asyncio.wait([answer], timeout=min(left, RETRY_SECONDS if is_sent else POLL_SECONDS))
            return answer.result()
        finally:
            del self._answers[request]

    def answered(self, frame: bytes) -> None:
        """Take the leader's answer. A refusal is ignored, because the question is repeated.

        Raises:
            ProtocolError: The frame is too short.
        """
        if frame[:1] == bytes([Tag.ANSWER]):
            _, request, index, _ = unpack(HEADER_ANSWER, frame)
            answer = self._answers.get(request)
            if answer is not None and not answer.done():
                answer.set_result(index)


def is_removed_member(identity: Identity, caller: Caller) -> bool:
    """Whether the caller is a removed member. One that has come back under another id may have its old certificate."""
    name = caller.name.removeprefix(MEMBER_PREFIX)
    if name == caller.name or name not in identity.removed:
        return False
    return not any(map(Principal(Role.MEMBER, name, caller.serial).is_member, identity.ids))
