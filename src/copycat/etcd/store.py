"""EtcdStore: etcd's keys, leases and history as a resource. Programs call it with etcd's own messages."""

from asyncio import Future
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from copycat.errors import ConfigurationError, OverloadedError, UnknownResourceError
from copycat.etcd import machine
from copycat.etcd.machine import KEPT_MAX, NOW, TTL_MAX, EtcdMachine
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
    arrange,
    check_request,
    encode_message,
    message_decoder,
    plain,
)
from copycat.etcd.pieces import RangeRecords
from copycat.resource import ConsistencyLevel, RefusedError, Resource, ResourceContext, Timeout, rows
from copycat.resource.event_stream import Feed, follow
from copycat.resource.resource import SessionClient

R = TypeVar("R")

ATTEMPTS_MAX: Final = 20
"""So often a range of many pages is begun again, each time because more has changed meanwhile than is kept."""

_REFUSALS: Final = {each.number: each for each in EtcdRefusal if each.number}


def _answer(kind: type[R]) -> Callable[[Any], R]:
    """Return a function that makes a response of a result, or raises why there is none."""
    decode = message_decoder(kind)

    def read(result: bytes | int) -> R:
        if isinstance(result, int):
            raise RefusedError(EtcdError(_REFUSALS[result]))
        return decode(result)

    return read


_record: Final = message_decoder(KeyValue)
_range: Final = _answer(RangeResponse)
_put: Final = _answer(PutResponse)
_delete: Final = _answer(DeleteRangeResponse)
_txn: Final = _answer(TxnResponse)
_compaction: Final = _answer(CompactionResponse)
_lease: Final = _answer(LeaseResponse)
_time_to_live: Final = _answer(TimeToLiveResponse)
_leases: Final = _answer(LeasesResponse)
_urls: Final = _answer(UrlsResponse)
_size: Final = _answer(SizeResponse)


class EtcdStore(Resource, machine=EtcdMachine):
    """A store as a cluster of etcd has it, shared by path. `await cc.create("etcd", EtcdStore)`.

    Calls raise at once what etcd refuses whatever there is, futures what it refuses because of that: EtcdError, with
    nothing done. Otherwise as `Resource`; TooLargeError for a request of more than 1 MiB. Every response has the
    `revision` of the store.
    """

    def __init__(self, context: ResourceContext) -> None:
        super().__init__(context)
        self._news = self.subscription(
            "changes",
            lambda: self.command(machine.LISTEN, what="watch"),
            lambda: self.command(machine.UNLISTEN, timeout=None, what="close a watch"),
        )
        self.on_event(machine.NEWS, self._on_news, keeps_handle=False)
        self.on_event(machine.DELETED, self._on_deleted, keeps_handle=False)

    def as_client(self, client: SessionClient) -> "EtcdStore":
        """The same store, as another client on the same cluster uses it."""
        return EtcdStore(replace(self._context, client=client))

    # -- keys ----------------------------------------------------------------------------------------------------------

    async def range(
        self, request: RangeRequest, *, consistency: ConsistencyLevel | None = None, timeout: Timeout = ...
    ) -> RangeResponse:
        """The records of a key or of a range, as they were at one moment, however many pages they take.

        Raises OverloadedError if there is no such moment, because so much changes that the past is soon forgotten.
        """
        return await self._range_into(RangeRecords(), request, consistency, timeout)

    async def _range_into(
        self, kvs: RangeRecords, request: RangeRequest, consistency: ConsistencyLevel | None, timeout: Timeout = ...
    ) -> RangeResponse:
        """Do what `range` does, and collect the pages in `kvs`."""
        check_request(request)
        asked = plain(request)
        for _ in range(ATTEMPTS_MAX):
            kvs.clear()
            try:
                first = page = await self._read(asked, _range, "range", consistency, timeout)
                kvs.add_page(page.kvs, page.more and len(page.kvs) != asked.limit)
                while page.more and len(kvs) != asked.limit:
                    rest = replace(
                        asked,
                        key=kvs[-1].key + b"\0",
                        limit=asked.limit and asked.limit - len(kvs),
                        revision=asked.revision if asked.revision > 0 else first.revision,
                    )
                    page = await self._read(rest, _range, "range", ConsistencyLevel.SERIALIZABLE, timeout)
                    kvs.add_page(page.kvs, page.more)
            except EtcdError as error:
                if asked.revision > 0 or error.refusal is not EtcdRefusal.COMPACTED:
                    raise
                continue  # what there was at the first page is gone: begin again
            return RangeResponse(first.revision, *arrange(request, kvs, page.more), first.count)
        raise OverloadedError(
            f"range on {self.path!r}: too much changes while so many records are read: ask for less at a time"
        )

    def put(self, request: PutRequest, *, timeout: Timeout = ...) -> Future[PutResponse]:
        """Write a value."""
        return self._write(request, _put, "put", timeout)

    def delete_range(self, request: DeleteRangeRequest, *, timeout: Timeout = ...) -> Future[DeleteRangeResponse]:
        """Delete a key or a range."""
        return self._write(request, _delete, "delete", timeout)

    def txn(
        self, request: TxnRequest, *, consistency: ConsistencyLevel | None = None, timeout: Timeout = ...
    ) -> Future[TxnResponse]:
        """Do several things at one revision, or none.

        Its result has at most 15 MiB. One that is larger raises TooLargeError; see its `outcome`.

        Args:
            consistency: of one that only reads.
        """
        check_request(request)
        if request.writes:
            return self._write(request, _txn, "txn", timeout)
        return self._read(request, _txn, "txn", consistency, timeout)

    def compact(self, revision: int, *, timeout: Timeout = ...) -> Future[CompactionResponse]:
        """Forget what was before `revision`."""
        return self.command(machine.COMPACT, revision, timeout=timeout, decode=_compaction, what="compact")

    def keep(self, revisions: int, *, timeout: Timeout = ...) -> Future[None]:
        """Keep the changes of so many revisions from now on, however many bytes they are; 0: as at first, 10,000
        changes with 8 MiB. What one revision changes is only kept if it is no more than that.

        Raises NotYetSupportedError until every member runs a release that has this.
        """
        if revisions.__class__ is not int or not 0 <= revisions <= KEPT_MAX:
            raise ConfigurationError(
                f"the changes of 1 to {KEPT_MAX:,} revisions can be kept, or 0 for the default, not {revisions!r}"
            )
        return self.command(machine.KEEP, revisions, timeout=timeout, what="keep")

    # -- leases --------------------------------------------------------------------------------------------------------

    def grant_lease(self, id: int, ttl: int, *, timeout: Timeout = ...) -> Future[LeaseResponse]:
        """Begin a lease: what is put with it goes when it has not been kept alive for `ttl` seconds, 2 at least.

        Args:
            id: a number of 64 bits other than 0, which the caller draws.
        """
        if ttl > TTL_MAX:
            raise EtcdError(EtcdRefusal.TTL_TOO_LARGE)
        if not id:
            raise ConfigurationError("a lease has a number other than 0: draw one")
        return self.command(machine.GRANT, id, ttl, timeout=timeout, decode=_lease, what="grant a lease")

    def keep_lease_alive(self, id: int, *, timeout: Timeout = ...) -> Future[LeaseResponse]:
        """Let a lease have all its time from now on. `ttl` is 0 if there is none of this id."""
        return self.command(machine.KEEP_ALIVE, id, timeout=timeout, decode=_lease, what="keep a lease alive")

    def revoke_lease(self, id: int, *, timeout: Timeout = ...) -> Future[LeaseResponse]:
        """End a lease, and delete its keys."""
        return self.command(machine.REVOKE, id, timeout=timeout, decode=_lease, what="revoke a lease")

    def lease_time_to_live(self, id: int, *, timeout: Timeout = ...) -> Future[TimeToLiveResponse]:
        """Ask how long a lease lives if it is not kept alive, and what goes with it."""
        return self.query(machine.TIME_TO_LIVE, id, timeout=timeout, decode=_time_to_live, what="look at a lease")

    def leases(self, *, timeout: Timeout = ...) -> Future[LeasesResponse]:
        """All leases."""
        return self.query(machine.LEASES, timeout=timeout, decode=_leases, what="list leases")

    # -- changes -------------------------------------------------------------------------------------------------------

    async def changes(self, after: int, *, timeout: Timeout = ...) -> tuple[int, list[KeyEvent]]:
        """Return the changes after the revision `after`, in order, or the first part of them: and up to which revision
        that is all. There is more if the store's revision is higher.

        Raises EtcdError with `compact_revision` when some of it is not kept any more.
        """
        upto, _, *changes = await self._ask(after, ConsistencyLevel.LINEARIZABLE, timeout)
        return upto, list(map(_event, rows(changes, 4)))

    async def follow(self, after: int | None = None) -> AsyncGenerator[tuple[int, list[KeyEvent]], None]:
        """Yield the changes after the revision `after`, in parts as `changes` has them, for as long as it is asked for;
        and now and then that nothing changed. None: from now on. The first part is empty, and says where this begins.

        Goes on when a session is lost, a leader changes, or there is no contact for a while. Raises EtcdError as
        `changes` does.
        """
        parts = follow(Feed(f"watch on {self.path!r}", self._news.add, self._ask), after)
        try:
            async for upto, changes in parts:
                yield upto, list(map(_event, changes))
        finally:
            await parts.aclose()

    def _ask(self, after: int, level: ConsistencyLevel, timeout: Timeout) -> Future[Any]:
        def check(page: Any) -> Any:
            if page.__class__ is int and after != NOW:
                raise RefusedError(EtcdError(EtcdRefusal.COMPACTED, compact_revision=page))
            return page

        return self.query(machine.CHANGES, after, consistency=level, timeout=timeout, decode=check, what="watch")

    def _on_news(self, _index: int, revision: int) -> None:
        self._news.notify(revision)

    def _on_deleted(self, _index: int) -> None:
        self._news.end(UnknownResourceError(f"etcd store {self.path!r} was deleted"))

    # -- the gateways --------------------------------------------------------------------------------------------------

    def announce(self, member: str, urls: Sequence[str], *, timeout: Timeout = ...) -> Future[None]:
        """Say where clients reach the gateway of a member: its id, and its URLs."""
        return self.command(machine.ANNOUNCE, member, *urls, timeout=timeout, what="announce")

    def urls(self, *, timeout: Timeout = ...) -> Future[UrlsResponse]:
        """Ask where clients reach each member's gateway."""

        return self.query(machine.URLS, timeout=timeout, decode=_urls, what="urls")

    def size(self, *, timeout: Timeout = ...) -> Future[SizeResponse]:
        """Ask how much the keys and values are."""
        return self.query(machine.SIZE, timeout=timeout, decode=_size, what="size")

    # -- how it travels ------------------------------------------------------------------------------------------------

    def _write(self, request: RequestOp, decode: Callable[[Any], R], what: str, timeout: Timeout) -> Future[R]:
        check_request(request)
        return self.command(machine.WRITE, encode_message(request), timeout=timeout, decode=decode, what=what)

    def _read(
        self,
        request: RequestOp,
        decode: Callable[[Any], R],
        what: str,
        consistency: ConsistencyLevel | None,
        timeout: Timeout,
    ) -> Future[R]:
        data = encode_message(request)
        return self.query(machine.READ, data, consistency=consistency, timeout=timeout, decode=decode, what=what)


def _event(change: tuple[Any, ...]) -> KeyEvent:
    revision, key, old, new = change
    kv = KeyValue(key, mod_revision=revision) if new is None else _record(new)
    return KeyEvent(kv, None if old is None else _record(old))
