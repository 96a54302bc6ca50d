"""Tests that blocking calls read their arguments at the call, on the caller's thread, without harming them."""

import itertools
import sqlite3
import threading
from asyncio import Future
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import msgspec
import pydantic
import pytest

from copycat import blocking, collections
from copycat.blocking import DistributedGroup, DistributedLock, DistributedMap, DistributedQueue, DistributedSet
from copycat.blocking.arguments import READ_AHEAD_ITEMS_MAX, read_ahead
from copycat.errors import ClosedError, LockLostError, SerializationError
from copycat.io.serializer import Serializer
from copycat.resource import PersistenceMode
from tests.blocking.differential import Cursor, Rows, event_loop_paused
from tests.blocking.interrupts import interrupted

pytestmark = pytest.mark.slow


class Account:
    """An object that cannot be copied, and that only its own thread may read."""

    def __init__(self, name: str = "") -> None:
        self.name = name
        self.lock = threading.Lock()
        self._thread: int | None = threading.get_ident()

    def write_object(self, buffer: Any, serializer: Any) -> None:
        assert self._thread in (None, threading.get_ident())
        serializer.write_object(self.name, buffer)

    def read_object(self, buffer: Any, serializer: Any) -> None:
        self.name = serializer.read_object(buffer)
        self._thread = None


@dataclass(frozen=True)
class Order:
    lines: list[int]


class Invoice(msgspec.Struct, frozen=True):
    lines: list[int]


class Shelf(collections.DistributedMap[str, Any]):
    def store(self, key: str, value: Any) -> Future[Any]:
        return self.put(key, value)

    async def apply(self, function: Callable[[Any], Any], items: Iterable[Any]) -> Any:
        return function(items)

    async def apply_postponed(self, function: "Callable[[Any], Any]", items: "Iterable[Any] | None") -> Any:
        return function(items)

    async def apply_untyped(self, function, items):  # type: ignore[no-untyped-def]
        return function(items)

    async def type_of(self, items: Iterable[str] | Mapping[str, int]) -> type:
        return type(items)

    async def take_next(self, numbers: Iterator[int]) -> int:
        return next(numbers)


class BlockingShelf(DistributedMap[str, Any], of=Shelf):
    store = blocking.waits(Shelf.store)
    apply = blocking.waits(Shelf.apply)
    apply_postponed = blocking.waits(Shelf.apply_postponed)
    apply_untyped: Any = blocking.waits(Shelf.apply_untyped)
    type_of = blocking.waits(Shelf.type_of)
    take_next = blocking.waits(Shelf.take_next)


@pytest.fixture
def shelf() -> Iterator[BlockingShelf]:
    with blocking.open() as cc:
        cc.serializer.register(Account, id=1).register(Order, id=3).register(Invoice, id=4)
        yield cc.create("shelf", BlockingShelf)


# -- built-in handles --------------------------------------------------------------------------------------------------


def test_bulk_calls_read_cursors_and_listings_on_the_callers_thread(cc: blocking.Copycat) -> None:
    jobs, online = cc.create("jobs", DistributedQueue[int]), cc.create("online", DistributedSet[str])
    users = cc.create("users", DistributedMap[str, int])
    users.put("ann", 41)
    online.add("ann")

    with closing(sqlite3.connect(":memory:")) as database, cc.create("lock", DistributedLock) as held:
        for put_all in (jobs.put_all, jobs.with_guard(held).put_all, lambda items: jobs.start.put_all(items).join()):
            put_all(number for (number,) in database.execute("values (1), (2)"))
        assert users.get_many(online.members()) == users.start.get_many(online.as_set()).get() == {"ann": 41}

    assert [each.item for each in jobs.waiting()] == [1, 2] * 3


def test_every_kind_of_write_encodes_a_registered_object_on_the_callers_thread(cc: blocking.Copycat) -> None:
    cc.serializer.register(Account, id=1)
    accounts = cc.create("accounts", DistributedMap[str, Account])

    accounts.start.put("started", Account("ann")).join()
    accounts.put("ephemeral", Account("ann"), mode=PersistenceMode.EPHEMERAL)
    accounts.as_dict()["view"] = Account("ann")
    cc.transaction(lambda t: t.use(accounts).put("transaction", Account("ann")))
    with cc.create("lock", DistributedLock) as held:
        accounts.put("guarded", Account("ann"), guard=held)

    assert [each.name for each in accounts.values()] == ["ann"] * 5


def test_join_reads_its_info_at_the_call(cc: blocking.Copycat) -> None:
    cc.serializer.register(Account, id=1)
    info = [Account("ann")]
    scope = cc.create("workers", DistributedGroup[list[Account]]).join("a", info)
    info.clear()

    with scope as team:
        assert [each.name for each in team["a"]] == ["ann"]


def test_endless_iterators_are_still_refused_at_once(cc: blocking.Copycat) -> None:
    names = cc.create("names", DistributedQueue[str])
    numbers = itertools.count()

    started = [names.start.put(numbers), names.start.put_all(numbers)]  # type: ignore[arg-type]

    assert [type(each.exception()) for each in started] == [SerializationError] * 2
    assert next(numbers) == 1


def test_ctrl_c_in_a_generator_is_raised_by_start(cc: blocking.Copycat) -> None:
    def items() -> Iterator[int]:
        yield 1
        raise KeyboardInterrupt

    jobs = cc.create("jobs", DistributedQueue[int])
    with pytest.raises(KeyboardInterrupt):
        jobs.start.put_all(items())

    assert jobs.size() == 0


def test_start_on_a_closed_copycat_raises_without_reading_its_generator(cc: blocking.Copycat) -> None:
    jobs, items = cc.create("jobs", DistributedQueue[int]), iter([1])
    cc.close()

    with pytest.raises(ClosedError):
        jobs.start.put_all(items)
    assert list(items) == [1]


def test_started_write_is_refused_if_its_lock_is_lost_after_the_encoding() -> None:
    with blocking.open(strict_locks=True) as cc:
        rows = cc.create("rows", DistributedMap[str, list[int]])
        with pytest.raises(LockLostError), cc.create("lock", DistributedLock) as held, event_loop_paused(cc):  # noqa: PT012
            cc._bridge.tell(held._on_lease_expired)
            cc._bridge.tell(held._force_release)
            started = rows.start.put("a", [1])

        assert isinstance(started.exception(), LockLostError)
        assert rows.is_empty()


def test_guarded_ephemeral_write_excludes_its_key_from_restoring_after_a_started_write(monkeypatch) -> None:
    with blocking.open() as cc:
        hosts = cc.create("hosts", DistributedMap[str, str])
        are_guarded = []
        monkeypatch.setattr(
            cc._bridge._client.returning, "expect", lambda *_, is_guarded, **__: are_guarded.append(is_guarded)
        )
        with cc.create("lock", DistributedLock) as held, event_loop_paused(cc):
            started = [
                hosts.start.put("primary", "starting", mode=PersistenceMode.EPHEMERAL),
                hosts.start.put("primary", "a", mode=PersistenceMode.EPHEMERAL, guard=held),
            ]

        assert ([each.get() for each in started], are_guarded) == ([None, "starting"], [False, True])


def test_open_reads_its_resources_on_the_callers_thread() -> None:
    with blocking.open(resources=Cursor([Shelf])) as cc:
        assert cc.create("shelf", BlockingShelf).is_empty()


@pytest.mark.parametrize("method", [DistributedMap.put, BlockingShelf.store])
def test_interrupted_call_stores_what_its_value_was(method: Callable[..., Any]) -> None:
    with blocking.open() as cc:
        rows: Any = cc.create("rows", BlockingShelf if method is BlockingShelf.store else DistributedMap)
        row = [1]
        with event_loop_paused(cc):
            with interrupted():
                method(rows, "a", row)
            row.clear()

        assert rows.get("a") in ([1], None)


# -- users' classes ----------------------------------------------------------------------------------------------------


def test_custom_method_gets_items_that_the_callers_thread_has_read(shelf: BlockingShelf) -> None:
    shelf.put("a", 1)

    assert shelf.apply(list, Rows([1, 2])) == shelf.apply_postponed(list, Rows([1, 2])) == [1, 2]
    assert shelf.apply_untyped(list, shelf.keys()) == shelf.apply(list, shelf.as_dict()) == ["a"]
    assert shelf.get_many(iter(Cursor(["a"]))) == {"a": 1}


def test_custom_method_gets_the_items_before_an_error_and_then_the_error(shelf: BlockingShelf) -> None:
    seen: list[int] = []
    with pytest.raises(LookupError, match="no more"):
        shelf.apply(seen.extend, Rows([1, LookupError("no more")]))

    assert seen == [1]


def test_custom_method_that_takes_a_batch_leaves_the_rest_of_a_stream(shelf: BlockingShelf) -> None:
    class Stream:
        def __iter__(self) -> Iterator[int]:
            return numbers

    numbers = (each for each in range(7))
    calls = [(shelf.apply, numbers), (shelf.apply_untyped, numbers), (shelf.apply, Stream())]

    assert [call(lambda items: [*itertools.islice(items, 2)], items) for call, items in calls] == [
        [0, 1],
        [2, 3],
        [4, 5],
    ]


@pytest.mark.parametrize("total", [7, None])
def test_custom_method_leaves_the_rest_of_a_stream_whose_wrapper_has_a_length(total, shelf: BlockingShelf) -> None:
    class Meter:
        def __iter__(self) -> Iterator[int]:
            return numbers

        def __len__(self) -> int:
            return total

        def __contains__(self, number: int) -> bool:
            return number in numbers

    numbers = iter(range(7))

    assert shelf.apply(lambda items: [*itertools.islice(items, 2)], Meter()) == [0, 1]
    assert list(numbers) == [2, 3, 4, 5, 6]


def test_waiting_custom_method_gets_the_originals_of_records_that_equal_no_copy(shelf: BlockingShelf) -> None:
    @dataclass(eq=False)
    class Ticket:
        seats: list[int]

    ticket = Ticket([1])

    for tickets in ({1: ticket}.values(), {ticket: 1}.keys(), Rows([ticket])):
        assert shelf.apply(list, tickets) == [ticket]


def test_started_custom_method_stores_what_an_extra_field_was(shelf: BlockingShelf) -> None:
    class Form(pydantic.BaseModel, extra="allow"):
        pass

    shelf.serializer.register(Form, id=2)
    form = Form(answers=[1])
    with event_loop_paused(shelf):
        started = shelf.start.put("form", form)
        form.answers.clear()
    started.join()

    assert shelf.get("form") == Form(answers=[1])


def test_waiting_custom_method_gets_the_callers_own_objects(shelf: BlockingShelf) -> None:
    order, lines = Order([1]), [1]
    with closing(sqlite3.connect(":memory:")) as database:
        cursor = database.cursor()
        assert shelf.apply_untyped(lambda found: found, cursor) is cursor

    assert shelf.apply(lambda found: found, lines) is lines
    assert shelf.type_of(MappingProxyType({})) is MappingProxyType
    assert shelf.apply(next, (each for each in [order])) is order


def test_custom_method_may_read_a_part_of_an_endless_iterator(shelf: BlockingShelf) -> None:
    numbers = (each for each in itertools.count())

    assert [shelf.take_next(numbers), shelf.take_next(numbers)] == [0, 1]


def test_reading_ahead_stops_at_an_endless_iterator_and_keeps_the_groups_of_groupby() -> None:
    beyond = READ_AHEAD_ITEMS_MAX + 1
    assert next(itertools.islice(read_ahead(Serializer(), itertools.count()), beyond, None)) == beyond
    assert ["".join(group) for _, group in read_ahead(Serializer(), itertools.groupby("aabcc"))] == ["aa", "b", "cc"]


@pytest.mark.parametrize("wrap", [Order, Invoice, lambda lines: deque([lines], 5), lambda lines: {"a": (lines,)}])
def test_started_custom_method_stores_what_a_nested_value_was(wrap: Callable[[Any], Any], shelf: BlockingShelf) -> None:
    lines, account = [1], Account("ann")
    with event_loop_paused(shelf):
        started = [shelf.start.put("started", wrap(lines)), shelf.start.put("account", account)]
        lines.clear()
        account.name = "bob"
    shelf.put("waited", wrap([1]))

    assert [each.get() for each in started] == [None, None]
    assert shelf.get("started") == shelf.get("waited")
    assert shelf.get("account", account).name == "ann"


def test_started_custom_method_keeps_its_default_and_its_errors(shelf: BlockingShelf) -> None:
    default: list[Any] = []
    assert shelf.start.get("a", default).get() is default

    default.append(default)
    for value in (default, defaultdict(list), threading.Lock()):
        assert isinstance(shelf.start.put("a", value).exception(), SerializationError)
