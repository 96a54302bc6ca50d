"""A read-only client that queries one member's local state. It needs no session, and works without a leader.

The client chooses the reachable member with the highest applied index, and then queries only that member, so a read is
never older than one that returned before it began. The data may be stale, but all of it is committed.

Source: protocol §3.11.
"""

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from math import inf
from types import EllipsisType
from typing import Any, NamedTuple, NoReturn, Self, TypeVar

import msgspec

from copycat.errors import (
    AuthenticationError,
    ClosedError,
    ConnectError,
    CopycatError,
    NoLeaderError,
    TooLargeError,
    UsageError,
)
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Transport, connection_error_reason
from copycat.raft.client.client import RaftClient
from copycat.raft.client.in_flight import ResultsReady, count_operations_that_fit, encode_operation, resolve_futures
from copycat.raft.client.submitter import CopycatFuture, PendingCall
from copycat.raft.inquiry import request_status
from copycat.raft.protocol.operations import ConsistencyLevel, ResultConverter, WireArguments
from copycat.raft.protocol.status import StaleAnswer, StatusDetailsRequest
from copycat.raft.protocol.wire import decode_results
from copycat.util.address import Address
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import check_timeout

R = TypeVar("R")

SLOWER_MEMBERS_WAIT_SECONDS = 1.0
"""After the first member has responded, how long to wait for other members, which may have a newer state."""

QUERIES_PER_REQUEST_MAX = 256
"""The maximum number of queries in one request. The member does nothing else while it executes them."""


async def read_stale(
    transport: Transport, address: Address, queries: Sequence[bytes], timeout: float
) -> tuple[str, StaleAnswer]:
    """Run queries against the local state of the member at `address`.

    Args:
        queries: The encoded operations.
        timeout: The time limit, in seconds.

    Returns:
        The member's id and the member's response.

    Raises:
        ConnectError: If the member is unreachable.
        NoLeaderError: If the member has no state yet.
        CopycatError: If the request fails for another reason, such as a timeout.
    """
    try:
        status = await request_status(
            transport, address, timeout, StatusDetailsRequest(queries=[*map(msgspec.Raw, queries)])
        )
    except OSError as error:
        if isinstance(error, CopycatError):
            raise
        raise ConnectError(f"{address}: {error}", tried={str(address): str(error)}) from error
    answer = status.get("details", {}).get("queries")
    if answer is not None:
        return status["id"], msgspec.convert(answer, StaleAnswer)
    raise NoLeaderError(f"{address}: {status['id']} has no state yet: its cluster has not formed")


class StaleSource(NamedTuple):
    """The member whose local state was read, and its response, which shows how old that state is."""

    member_id: str
    response: StaleAnswer

    def describe(self) -> str:
        """Return the notice that the command line and the console show with the data."""
        return f"read from {self.member_id} alone: {describe_staleness(self.response)}"


def describe_staleness(response: StaleAnswer) -> str:
    """Return a message that describes which recent changes a stale read may be missing."""
    if response.age_ms is not None:
        return f"changes of the last {_format_age(response.age_ms)} may be missing"
    written = datetime.fromtimestamp(response.written_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    has = f"only its newest snapshot, of {written}" if response.index else "nothing, because it has no snapshot"
    return (
        f"it has had no contact with a leader since it started, and shows {has}; for its latest data, run copycat "
        "inspect DIR --at end on its host"
    )


def _format_age(milliseconds: int) -> str:
    seconds = milliseconds // 1000 + 1
    if seconds < 120:
        return f"{seconds} s"
    return f"{seconds // 60} min" if seconds < 7200 else f"{seconds // 3600} h"


class StaleClient(RaftClient):
    """A read-only client without a session, which queries the local state of one member.

    Attributes:
        source_member_id: The id of the queried member. It is set by `open`.
        last_response: That member's response with the highest index, which shows how old its state is.
    """

    source_member_id: str
    last_response: StaleAnswer

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        given = self._user_transport
        self._transport: Transport = TcpTransport(tls=self._tls) if given is None else given
        self._read_tasks = TaskOwner("stale-reads")
        self._unsent_queries: list[tuple[bytes, PendingCall]] = []

    async def open(self, timeout: float | None = 30.0) -> Self:
        """Choose the reachable member with the highest applied index.

        Raises:
            ConnectError: If no member responds within `timeout` seconds.
            AuthenticationError: If no member responds, and one rejects the client's certificate.
        """
        if self.is_closing:
            raise self._misuse_error()
        self._loop = asyncio.get_running_loop()
        try:
            await self._choose_member(inf if timeout is None else timeout)
        except BaseException:
            await self.close()
            raise
        return self

    @property
    def source(self) -> StaleSource:
        """The queried member, and the age of its state."""
        return StaleSource(self.source_member_id, self.last_response)

    async def _choose_member(self, seconds: float) -> None:
        found: list[tuple[StaleAnswer, str, Address]] = []
        failures: dict[str, CopycatError] = {}

        async def probe_member(address: Address) -> None:
            try:
                source, seen = await read_stale(self._transport, address, [], seconds)
            except CopycatError as error:
                failures[str(address)] = error
                return
            if not found:
                deadline.reschedule(asyncio.get_running_loop().time() + SLOWER_MEMBERS_WAIT_SECONDS)
            found.append((seen, source, address))

        try:
            async with asyncio.timeout(None) as deadline, asyncio.TaskGroup() as requests:
                for member in self.members:
                    requests.create_task(probe_member(member.endpoint))
        except TimeoutError:
            pass  # do not wait for the remaining members
        if not found:
            raise _no_member_responded_error(failures)
        self.last_response, self.source_member_id, self._address = max(found, key=lambda each: each[0].index)

    async def close(self) -> None:
        """Close the client, and fail any pending queries. It is safe to call this twice."""
        await super().close()
        await self._read_tasks.close()
        if self._transport is not self._user_transport:
            await self._transport.close()

    def listen(self, target: int, instance: int, handler: object) -> None:
        """Do nothing, because events need a session. Every new handle calls this, so it must not raise."""

    def command(self, *_arguments: Any, what: str = "command", **_named: Any) -> NoReturn:
        """Raise `UsageError`, because this client is read-only."""
        raise UsageError(f"{what}: this client only reads: to write, open a client with a session")

    def query(
        self,
        target: int,
        instance: int,
        operation_id: int,
        arguments: WireArguments,
        *,
        consistency: ConsistencyLevel = ConsistencyLevel.SERIALIZABLE,
        timeout: float | EllipsisType | None = ...,
        decode: ResultConverter[R] | None = None,
        what: str = "query",
    ) -> CopycatFuture[R]:
        """Start a query, like `RaftClient.query`. The result may be stale, regardless of `consistency`.

        The future may raise ConnectError, QueryTimeoutError, TooLargeError, ApplicationError, DecodeError or
        ClosedError.
        """
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            raise self._misuse_error()
        seconds = check_timeout(self.timeout if timeout is ... else timeout)
        operation = encode_operation(target, instance, operation_id, arguments, what)
        future: CopycatFuture[R] = CopycatFuture(loop=loop)
        future.what, future.decode, future.deadline = (
            what,
            decode,
            inf if seconds is None else loop.time() + seconds,
        )
        if not self._unsent_queries:
            loop.call_soon(self._send)
        self._unsent_queries.append((operation, future))
        return future

    def _send(self) -> None:
        """Start a task that sends all queries that were submitted in this event-loop iteration."""
        waiting, self._unsent_queries = self._unsent_queries, []
        if self._read_tasks.is_closed:
            _fail_futures(
                [future for _, future in waiting], ClosedError("the client was closed before the query was sent")
            )
        else:
            self._read_tasks.start(self._run_queries(waiting))

    async def _run_queries(self, calls: list[tuple[bytes, PendingCall]]) -> None:
        try:
            at = 0
            while at < len(calls):
                operations = [operation for operation, _ in calls[at : at + QUERIES_PER_REQUEST_MAX]]
                count = count_operations_that_fit(operations, QUERIES_PER_REQUEST_MAX)
                await self._run_batch(operations[:count], [future for _, future in calls[at : at + count]])
                at += count
        finally:
            _fail_futures(
                [future for _, future in calls], ClosedError("the client was closed before the response arrived")
            )

    async def _run_batch(self, operations: list[bytes], futures: list[PendingCall]) -> None:
        """Run the queries in one request. If they are too large or too slow together, run each half separately."""
        left = min(future.deadline for future in futures) - asyncio.get_running_loop().time()
        index_min = self.last_response.index  # only earlier responses count, because requests overtake each other
        try:
            _, answer = await read_stale(self._transport, self._address, operations, max(left, 0.0))
            if answer.index < index_min:
                raise ConnectError(f"{self.source_member_id} has restarted, and its state is now older: read again")
        except CopycatError as error:
            _fail_futures(futures, error)
            return
        if answer.index >= self.last_response.index:
            self.last_response = answer
        if answer.results is not None:
            resolve_futures(ResultsReady(futures, decode_results(answer.results), are_commands=False))
        elif len(operations) > 1:
            half = len(operations) // 2
            await self._run_batch(operations[:half], futures[:half])
            await self._run_batch(operations[half:], futures[half:])
        else:
            _fail_futures(futures, TooLargeError(f"{futures[0].what}: the result does not fit in a frame"))


def _fail_futures(futures: list[PendingCall], error: CopycatError) -> None:
    for future in futures:
        if not future.done():
            future.set_exception(error)


def _no_member_responded_error(failures: dict[str, CopycatError]) -> CopycatError:
    """Return the error to raise when no member has responded, given each member's failure.

    This is normally a ConnectError that lists the failures. But if one failure is a rejected certificate, that failure
    is returned, because it probably applies to all members.
    """
    if rejections := [error for error in failures.values() if isinstance(error, AuthenticationError)]:
        return rejections[0]
    tried = {address: connection_error_reason(error, address) for address, error in failures.items()}
    return ConnectError(f"no member answered: {'; '.join(f'{at}: {why}' for at, why in tried.items())}", tried=tried)
