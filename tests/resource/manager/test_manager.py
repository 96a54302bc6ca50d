"""Tests of ResourceManager: path lookup, routing of operations, and that no client input halts a member."""

from functools import partial
from typing import Any

import pytest

from copycat.errors import (
    ApplicationError,
    ConfigurationError,
    ResourceTypeError,
    SerializationError,
    TooLargeError,
    UnknownResourceError,
    UnknownResourceTypeError,
)
from copycat.handle import Copycat
from copycat.io.msgpack import READABLE_DEPTH_MAX
from copycat.io.serializer import Serializer
from copycat.raft.machine.failures import HaltingEntryError
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.operations import ConsistencyLevel, OperationFailure
from copycat.raft.protocol.wire import decode_results, encode_operations, encode_results
from copycat.resource import Executor, StateMachine
from copycat.resource.catalog import MissingTypeError
from copycat.resource.manager import ResourceManager
from copycat.resource.operations import (
    CATALOG,
    CREATE,
    DELETE,
    EXISTS,
    GET,
    LIST,
    PAGE_ITEMS_MAX,
    PATHS,
    SESSIONS,
    SESSIONS_BY_ID,
)
from copycat.testing import local_client
from copycat.testing.state_dump import dump
from tests.raft.machine.tree import Tree
from tests.support.machines import ADD, REMEMBER, Bank, BankAccount, Counter, CounterMachine, Receipt
from tests.support.replicas import Replicas, connect

COUNTER = ("test.counter", 1, 1)


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(Counter, BankAccount, count=2)


@pytest.fixture
async def cc(replicas: Replicas) -> Copycat:
    return await connect(replicas)


def catalog(cc: Copycat) -> Any:
    """Commands and queries of target 0, as any client might send them."""
    client = local_client(cc)

    async def ask(operation_id: int, *arguments: Any) -> Any:
        if operation_id in (CREATE, DELETE):
            return await client.command(CATALOG, 0, operation_id, arguments)
        return await client.query(CATALOG, 0, operation_id, arguments, consistency=3)

    return ask


# -- the catalog -------------------------------------------------------------------------------------------------------


async def test_resource_id_is_log_index_of_its_creation(cc: Copycat) -> None:
    ask = catalog(cc)

    assert await ask(CREATE, "a", *COUNTER) == [3, *COUNTER]
    assert await ask(CREATE, "b", *COUNTER) == [4, *COUNTER]
    assert await ask(CREATE, "a", *COUNTER) == [3, *COUNTER]
    assert await ask(GET, "a") == [3, *COUNTER]
    assert await ask(GET, "c") is None
    assert (await ask(EXISTS, "b"), await ask(EXISTS, "c")) == (True, False)


async def test_create_fails_if_path_holds_different_type_or_version(cc: Copycat) -> None:
    ask = catalog(cc)
    await ask(CREATE, "a", *COUNTER)

    with pytest.raises(ResourceTypeError, match=r"path .a. holds a .test\.counter. of version 1, not a .test\.bank."):
        await ask(CREATE, "a", "test.bank", 1, 1)
    with pytest.raises(ResourceTypeError, match="of version 2"):
        await ask(CREATE, "a", "test.counter", 2, 1)


async def test_recreated_path_is_a_new_resource(cc: Copycat) -> None:
    counter = await cc.create("a", Counter)
    await counter.add(5)
    assert await counter.delete() is True
    assert await counter.delete() is False

    again = await cc.create("a", Counter)
    assert await again.total() == 0
    with pytest.raises(UnknownResourceError, match="there is no resource 3: it was deleted, or never was"):
        await counter.total()
    assert await counter.delete() is False
    assert await cc.exists("a")


async def test_deleted_resource_gets_no_timers_or_session_hooks(cc: Copycat, replicas: Replicas) -> None:
    counter = await cc.create("a", Counter)
    await counter.set_timer(1_000)
    told = replicas.replicas[0].machine(3).told
    await counter.delete()

    replicas.advance(2)
    replicas.register()
    assert told == []
    assert len(replicas.replicas[0].context.timers) == 0


async def test_resource_is_deleted_even_if_its_delete_hook_raises(cc: Copycat) -> None:
    counter = await cc.create("a", Counter)
    await counter.add(13)

    with pytest.raises(ApplicationError, match="unlucky"):
        await counter.delete()
    assert not await cc.exists("a")


async def test_paths_are_sorted_and_paged(cc: Copycat) -> None:
    ask = catalog(cc)
    for path in ["b/2", "a/1", "b/1", "c", "b", "b/10"]:
        await ask(CREATE, path, *COUNTER)
    await ask(CREATE, "b/bank", "test.bank", 1, 1)
    await ask(DELETE, "b/2", 0)

    assert await ask(PATHS, "", None, "", 100) == ["a/1", "b", "b/1", "b/10", "b/bank", "c"]
    assert await ask(PATHS, "b/", None, "", 2) == ["b/1", "b/10"]
    assert await ask(PATHS, "b/", None, "b/10", 2) == ["b/bank"]
    assert await ask(PATHS, "b/", None, "b/bank", 2) == []
    assert await ask(PATHS, "", "test.bank", "", 100) == ["b/bank"]
    assert await ask(PATHS, "", None, "a", 1) == ["a/1"]


async def test_list_returns_paths_with_resource_id_and_type(cc: Copycat) -> None:
    ask = catalog(cc)
    for path in ["b/2", "a", "b/1"]:
        await ask(CREATE, path, *COUNTER)

    assert await ask(LIST, "", "", 2) == [["a", *await ask(GET, "a")], ["b/1", *await ask(GET, "b/1")]]
    assert await ask(LIST, "b/", "b/1", 2) == [["b/2", *await ask(GET, "b/2")]]
    assert await ask(LIST, "c", "", 2) == []


async def test_sessions_are_listed_in_pages_and_without_their_secrets(cc: Copycat, replicas: Replicas) -> None:
    ask = catalog(cc)
    others = [replicas.register() for _ in range(3)]

    first, *rest = await ask(SESSIONS, 0, 100)
    assert [session_id for session_id, *_ in rest] == others
    assert await ask(SESSIONS, first[0], 2) == rest[:2]
    assert await ask(SESSIONS, others[-1], 2) == []
    assert await ask(SESSIONS, 0, 2, "billing") == []
    assert await ask(SESSIONS_BY_ID, [others[2], 99_999, others[0]]) == [rest[2], rest[0]]
    assert [row[1:] for row in rest] == [[5_000, ""]] * 3


@pytest.mark.long
async def test_paths_response_is_limited_to_page_size(cc: Copycat) -> None:
    ask = catalog(cc)
    for number in range(PAGE_ITEMS_MAX + 1):
        await ask(CREATE, f"{number:05}", *COUNTER)

    assert len(await ask(PATHS, "", None, "", 1 << 40)) == PAGE_ITEMS_MAX
    assert len(await cc.paths()) == PAGE_ITEMS_MAX + 1


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("", *COUNTER), ConfigurationError),
        (("é" * 257, *COUNTER), TooLargeError),
        ((5, *COUNTER), SerializationError),
        ((["a"], *COUNTER), SerializationError),
        (("a", 5, 1, 1), SerializationError),
        (("a", ["test.counter"], 1, 1), SerializationError),
        (("a", "test.counter", True, 1), SerializationError),
        (("a", "test.counter", 1, None), SerializationError),
        (("a",), ApplicationError),
        ((), ApplicationError),
    ],
)
async def test_invalid_create_returns_error_and_creates_nothing(
    cc: Copycat, replicas: Replicas, arguments: tuple[Any, ...], error: type[Exception]
) -> None:
    with pytest.raises(error):
        await catalog(cc)(CREATE, *arguments)
    assert await cc.paths() == []


# -- types -------------------------------------------------------------------------------------------------------------


async def test_create_fails_unless_every_member_supports_the_type(cc: Copycat, replicas: Replicas) -> None:
    counter = await cc.create("there already", Counter)
    replicas.append(ItemKind.TYPES, 0, 0, 0, 1, pack_types([("test.bank", 1)]))

    with pytest.raises(UnknownResourceTypeError, match=r"'test\.counter' version 1 cannot be created"):
        await cc.create("new", Counter)
    assert replicas.replicas[0].manager.recorded_capabilities == [("test.bank", 1)]
    assert await (await cc.create("there already", Counter)).total() == await counter.total() == 0


async def test_no_type_is_allowed_until_log_records_supported_types(replicas: Replicas) -> None:
    manager = ResourceManager(ReplicaContext(), Serializer(), [CounterMachine])

    assert (manager.types, manager.recorded_capabilities) == ([("test.counter", 1)], [])


async def test_member_halts_when_log_creates_a_type_it_lacks(replicas: Replicas) -> None:
    session = replicas.register()
    replicas.append(ItemKind.TYPES, 0, 0, 0, 1, pack_types([("acme.other", 3)]))
    blob = encode_operations([[CATALOG, 0, CREATE, "a", "acme.other", 3, 1]])

    with pytest.raises(MissingTypeError, match=r"'acme\.other' version 3 at .a., and this process was started"):
        replicas.append(ItemKind.COMMANDS, session, 1, 0, 1, blob)


def test_manager_rejects_misconfigured_machine_at_startup() -> None:
    class Twice(StateMachine, name="test.twice"):
        def configure(self, executor: Executor) -> None:
            executor.register_command(1, print)
            executor.register_query(1, print)

    with pytest.raises(ConfigurationError, match="Twice registers operation 1 twice"):
        ResourceManager(ReplicaContext(), Serializer(), [Twice])
    with pytest.raises(ConfigurationError, match="the same name and version"):
        ResourceManager(ReplicaContext(), Serializer(), [Bank, Bank])


# -- operations --------------------------------------------------------------------------------------------------------


async def test_each_operation_of_a_batch_has_its_own_index_target_and_outcome(cc: Copycat, replicas: Replicas) -> None:
    one, two = await cc.create("1", Counter), await cc.create("2", Counter)
    session = replicas.replicas[0].executor.sessions.get(2)
    assert session is not None
    batch: list[list[Any]] = [
        [3, 7, 1, 10],
        [3, 8, 1, -1],
        [4, 9, 1, 20],
        [99, 1, 1, 1],
        [3, 7, 1, 1],
        [3, 7, 55],
        [3, 7, 2],
        [3, 7, 1, "x"],
        [3, 7, 1, 1, 1, 1],
    ]

    results = decode_results(encode_results(replicas.replicas[0].manager.execute(session, 100, batch, alike=False)))
    assert results[0] == [10, 100, 7]
    assert (results[1].kind, results[1].message) == ("ValueError", "cannot add -1")
    assert results[2] == [20, 102, 9]
    assert results[3].kind == "UnknownResourceError"
    assert results[4] == [11, 104, 7]
    assert [each.kind for each in results[5:]] == ["UnknownOperation", "UnknownOperation", "TypeError", "TypeError"]
    assert (await one.total(), await two.total()) == (11, 20)


async def test_result_is_unaffected_by_later_mutation_in_same_batch(cc: Copycat, replicas: Replicas) -> None:
    """A state machine may return its own list, and mutate the list later in the same batch."""
    await cc.create("a", Counter)
    session = replicas.replicas[0].executor.sessions.get(2)
    assert session is not None

    results = replicas.replicas[0].manager.execute(
        session, 100, [[3, 1, REMEMBER, "one"], [3, 1, REMEMBER, "two"]], alike=False
    )
    assert decode_results(encode_results(results)) == [["one"], ["one", "two"]]


@pytest.mark.parametrize("operation_id", [1, 2, 3])
async def test_too_deeply_nested_result_or_event_fails_without_halting_member(operation_id: int) -> None:
    replicas = Replicas(Tree, count=2)
    client = local_client(await connect(replicas))
    tree, *_ = await client.command(CATALOG, 0, CREATE, ("tree", "test.tree", 1, 1))
    call = partial(client.query, consistency=ConsistencyLevel.LINEARIZABLE) if operation_id == 3 else client.command

    await call(tree, 0, operation_id, (READABLE_DEPTH_MAX - 3,))  # an event is in an array, with what it is of
    for depth in (READABLE_DEPTH_MAX + 1, 5_000, -2):
        with pytest.raises(SerializationError, match="deeper than 256 levels"):
            await call(tree, 0, operation_id, (depth,))


async def test_exception_with_broken_str_becomes_operation_failure(cc: Copycat, replicas: Replicas) -> None:
    class MuteError(Exception):
        def __str__(self) -> str:
            raise ValueError("mute")

    class Raising(int):
        def __lt__(self, other: object) -> bool:
            raise MuteError

    await cc.create("a", Counter)
    session = replicas.replicas[0].executor.sessions.get(2)
    assert session is not None

    assert replicas.replicas[0].manager.execute(session, 100, [[3, 1, ADD, Raising(1)]], alike=False) == [
        OperationFailure("MuteError", "")
    ]


@pytest.mark.parametrize(
    "error", [MemoryError("unwell"), RecursionError("unwell"), ImportError("unwell"), PermissionError(13, "unwell")]
)
async def test_fatal_error_in_operation_halts_member(
    cc: Copycat, replicas: Replicas, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    class Unwell(int):
        def __lt__(self, other: object) -> bool:
            raise error

    await cc.create("a", Counter)
    session = replicas.replicas[0].executor.sessions.get(2)
    assert session is not None
    replicas.replicas[0].executor.context.is_applying = True  # as while a block is applied

    for others in ([], [[3, 1, 1, 1]]):
        with pytest.raises(HaltingEntryError, match=f"index 100 .* {type(error).__name__}: .*unwell"):
            replicas.replicas[0].manager.execute(session, 100, [[3, 1, 1, Unwell(1)], *others], alike=False)


async def test_query_runs_without_a_session(cc: Copycat, replicas: Replicas) -> None:
    await cc.create("a", Counter)

    assert replicas.replicas[0].manager.query(None, [[3, 1, 2]], alike=False) == [0]


# -- sessions and timers -----------------------------------------------------------------------------------------------


async def test_every_resource_gets_session_hooks_with_expire_before_close(cc: Copycat, replicas: Replicas) -> None:
    one, two = await cc.create("1", Counter), await cc.create("2", Counter)
    session = replicas.register()
    replicas.end(session, expired=True)
    other = replicas.register()
    replicas.end(other)

    heard = [["register", session], ["expire", session], ["close", session], ["register", other], ["close", other]]
    assert await one.told() == await two.told() == heard


async def test_timer_fires_only_in_resource_that_set_it(cc: Copycat, replicas: Replicas) -> None:
    one, two = await cc.create("1", Counter), await cc.create("2", Counter)
    await two.set_timer(1_500)
    replicas.advance(2)

    assert await one.told() == []
    ((word, _, time),) = await two.told()
    assert (word, time) == ("timer", 3_000)


async def test_log_replay_reproduces_same_state(cc: Copycat, replicas: Replicas) -> None:
    counter, bank = await cc.create("1", Counter), await cc.create("2", BankAccount)
    await counter.add(1)
    assert await bank.deposit(5, "first") == Receipt(5, 6)
    await counter.set_timer(10)
    await cc.close()
    replicas.advance(1)

    fresh = replicas.replay()
    for index in (3, 4):
        before, after = replicas.replicas[1].machine(index), fresh.machine(index)
        assert dump(before) == dump(after)
