"""The session through which requests of etcd's clients reach the store.

A Copycat session delivers a command even if there is no majority for a long time. A client of etcd has given up by
then: it got "timed out", went to another server, and does not expect its request to be done minutes later. So when a
request times out while there is no leader, this session is dropped with all that it had not delivered.

Another begins then, and also when a client has deleted the store: with a new one.

Callers whose rights and quotas count have a session each, so that the cluster judges what they do as it judges
everything else.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, TypeVar

from copycat.errors import (
    AuthenticationError,
    ConfigurationError,
    CopycatError,
    IndeterminateError,
    NotYetSupportedError,
    PermissionDeniedError,
    RetryableError,
    SessionError,
    UnknownResourceError,
)
from copycat.etcd.store import EtcdStore
from copycat.handle import Copycat
from copycat.raft.client.client import RaftClient
from copycat.raft.protocol.rights import ETCD_PATH, place_of
from copycat.raft.protocol.wire import LeaderNotice
from copycat.resource import ConsistencyLevel
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

T = TypeVar("T")

PATH: Final = ETCD_PATH
"""Where the store is, in the namespace of the Copycat."""

ANSWER_SECONDS: Final = 5.0
LEADER_SECONDS: Final = 1.0
"""So long a request waits for a leader, before anything is sent: most elections are over by then."""

UPGRADE_SECONDS: Final = 30.0
"""So often a setting is tried that not every member knows yet."""


class NotLedError(RetryableError):
    """There is no leader, so nothing was sent."""


class UndecidedError(RetryableError):
    """No leader has confirmed the rights of a caller, who is neither admitted nor refused."""


def open_beside(cc: Copycat, timeout: float | None) -> tuple[RaftClient, Copycat]:
    """Another session on the cluster and the namespace of `cc`, to be opened on whichever loop needs it: the client,
    and the Copycat on it.

    Raises ConfigurationError when `cc` reaches no cluster, as in some tests.
    """
    client = cc._client
    if not isinstance(client, RaftClient):
        raise ConfigurationError(f"etcd's gateway needs a Copycat that copycat.open made, not {cc!r}")
    another = client.another()
    return another, Copycat(another, timeout=timeout, namespace=cc._namespace.removesuffix("/"))


class StoreSession:
    """Use: `await session.call(lambda store: store.put(request))`.

    Args:
        cc: says where the cluster is.
        kept: as `history` of `Etcd`.
    """

    def __init__(self, cc: Copycat, tasks: TaskOwner, *, kept: int | None = None) -> None:
        self._cc = cc
        self._kept = kept
        self._tasks = tasks
        self._client, self._copycat = open_beside(cc, ANSWER_SECONDS)
        self._store: EtcdStore | None = None  # None while another session begins
        self._urls: Sequence[str] = ()

    async def open(self, urls: Sequence[str]) -> EtcdStore:
        """Begin the session, and announce where clients reach this. Raises as `Copycat.open` and `create` do."""
        self._urls = urls
        await self._copycat.open()
        store = await self._copycat.create(PATH, EtcdStore)
        if urls:
            await store.announce(self.member, urls)
        self._store = store
        if self._kept is not None:
            self._tasks.start(self._keep(store, self._kept), name="keep")
        return store

    async def _keep(self, store: EtcdStore, revisions: int) -> None:
        """Have the store keep the changes of so many revisions, as soon as it can."""
        while store is self._store:
            try:
                await store.keep(revisions)
                return
            except NotYetSupportedError as error:
                _log.warning("the length of history is not set yet: %s", error)
            except (RetryableError, IndeterminateError, TimeoutError):
                pass
            await asyncio.sleep(UPGRADE_SECONDS)

    async def close(self) -> None:
        """End it. Idempotent."""
        self._store = None
        await self._copycat.close()

    @property
    def is_led(self) -> bool:
        """Whether the cluster has a leader, as far as is known here."""
        return self._client.leader is not None and self._client.is_connected

    @property
    def notice(self) -> LeaderNotice:
        """The latest notice of who leads, in which term, and who the members are."""
        return self._client.notice

    @property
    def member(self) -> str:
        """The id of the member that answers here."""
        return self._client.connected_to or ""

    async def call(self, start: Callable[[EtcdStore], Awaitable[T]]) -> T:
        """Return the result of the operation that `start` starts.

        Raises NotLedError without a leader for a second; otherwise as the operation does: TimeoutError after five
        seconds, and then it has been done, or will not be without a leader.
        """
        store = await self.store()
        try:
            return await start(store)
        except TimeoutError:
            if not self.is_led:
                self._give_up(
                    store, "there is no leader, and requests have timed out: what was not delivered is given up"
                )
            raise
        except UnknownResourceError:
            await self._missed(store)
            raise

    async def _missed(self, store: EtcdStore) -> None:
        """The cluster says that there is no store."""
        self._give_up(store, f"a client has deleted {PATH!r} with all keys: clients of etcd begin again with none")

    def _give_up(self, store: EtcdStore, why: str) -> None:
        """Begin another session, if that was not done since `store` was used."""
        if store is self._store:
            _log.warning(why)
            self._store = None
            self._tasks.start(self._renew(), name="renew the session")

    async def store(self) -> EtcdStore:
        """Return the store, once there is a leader. Raises NotLedError without one for a second."""
        if self._store is not None and self.is_led:
            return self._store
        pauses = Backoff(0.02)
        with suppress(TimeoutError):
            async with asyncio.timeout(LEADER_SECONDS):
                while self._store is None or not self.is_led:
                    await pauses.pause()
                return self._store
        raise NotLedError("etcdserver: no leader")

    async def _renew(self) -> None:
        await self._copycat.close()
        pauses = Backoff(1.0)
        while self._store is None:
            self._client, self._copycat = open_beside(self._cc, ANSWER_SECONDS)
            try:
                await self.open(self._urls)
            except AuthenticationError:  # of a caller, who is refused before it comes here again
                return
            except CopycatError as error:
                _log.info("no session for etcd's clients yet: %s", error)
                await self._copycat.close()
                await pauses.pause()


class CallerSession(StoreSession):
    """The session of one caller, on the store of the gateway. It begins with the first call.

    Args:
        cc: opens sessions as this caller.
    """

    def __init__(self, cc: Copycat, tasks: TaskOwner, gateway: StoreSession) -> None:
        super().__init__(cc, tasks)
        self._gateway = gateway
        self._beginning = asyncio.Lock()
        self._seen: EtcdStore | None = None  # the gateway's, of which this one's was made; None before it begins
        self.used_at = asyncio.get_running_loop().time()  # the request for which it is made may not have begun yet

    async def open(self, urls: Sequence[str] = ()) -> EtcdStore:
        """Begin the session. Raises as `Copycat.open` does."""
        await self._gateway.store()  # without a leader, fail after a second as any other request does
        await self._client.open(ANSWER_SECONDS)
        self._seen = await self._gateway.store()
        self._store = self._seen.as_client(self._client)
        return self._store

    async def close(self) -> None:
        """End it, until the next call."""
        await super().close()
        self._seen = None
        self._client, self._copycat = open_beside(self._cc, ANSWER_SECONDS)

    async def store(self) -> EtcdStore:
        self.used_at = asyncio.get_running_loop().time()
        if self._seen is None:
            async with self._beginning:
                if self._seen is None:
                    try:
                        await self.open()
                    except BaseException:
                        await self.close()
                        raise
        return await super().store()

    async def _missed(self, store: EtcdStore) -> None:
        """Raise PermissionDeniedError if that is why: for a caller without any right there is no store."""
        await self._gateway.call(EtcdStore.size)
        if self._gateway._store is self._seen:
            raise PermissionDeniedError(f"no right {place_of(PATH)}")
        self._give_up(store, f"{PATH!r} was made again")

    async def check(self) -> None:
        """Raise PermissionDeniedError if the caller may not read any more, UndecidedError if that is not known."""
        try:
            await self.call(lambda store: store.with_consistency(ConsistencyLevel.SERIALIZABLE).size())
        except (RetryableError, IndeterminateError, SessionError, TimeoutError, UnknownResourceError) as error:
            raise UndecidedError(str(error)) from error


class RecheckedSession:
    """Does each operation of a request in the session that is right for its caller at that moment.

    A request may have been admitted to the gateway's own session, before its caller needed a right or was revoked.

    Args:
        find: Returns that session, or raises what refuses the caller.
    """

    def __init__(self, find: Callable[[], Awaitable[StoreSession]]) -> None:
        self._find = find

    async def call(self, start: Callable[[EtcdStore], Awaitable[T]]) -> T:
        """See `StoreSession.call`."""
        return await (await self._find()).call(start)
