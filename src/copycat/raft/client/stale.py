"""A client that reads what one member has, without a session: also while there is no leader.

It finds the member that has applied most, of those that answer, and asks no other after that. So what it reads never
goes back. It may be old, and everything in it is committed.

Source: protocol §3.11.
"""

import asyncio
from collections.abc import Callable, Sequence
from math import inf
from types import EllipsisType
from typing import Any, NoReturn, Self, TypeVar

import msgspec

from copycat.errors import (
    AuthenticationError,
    ClosedError,
    ConnectError,
    CopycatError,
    NoLeaderError,
    NotYetSupportedError,
    TooLargeError,
    UsageError,
)
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Transport, reason_of
from copycat.raft.client.client import RaftClient
from copycat.raft.client.in_flight import Resolved, count_that_fits, encode_operation, resolve
from copycat.raft.client.submitter import CopycatFuture
from copycat.raft.inquiry import ask_status
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.status import Details, StaleAnswer
from copycat.raft.protocol.wire import decode_results
from copycat.util.address import Address
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import check_timeout

R = TypeVar("R")

OTHERS_SECONDS = 1.0
"""Once a member has answered, the others have so long to show that they know more."""

TOGETHER_MAX = 256
"""So many queries are asked together: the member does nothing else meanwhile."""


async def read_stale(
    transport: Transport, address: Address, queries: Sequence[bytes], timeout: float
) -> tuple[str, StaleAnswer]:
    """Ask the member at `address` for what it has itself, within `timeout` seconds; returns its id, and the answer.

    Args:
        queries: encoded operations. Raises: as `ask_status`; NoLeaderError if it has no state yet; NotYetSupportedError
            if it runs an earlier release.
    """
    try:
        status = await ask_status(transport, address, timeout, Details(queries=[*map(msgspec.Raw, queries)]))
    except OSError as error:
        if isinstance(error, CopycatError):
            raise
        raise ConnectError(f"{address}: {error}", tried={str(address): str(error)}) from error
    answer = status.get("details", {}).get("queries")
    if answer is not None:
        return status["id"], msgspec.convert(answer, StaleAnswer)
    if status["role"] == "forming":
        raise NoLeaderError(f"{address}: {status['id']} has no state yet: its cluster has not formed")
    raise NotYetSupportedError(
        f"{address}: {status['id']} runs a release that answers only with a leader: upgrade it to 0.7 or later"
    )


class StaleClient(RaftClient):
    """Reads without a session. After `open`, `source` is the id of the member that is asked, and `seen` its latest
    answer, which says how old its state is.
    """

    source: str
    seen: StaleAnswer

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        given = self._given_transport
        self._dialler: Transport = TcpTransport(tls=self._tls) if given is None else given
        self._reads = TaskOwner("stale-reads")
        self._waiting: list[tuple[bytes, CopycatFuture[Any]]] = []

    async def open(self, timeout: float | None = 30.0) -> Self:
        """Find the member that has applied most. Raises ConnectError when none answers within `timeout` seconds;
        otherwise as `read_stale`.
        """
        if self.is_closing:
            raise self._misuse()
        self._loop = asyncio.get_running_loop()
        try:
            await self._find(inf if timeout is None else timeout)
        except BaseException:
            await self.close()
            raise
        return self

    async def _find(self, seconds: float) -> None:
        found: list[tuple[StaleAnswer, str, Address]] = []
        failures: dict[str, CopycatError] = {}

        async def ask(address: Address) -> None:
            try:
                source, seen = await read_stale(self._dialler, address, [], seconds)
            except CopycatError as error:
                failures[str(address)] = error
                return
            if not found:
                patience.reschedule(asyncio.get_running_loop().time() + OTHERS_SECONDS)
            found.append((seen, source, address))

        try:
            async with asyncio.timeout(None) as patience, asyncio.TaskGroup() as questions:
                for member in self.members:
                    questions.create_task(ask(member.endpoint))
        except TimeoutError:
            pass  # those that have not answered are not waited for
        if not found:
            raise _why_none(failures)
        self.seen, self.source, self._address = max(found, key=lambda each: each[0].index)

    async def close(self) -> None:
        """Ask nothing more. Idempotent."""
        await super().close()
        await self._reads.close()
        if self._dialler is not self._given_transport:
            await self._dialler.close()

    def listen(self, target: int, instance: int, handler: object) -> None:
        """Hear nothing: handles listen as soon as they are made, and events need a session."""

    def command(self, *_arguments: Any, what: str = "command", **_named: Any) -> NoReturn:
        """Raises UsageError."""
        raise UsageError(f"{what}: this client only reads: to write, open one with a session")

    def query(
        self,
        target: int,
        instance: int,
        operation_id: int,
        arguments: Sequence[Any],
        *,
        consistency: ConsistencyLevel = ConsistencyLevel.SERIALIZABLE,
        timeout: float | EllipsisType | None = ...,
        decode: Callable[[Any], R] | None = None,
        what: str = "query",
    ) -> CopycatFuture[R]:
        """Start a query, as `RaftClient.query` does. Whatever its consistency is, the answer may be old.

        The future raises: ConnectError, QueryTimeoutError, TooLargeError, ApplicationError, DecodeError; ClosedError.
        """
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            raise self._misuse()
        seconds = check_timeout(self.timeout if timeout is ... else timeout)
        operation = encode_operation(target, instance, operation_id, arguments, what)
        future: CopycatFuture[R] = CopycatFuture(loop=loop)
        future.what, future.decode, future.deadline = what, decode, inf if seconds is None else loop.time() + seconds
        if not self._waiting:
            loop.call_soon(self._send)
        self._waiting.append((operation, future))
        return future

    def _send(self) -> None:
        """Ask together what was called in this turn."""
        waiting, self._waiting = self._waiting, []
        if self._reads.is_closed:
            _fail([future for _, future in waiting], ClosedError("the client was closed before it had asked"))
        else:
            self._reads.start(self._ask_all(waiting))

    async def _ask_all(self, calls: list[tuple[bytes, CopycatFuture[Any]]]) -> None:
        try:
            at = 0
            while at < len(calls):
                operations = [operation for operation, _ in calls[at : at + TOGETHER_MAX]]
                count = count_that_fits(operations, TOGETHER_MAX)
                await self._ask(operations[:count], [future for _, future in calls[at : at + count]])
                at += count
        finally:
            _fail([future for _, future in calls], ClosedError("the client was closed before the answer came"))

    async def _ask(self, operations: list[bytes], futures: list[CopycatFuture[Any]]) -> None:
        """Ask for all at once; or, if that is too much for an answer, for the halves."""
        left = min(future.deadline for future in futures) - asyncio.get_running_loop().time()
        try:
            _, answer = await read_stale(self._dialler, self._address, operations, max(left, 0.0))
            if answer.index < self.seen.index:
                raise ConnectError(f"{self.source} was started again meanwhile, and has less now: read again")
        except CopycatError as error:
            _fail(futures, error)
            return
        self.seen = answer
        if answer.results is not None:
            resolve(Resolved(futures, decode_results(answer.results), are_commands=False))
        elif len(operations) > 1:
            half = len(operations) // 2
            await self._ask(operations[:half], futures[:half])
            await self._ask(operations[half:], futures[half:])
        else:
            _fail(futures, TooLargeError(f"{futures[0].what}: the result does not fit a frame"))


def _fail(futures: list[CopycatFuture[Any]], error: CopycatError) -> None:
    for future in futures:
        if not future.done():
            future.set_exception(error)


def _why_none(failures: dict[str, CopycatError]) -> CopycatError:
    """Return the error that says why no member has answered. One that all would give stands for itself."""
    for kind in (AuthenticationError, NotYetSupportedError):
        if found := [error for error in failures.values() if isinstance(error, kind)]:
            return found[0]
    tried = {address: reason_of(error, address) for address, error in failures.items()}
    return ConnectError(f"no member answered: {'; '.join(f'{at}: {why}' for at, why in tried.items())}", tried=tried)
