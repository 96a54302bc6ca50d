"""Whether a member knows the current access rules: the mode, the grants, and the revoked certificates.

The rules are replicated state. A member that joins, catches up, has just restarted or is out of disk space has old
rules or none, and its own state cannot tell it so. Before such a member decides anything by its own rules, it asks the
leader for the index of their last change. It knows the rules once it has applied that index, however much data it
still lacks. In a cluster without permissions the index is 0, so a member that is behind keeps serving.

The question is a linearizable query on a route that no client has. A leader of an earlier release answers it like any
query, with its applied index. That index is never too low.

Source: protocol §5.10.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from copycat.errors import NoLeaderError
from copycat.io.transport.transport import Principal, Role
from copycat.raft.machine.access import ACCESS
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.rights import MEMBER_PREFIX, Caller
from copycat.raft.protocol.wire import HEADER_ANSWER, HEADER_QUERY, Tag, encode_operations, unpack
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity

OWN_ROUTE: Final = 0
"""The route of a member's own question. The routes of clients begin above it."""

RETRY_SECONDS: Final = 0.2
"""The question is repeated this often, because it is lost when the leader or its connection changes."""

POLL_SECONDS: Final = 0.01

_NO_OPERATION: Final = encode_operations([[ACCESS, 0, 0]])  # no operation reaches this target


class RulesCheck:
    """Finds out whether one member knows the current access rules. Used on the member's event loop.

    Args:
        driver: The member's driver.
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

    async def confirm(self, wait_seconds: float, answer_seconds: float) -> bool:
        """Wait until the member has applied every change of the rules that was committed before this call.

        Args:
            wait_seconds: How long to wait for a leader, and then how long to wait until the changes are applied.
            answer_seconds: How long to wait for the answer of a leader.

        Returns:
            Whether the member has applied them.

        Raises:
            NoLeaderError: No leader has answered in time.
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
        self._request += 1
        request = self._request
        question = HEADER_QUERY.pack(Tag.QUERY, request, 0, 0, 0, ConsistencyLevel.LINEARIZABLE, 1) + _NO_OPERATION
        answer: asyncio.Future[int] = loop.create_future()
        self._answers[request] = answer
        try:
            while not answer.done():
                is_sent = self._ask_leader(question)
                left = began + (answer_seconds if is_sent else wait_seconds) - loop.time()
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
