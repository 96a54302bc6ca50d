"""A replica of any release, and requests whose results are much larger than they are."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from tools.release.released import Release

from copycat.collections import map_machine
from copycat.etcd import machine as etcd
from copycat.etcd.messages import PutRequest, RequestOp, encode_message
from copycat.raft.protocol.entries import CLIENT_LEVEL, REGISTER, ItemKind, iterate_items, pack_item, pack_types
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.raft.protocol.wire import encode_operations
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing.replicas import Block
from tests.support.levels import released_levels

MIB = 1 << 20

RETURN, RAISE, PUBLISH, LISTEN = 1, 2, 3, 4
ASK = 10  # the query that does what RETURN does

SHAPES: dict[str, Callable[[bytes, int], Any]] = {
    "bytes": lambda value, count: value * count,
    "text": lambda value, count: "é" * (len(value) * count // 2),
    "list": lambda value, count: [value] * count,
    "nested": lambda value, count: {"rows": [(number, value) for number in range(count)]},
    "unknown type": lambda value, count: [[value] * count, object()],
    "too deep": lambda value, count: [[value] * count, nested(300)],
}
"""Results with `count` times a value."""


@lru_cache(maxsize=1)
def stored(size: int) -> bytes:
    """Return a value of the state, which results refer to."""
    return bytes(size)


def nested(depth: int) -> Any:
    value: Any = []
    for _ in range(depth):
        value = [value]
    return value


def amplifier(release: Release) -> Any:
    """Make a state machine class for this release that returns, raises and publishes as much as it is asked to."""
    resource = release.module("resource")

    class Amplifier(resource.StateMachine, name="test.amplifier"):  # type: ignore[name-defined,call-arg,misc]
        calls: int
        handles: list[list[int]]

        def __init__(self) -> None:
            self.calls = 0
            self.handles = []

        def configure(self, executor: Any) -> None:
            executor.register_command(RETURN, self._return)
            executor.register_command(RAISE, self._raise)
            executor.register_command(PUBLISH, self._publish)
            executor.register_command(LISTEN, self._listen)
            executor.register_query(ASK, self._make)

        def _make(self, commit: Any, shape: str, size: int, count: int) -> Any:
            return SHAPES[shape](stored(size), count)

        def _return(self, commit: Any, shape: str, size: int, count: int) -> Any:
            self.calls += 1
            return self._make(commit, shape, size, count)

        def _raise(self, commit: Any, size: int) -> None:
            self.calls += 1
            raise ValueError("x" * size)

        def _listen(self, commit: Any) -> None:
            self.handles.append([commit.session.id, commit.instance])

        def _publish(self, commit: Any, may_miss: bool, size: int, count: int) -> None:
            self.calls += 1
            self.executor.publish_to(self.handles, 1, *[bytes(size)] * count, may_miss=may_miss)

        @resource.command(id=20)  # type: ignore[untyped-decorator]  # of a module that is loaded by name
        def typed(self, shape: str, size: int, count: int) -> Any:
            self.calls += 1
            return SHAPES[shape](stored(size), count)

    return Amplifier


TYPED = 20


class Member:
    """The executor of one release, with one session, a map, an etcd store and an amplifier.

    Args:
        release: Whose code runs.
        level: The feature level of the cluster and of the session; None for the newest of the release.
        is_single: Whether to run the amplifier alone, without resources.
    """

    def __init__(self, release: Release, level: int | None = None, *, is_single: bool = False) -> None:
        self.release = release
        context = release.module("raft.machine.host").ReplicaContext()
        codec = release.module("io.serializer").Serializer()
        if is_single:
            machines = release.module("raft.machine.single").SingleMachine(amplifier(release)(), context, codec)
        else:
            classes = [release.module("collections.map_machine").MapMachine, release.module("etcd.machine").EtcdMachine]
            machines = release.module("resource.manager").ResourceManager(
                context, codec, [*classes, amplifier(release)]
            )
        self.level = int(level or machines.levels[CORE_LEVEL_NAME])
        self.executor = release.module("testing.replicas").Replica(context, machines).executor
        self._sequences: dict[int, int] = {}
        # Both releases of a comparison must run the same version of each built-in type. The oldest of them is 0.9.
        levels = released_levels(machines.levels, max(self.level, Level.METRICS_RIGHT)) | {CORE_LEVEL_NAME: self.level}
        self.apply(pack_item(ItemKind.LEVEL, 0, 0, 0, 1, pack_types(levels.items())))
        self.session = self.register()
        self.amplifier = 0
        if not is_single:
            self.apply(pack_item(ItemKind.TYPES, 0, 0, 0, 1, pack_types(machines.types + machines.commands)))
            self.map = self.create("map", "copycat.map")
            self.etcd = self.create("etcd", "copycat.etcd")
            self.amplifier = self.create("amplifier", "test.amplifier")

    def apply(self, *items: bytes) -> list[Any]:
        """Apply one block, and return its outcomes."""
        body = b"".join(items)
        count = sum(item[4] for item in iterate_items(body))
        return list(self.executor.apply(Block(self.executor.applied_index + 1, count, 0, body)))

    def register(self) -> int:
        nonce = self.executor.applied_index.to_bytes(16, "big")
        blob = REGISTER.pack(nonce, bytes(16), 5000) + CLIENT_LEVEL.pack(self.level)
        (outcome,) = self.apply(pack_item(ItemKind.REGISTER, 0, 0, 0, 1, blob))
        self._sequences[outcome.session.id] = 0
        return int(outcome.session.id)

    def create(self, path: str, type_name: str) -> int:
        self.run([CATALOG, 0, CREATE, path, type_name, 1, 1])
        return int(self.executor.applied_index)

    def batch(self, *operations: list[Any], session: int = 0, acknowledges: bool = True) -> bytes:
        """Return the next batch of a session, as an item of a block."""
        session = session or self.session
        last = self._sequences[session]
        self._sequences[session] += len(operations)
        blob = encode_operations(list(operations))
        return pack_item(ItemKind.COMMANDS, session, last + 1, last * acknowledges, len(operations), blob)

    def run(self, *operations: list[Any]) -> list[Any]:
        """Apply a batch of commands, and return its outcomes."""
        return self.apply(self.batch(*operations))

    def ask(self, *operations: list[Any]) -> bytes | None:
        """Return the answer to a batch of queries."""
        answer: bytes | None = self.executor.query(None, encode_operations(list(operations)), len(operations))
        return answer

    def hashes(self) -> Any:
        """Return what a state check compares."""
        hasher = self.release.module("raft.server.checks.state_checks").StateHasher(self.executor)
        for piece in hasher.pieces():
            hasher.add(piece)
        return hasher.hashes()

    def put(self, key: bytes, value: bytes, operation_id: int = map_machine.PUT) -> list[Any]:
        return [self.map, 0, operation_id, key, value, 0, 0]

    def returning(self, shape: str, size: int, count: int = 1, operation_id: int = RETURN) -> list[Any]:
        return [self.amplifier, 0, operation_id, shape, size, count]

    def typed(self, shape: str, size: int, count: int) -> list[Any]:
        return [self.amplifier, 0, TYPED, self.executor.machines.codec.encode_value((shape, size, count))]

    def write(self, request: RequestOp) -> list[Any]:
        return [self.etcd, 0, etcd.WRITE, encode_message(request)]

    def read(self, request: RequestOp) -> list[Any]:
        return [self.etcd, 0, etcd.READ, encode_message(request)]

    def fill_etcd(self, count: int, size: int) -> None:
        """Put so many keys with values of `size` bytes, each at a revision of its own."""
        self.run(*[self.write(PutRequest(b"k%05d" % number, bytes(size))) for number in range(count)])
