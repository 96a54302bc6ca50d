"""The client-side handle of the resource that stores etcd's keys, leases and history."""

from asyncio import Future
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from copycat.errors import ConfigurationError, NotYetSupportedError, OverloadedError, UnknownResourceError
from copycat.etcd import machine
from copycat.etcd.large_responses import RangeRecords
from copycat.etcd.machine import CURRENT_REVISION, HISTORY_REVISIONS_MAX, LEASE_TTL_SECONDS_MAX, EtcdMachine
from copycat.etcd.messages import (
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    EtcdError,
    EtcdRefusal,
    KeyEvent,
    KeyValue,
    LeaseResponse,
    LeasesResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    SizeResponse,
    TimeToLiveResponse,
    TxnRequest,
    TxnResponse,
    UrlsResponse,
    check_request,
    encode_message,
    filter_and_sort,
    message_decoder,
    to_key_order_request,
)
from copycat.resource import ConsistencyLevel, RefusedError, Resource, ResourceContext, Timeout, rows
from copycat.resource.event_stream import ChangeFetcher, iter_change_pages
from copycat.resource.resource import SessionClient

R = TypeVar("R")

RANGE_ATTEMPTS_MAX: Final = 20
"""The maximum number of attempts at a multi-page range, which restarts if its revision is compacted meanwhile."""

_REFUSALS_BY_NUMBER: Final = {each.number: each for each in EtcdRefusal if each.number}


def _response_decoder(response_type: type[R]) -> Callable[[bytes | int], R]:
    """Return a function that decodes a state machine result into a response, or raises if the result is a refusal."""
    decode = message_decoder(response_type)

    def read(result: bytes | int) -> R:
        if isinstance(result, int):
            raise RefusedError(EtcdError(_REFUSALS_BY_NUMBER[result]))
        return decode(result)

    return read


_decode_key_value: Final = message_decoder(KeyValue)
_decode_range: Final = _response_decoder(RangeResponse)
_decode_put: Final = _response_decoder(PutResponse)
_decode_delete_range: Final = _response_decoder(DeleteRangeResponse)
_decode_txn: Final = _response_decoder(TxnResponse)
_decode_compaction: Final = _response_decoder(CompactionResponse)
_decode_lease: Final = _response_decoder(LeaseResponse)
_decode_time_to_live: Final = _response_decoder(TimeToLiveResponse)
_decode_leases: Final = _response_decoder(LeasesResponse)
_decode_urls: Final = _response_decoder(UrlsResponse)
_decode_size: Final = _response_decoder(SizeResponse)


class EtcdStore(Resource, machine=EtcdMachine):
    """A key-value store with etcd's data model. Create it with `await cc.create("etcd", EtcdStore)`.

    A refused request raises EtcdError and has no effect. An invalid request raises immediately; a refusal that depends
    on the stored data is raised by the future. A request of more than 1 MiB raises TooLargeError. Other errors are as
    for any `Resource`. Every response contains the `revision` of the store.
    """

    def __init__(self, context: ResourceContext) -> None:
        super().__init__(context)
        self._revision_subscription = self.subscription(
            "changes",
            lambda: self.command(machine.LISTEN, what="watch"),
            lambda: self.command(machine.UNLISTEN, timeout=None, what="close a watch"),
        )
        self.on_event(machine.NEWS, self._on_new_revision, keeps_handle=False)
        self.on_event(machine.DELETED, self._on_deleted, keeps_handle=False)

    def with_client(self, client: SessionClient) -> "EtcdStore":
        """Return a handle for the same store that sends its calls through another client of the same cluster."""
        return EtcdStore(replace(self._context, client=client))

    # -- keys ----------------------------------------------------------------------------------------------------------

    async def range(
        self, request: RangeRequest, *, consistency: ConsistencyLevel | None = None, timeout: Timeout = ...
    ) -> RangeResponse:
        """Read a key or a range of keys at a single revision, even if the result takes several pages.

        Raises:
            OverloadedError: If the store changes so fast that the revision is always compacted before the last page is
                read.
        """
        return await self._collect_range_pages(RangeRecords(), request, consistency, timeout)

    async def _collect_range_pages(
        self, kvs: RangeRecords, request: RangeRequest, consistency: ConsistencyLevel | None, timeout: Timeout = ...
    ) -> RangeResponse:
        """Read a range like `range`, and collect the pages in `kvs`."""
        check_request(request)
        ordered_request = to_key_order_request(request)
        for _ in range(RANGE_ATTEMPTS_MAX):
            kvs.clear()
            try:
                first = page = await self._read(ordered_request, _decode_range, "range", consistency, timeout)
                kvs.add_page(page.kvs, page.more and len(page.kvs) != ordered_request.limit)
                while page.more and len(kvs) != ordered_request.limit:
                    rest = replace(
                        ordered_request,
                        key=kvs[-1].key + b"\0",
                        limit=ordered_request.limit and ordered_request.limit - len(kvs),
                        revision=ordered_request.revision if ordered_request.revision > 0 else first.revision,
                    )
                    page = await self._read(rest, _decode_range, "range", ConsistencyLevel.SERIALIZABLE, timeout)
                    kvs.add_page(page.kvs, page.more)
            except EtcdError as error:
                if ordered_request.revision > 0 or error.refusal is not EtcdRefusal.COMPACTED:
                    raise
                continue  # the revision of the first page was compacted, so start again
            return RangeResponse(first.revision, *filter_and_sort(request, kvs, page.more), first.count)
        raise OverloadedError(
            f"range on {self.path!r}: the store changes too fast to read this many records: ask for less at a time"
        )

    def put(self, request: PutRequest, *, timeout: Timeout = ...) -> Future[PutResponse]:
        """Write the value of a key."""
        return self._write(request, _decode_put, "put", timeout)

    def delete_range(self, request: DeleteRangeRequest, *, timeout: Timeout = ...) -> Future[DeleteRangeResponse]:
        """Delete a key or a range of keys."""
        return self._write(request, _decode_delete_range, "delete", timeout)

    def txn(
        self, request: TxnRequest, *, consistency: ConsistencyLevel | None = None, timeout: Timeout = ...
    ) -> Future[TxnResponse]:
        """Execute a transaction atomically, at one revision.

        Args:
            consistency: The consistency level, which applies only to a read-only transaction.

        Raises:
            TooLargeError: If the result exceeds 15 MiB. The error's `outcome` shows whether the transaction was
                applied.
        """
        check_request(request)
        if request.writes:
            return self._write(request, _decode_txn, "txn", timeout)
        return self._read(request, _decode_txn, "txn", consistency, timeout)

    def compact(self, revision: int, *, timeout: Timeout = ...) -> Future[CompactionResponse]:
        """Discard the history before `revision`."""
        return self.command(machine.COMPACT, revision, timeout=timeout, decode=_decode_compaction, what="compact")

    def set_history_length(self, revisions: int, *, timeout: Timeout = ...) -> Future[None]:
        """Set the number of revisions whose changes the store retains, regardless of their total size.

        0 restores the default of 10,000 changes or 8 MiB. A single revision is retained only if its changes fit within
        that default.
        """
        if revisions.__class__ is not int or not 0 <= revisions <= HISTORY_REVISIONS_MAX:
            raise ConfigurationError(
                f"the history must be 1 to {HISTORY_REVISIONS_MAX:,} revisions, or 0 for the default, not {revisions!r}"
            )
        return self.command(machine.KEEP, revisions, timeout=timeout, what="keep")

    # -- leases --------------------------------------------------------------------------------------------------------

    def grant_lease(self, id: int, ttl: int, *, timeout: Timeout = ...) -> Future[LeaseResponse]:
        """Create a lease. Its keys are deleted when it has not been renewed for `ttl` seconds, which is at least 2.

        Args:
            id: A non-zero 64-bit integer that the caller chooses at random.
        """
        if ttl > LEASE_TTL_SECONDS_MAX:
            raise EtcdError(EtcdRefusal.TTL_TOO_LARGE)
        if not id:
            raise ConfigurationError("a lease id must not be 0: choose a random id")
        return self.command(machine.GRANT, id, ttl, timeout=timeout, decode=_decode_lease, what="grant a lease")

    def keep_lease_alive(self, id: int, *, timeout: Timeout = ...) -> Future[LeaseResponse]:
        """Renew a lease for its full TTL. The response's `ttl` is 0 if the lease does not exist."""
        return self.command(machine.KEEP_ALIVE, id, timeout=timeout, decode=_decode_lease, what="keep a lease alive")

    def revoke_lease(self, id: int, *, timeout: Timeout = ...) -> Future[LeaseResponse]:
        """Revoke a lease, and delete its keys."""
        return self.command(machine.REVOKE, id, timeout=timeout, decode=_decode_lease, what="revoke a lease")

    def lease_time_to_live(self, id: int, *, timeout: Timeout = ...) -> Future[TimeToLiveResponse]:
        """Return the remaining time of a lease, and the keys that are attached to it."""
        return self.query(
            machine.TIME_TO_LIVE, id, timeout=timeout, decode=_decode_time_to_live, what="look at a lease"
        )

    def leases(self, *, timeout: Timeout = ...) -> Future[LeasesResponse]:
        """Return the ids of all leases."""
        return self.query(machine.LEASES, timeout=timeout, decode=_decode_leases, what="list leases")

    # -- changes -------------------------------------------------------------------------------------------------------

    async def changes(self, after: int, *, timeout: Timeout = ...) -> tuple[int, list[KeyEvent]]:
        """Read one page of the changes that follow the revision `after`.

        Returns:
            The last revision that the page covers, and the events in order. More changes exist if the store's revision
            is higher.

        Raises:
            EtcdError: If some of the changes were compacted. The error has a `compact_revision`.
        """
        upto, _, *changes = await self._query_changes(after, ConsistencyLevel.LINEARIZABLE, timeout)
        return upto, list(map(_to_key_event, rows(changes, 4)))

    async def _changes_for_watch(self, key: bytes, range_end: bytes, after: int) -> tuple[int, list[KeyEvent]]:
        """Do the same as `changes`, but raise only if changes of this range are lost. Other keys may be left out."""
        try:
            return await self.changes(after)
        except EtcdError as compacted:
            try:
                page: Any = await self.query(
                    machine.DISPLACED_CHANGES,
                    key,
                    range_end,
                    after,
                    consistency=ConsistencyLevel.LINEARIZABLE,
                    what="watch",
                )
            except NotYetSupportedError:
                raise compacted from None
        if page.__class__ is int:
            raise EtcdError(EtcdRefusal.COMPACTED, compact_revision=page)
        upto, _, *changes = page
        return upto, list(map(_to_key_event, rows(changes, 4)))

    async def follow(self, after: int | None = None) -> AsyncGenerator[tuple[int, list[KeyEvent]]]:
        """Yield the changes after the revision `after` indefinitely, in pages like those that `changes` returns.

        With None, start at the current revision. The first page is empty and reports the starting revision, and later
        pages are sometimes empty too. The stream survives a lost session, a change of leader and a temporary outage.

        Raises:
            EtcdError: If some of the changes were compacted.
        """
        listen = partial(self._subscribe_in_time, self._revision_subscription)
        parts = iter_change_pages(ChangeFetcher(f"watch on {self.path!r}", listen, self._query_changes), after)
        try:
            async for upto, changes in parts:
                yield upto, list(map(_to_key_event, changes))
        finally:
            await parts.aclose()

    def _query_changes(self, after: int, level: ConsistencyLevel, timeout: Timeout) -> Future[Any]:
        def check(page: Any) -> Any:
            if page.__class__ is int and after != CURRENT_REVISION:
                raise RefusedError(EtcdError(EtcdRefusal.COMPACTED, compact_revision=page))
            return page

        return self.query(machine.CHANGES, after, consistency=level, timeout=timeout, decode=check, what="watch")

    def _on_new_revision(self, _index: int, revision: int) -> None:
        self._revision_subscription.notify(revision)

    def _on_deleted(self, _index: int) -> None:
        self._revision_subscription.end(UnknownResourceError(f"etcd store {self.path!r} was deleted"))

    # -- the gateways --------------------------------------------------------------------------------------------------

    def announce_urls(self, member: str, urls: Sequence[str], *, timeout: Timeout = ...) -> Future[None]:
        """Store the URLs at which clients can reach the etcd gateway of a member."""
        return self.command(machine.ANNOUNCE, member, *urls, timeout=timeout, what="announce")

    def urls(self, *, timeout: Timeout = ...) -> Future[UrlsResponse]:
        """Return the client URLs of each member's etcd gateway."""
        return self.query(machine.URLS, timeout=timeout, decode=_decode_urls, what="urls")

    def size(self, *, timeout: Timeout = ...) -> Future[SizeResponse]:
        """Return the total size of all keys and values."""
        return self.query(machine.SIZE, timeout=timeout, decode=_decode_size, what="size")

    # -- sending requests ----------------------------------------------------------------------------------------------

    def _write(self, request: RequestOp, decode: Callable[[bytes | int], R], what: str, timeout: Timeout) -> Future[R]:
        check_request(request)
        return self.command(machine.WRITE, encode_message(request), timeout=timeout, decode=decode, what=what)

    def _read(
        self,
        request: RequestOp,
        decode: Callable[[bytes | int], R],
        what: str,
        consistency: ConsistencyLevel | None,
        timeout: Timeout,
    ) -> Future[R]:
        data = encode_message(request)
        return self.query(machine.READ, data, consistency=consistency, timeout=timeout, decode=decode, what=what)


def _to_key_event(change: tuple[int, bytes, bytes | None, bytes | None]) -> KeyEvent:
    revision, key, old, new = change
    kv = KeyValue(key, mod_revision=revision) if new is None else _decode_key_value(new)
    return KeyEvent(kv, None if old is None else _decode_key_value(old))
