"""What clients and a leader may write to a log, at random: sessions that come and go, batches sent again, events
acknowledged or not, timers due or not, resources deleted and made anew.
"""

from collections.abc import Iterable, Iterator, Sequence
from random import Random
from typing import Any

from hypothesis import strategies as st

from copycat.atomic import DistributedAtomicValue, DistributedCounter, counter
from copycat.atomic import value as value_
from copycat.collections import DistributedMap, DistributedSet, map_machine
from copycat.collections import set as set_
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedQueue,
    DistributedSemaphore,
    DistributedTopic,
    queue_machine,
    topic,
    wait_queue,
)
from copycat.etcd import machine as etcd
from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
    encode_message,
)
from copycat.etcd.store import EtcdStore
from copycat.raft.machine.skips import TOKENS_PER_INDEX
from copycat.raft.protocol.entries import KEEP_ALIVE, ItemKind
from copycat.raft.protocol.wire import decode_results, encode_operations
from copycat.resource.operations import CATALOG, CREATE, DELETE, GET, TOGETHER
from tests.support.machines import ADD, REMEMBER, SET_TIMER, BankAccount, Counter
from tests.support.replicas import Replicas

SESSIONS_MAX = 3

KINDS: dict[str, Any] = {
    "map": DistributedMap,
    "set": DistributedSet,
    "value": DistributedAtomicValue,
    "number": DistributedCounter,
    "lock": DistributedLock,
    "permits": DistributedSemaphore,
    "queue": DistributedQueue,
    "election": DistributedLeaderElection,
    "topic": DistributedTopic,
    "etcd": EtcdStore,
    "counter": Counter,
    "bank": BankAccount,
}

KEYS = (b"a", b"b", b"c")
VALUES = (b"1", b"2")
LIFETIMES = ((0, 0), (0, 0), (500, 0), (3_000, 0), (0, 1), (2_000, 1))
INDICES = range(5, 60)
TOKENS = [index * TOKENS_PER_INDEX for index in INDICES]  # of pools

ETCD_PUTS = [PutRequest(key, value, lease, value == b"1") for key in KEYS for value in VALUES for lease in (0, 7)]
ETCD_ALL = UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END
ETCD_TXN = TxnRequest((Compare(b"a"),), (ETCD_PUTS[0], RangeRequest(*ETCD_ALL)), (DeleteRangeRequest(b"a", b"c"),))
ETCD_WRITES = tuple(map(encode_message, [*ETCD_PUTS, *[ETCD_TXN] * 4, DeleteRangeRequest(*ETCD_ALL)]))

Arguments = tuple[Sequence[Any], ...]
"""What each may be. A tuple stands for several at once."""

COMMANDS: dict[str, dict[int, Arguments]] = {
    "map": {
        map_machine.PUT: (KEYS, VALUES, LIFETIMES),
        map_machine.PUT_IF_ABSENT: (KEYS, VALUES, LIFETIMES),
        map_machine.REMOVE: (KEYS,),
        map_machine.REMOVE_VALUE: (KEYS, VALUES),
        map_machine.REMOVE_VERSION: (KEYS, INDICES),
        map_machine.REPLACE: (KEYS, VALUES, LIFETIMES),
        map_machine.REPLACE_VALUE: (KEYS, VALUES, VALUES, LIFETIMES),
        map_machine.REPLACE_VERSION: (KEYS, VALUES, INDICES, LIFETIMES),
        map_machine.CLEAR: (),
        map_machine.LISTEN: ((1, 2, 3), (None, *KEYS)),
        map_machine.UNLISTEN: ((1, 2, 3), (None, *KEYS)),
    },
    "set": {
        set_.ADD: (KEYS, LIFETIMES),
        set_.REMOVE: (KEYS,),
        set_.CLEAR: (),
        set_.LISTEN: ((1, 2),),
        set_.UNLISTEN: ((1, 2),),
    },
    "value": {
        value_.SET: (VALUES, LIFETIMES),
        value_.GET_AND_SET: ((None, *VALUES), ((0, 0),)),
        value_.COMPARE_AND_SET: ((None, *VALUES), VALUES, LIFETIMES),
        value_.REPLACE_VERSION: ((0, *INDICES), VALUES, LIFETIMES),
        value_.LISTEN: (),
        value_.UNLISTEN: (),
    },
    "number": {
        counter.ADD: ((-2, 1, counter.NUMBER_MAX),),
        counter.SET: ((0, 3, counter.NUMBER_MAX + 1),),
        counter.WRITE: (([], [0], [3]), (-2, 1, counter.NUMBER_MAX)),
        counter.LISTEN: (),
        counter.UNLISTEN: (),
    },
    "lock": {
        wait_queue.ACQUIRE: (range(1, 5), (-1, -1, -1, 0, 700, 3_000)),
        wait_queue.WITHDRAW: (range(1, 5),),
        wait_queue.RELEASE: (INDICES,),
    },
    "permits": {
        wait_queue.ACQUIRE: (range(1, 5), (-1, -1, -1, 0, 700, 3_000), ((1, 2), (2, 3), (3, 3), (1, 4), (3, 2))),
        wait_queue.WITHDRAW: (range(1, 5),),
        wait_queue.RELEASE: (TOKENS,),
    },
    "queue": {
        queue_machine.PUT: (VALUES, (0, 0, 500), (0, 0, 2)),
        wait_queue.ACQUIRE: (range(1, 5), (-1, -1, 0, 700), (0, 0, 1_000), (1, 2)),
        queue_machine.DONE: (TOKENS,),
        queue_machine.START_LEASE: (TOKENS,),
        queue_machine.WRITE: ((0, 0, *TOKENS), ([], [b"1", 0], [b"1", 500, b"2", 0])),
        wait_queue.WITHDRAW: (range(1, 5),),
        wait_queue.RELEASE: (TOKENS,),
        queue_machine.REVIVE: ((0, *INDICES),),
        queue_machine.DISCARD: (INDICES,),
    },
    "etcd": {
        etcd.WRITE: (ETCD_WRITES,),
        etcd.GRANT: ((7, 8), (1, 3)),
        etcd.KEEP_ALIVE: ((7, 8),),
        etcd.REVOKE: ((7, 8),),
        etcd.COMPACT: (range(1, 30),),
        etcd.ANNOUNCE: (("a", "b"), ("http://127.0.0.1:2379",)),
        etcd.LISTEN: (),
        etcd.UNLISTEN: (),
    },
    "topic": {topic.PUBLISH: (VALUES,), topic.LISTEN: (), topic.UNLISTEN: ()},
    "counter": {ADD: (range(-1, 4),), SET_TIMER: ((100, 2_000),), REMEMBER: (("x", "y"),)},
    "bank": {1: ((b"\x92\x05\xa1n", b"\x92\x05\xc0", b"bad"),)},
}
"""What each kind of resource can be told: every command by its id, the most frequent one first."""
COMMANDS["election"] = COMMANDS["lock"]

WRONG: Arguments = (range(40), ((), (b"a",), (1,), (None, None), (b"a", -1), (b"a", b"1", 1, 2), (1, 2, 3, 4, 5)))
"""Commands that there may not be, with arguments that they may not take."""


def choices(kind: str) -> list[Arguments]:
    """The commands of a kind, in the proportions in which they are to come, their ids first."""
    commands: list[Arguments] = [((each,), *arguments) for each, arguments in COMMANDS[kind].items()]
    return [commands[0], *commands, WRONG]


def flat(row: Iterable[Any]) -> list[Any]:
    """A command as it is sent, behind its target and handle."""
    return [part for each in row for part in (each if type(each) is tuple else [each])]


class History:
    """A log as clients and a leader write it, applied by two replicas that must agree, at these `levels`; None: the
    newest."""

    def __init__(self, kinds: list[str], *, levels: dict[str, int] | None = None) -> None:
        self.log = Replicas(*(KINDS[kind] for kind in kinds), count=2, levels=levels)
        self.kinds = kinds
        self.sequences: dict[int, int] = {}
        self.batches: dict[int, list[tuple[int, list[list[Any]]]]] = {}
        self.open()
        for kind in kinds:
            self.create(0, kind)

    @property
    def executor(self) -> Any:
        return self.log.replicas[0].executor

    def session(self, number: int) -> int:
        """One that is open; there is always one."""
        if not len(self.executor.sessions):
            self.open()
        sessions = [session.id for session in self.executor.sessions]
        return int(sessions[number % len(sessions)])

    def target(self, kind: str) -> int:
        """The resource's id; that of none when it was deleted."""
        data = self.executor.query(None, encode_operations([[CATALOG, 0, GET, kind]]), 1)
        (entry,) = decode_results(data)
        return 99_999 if entry is None else int(entry[0])

    # -- what happens --------------------------------------------------------------------------------------------------

    def open(self) -> None:
        if len(self.executor.sessions) < SESSIONS_MAX:
            session = self.log.register()
            self.sequences[session], self.batches[session] = 0, []

    def send(self, number: int, rows: list[list[Any]], ack: bool = False) -> None:
        session = self.session(number)
        first = self.sequences[session] + 1
        self.sequences[session] += len(rows)
        self.batches[session].append((first, rows))
        acked = first - 1 if ack else self.executor.sessions.get(session).ack
        self.log.append(ItemKind.COMMANDS, session, first, acked, len(rows), encode_operations(rows))

    def create(self, number: int, kind: str) -> None:
        machine = KINDS[kind].machine_class()
        self.send(number, [[CATALOG, 0, CREATE, kind, machine.type_name, machine.type_version, 1]])

    def delete(self, number: int, kind: str) -> None:
        self.send(number, [[CATALOG, 0, DELETE, kind, 0]])

    def commands(self, number: int, instance: int, kind: str, rows: list[list[Any]], ack: bool) -> None:
        target = self.target(kind)
        self.send(number, [[target, instance, *row] for row in rows], ack)

    def together(self, number: int, instance: int, rows: list[tuple[str, list[Any]]]) -> None:
        """Commands of several kinds, all or none: most are refused, as they are drawn."""
        blob = encode_operations([[self.target(kind), instance, *row] for kind, row in rows])
        self.send(number, [[CATALOG, instance, TOGETHER, blob]])

    def again(self, number: int, back: int) -> None:
        """A batch is sent again, whose answer may have been lost."""
        session = self.session(number)
        if self.batches[session]:
            first, rows = self.batches[session][-1 - back % len(self.batches[session])]
            self.log.append(ItemKind.COMMANDS, session, first, 0, len(rows), encode_operations(rows))

    def keep_alive(self, number: int, unacked: int, event_ack: float) -> None:
        session = self.executor.sessions.get(self.session(number))
        ack = max(0, session.sequence - unacked)
        blob = KEEP_ALIVE.pack(session.id, ack, int(session.event_index * event_ack))
        self.log.append(ItemKind.KEEP_ALIVE, 0, 0, 0, 1, blob)

    def end(self, number: int, expired: bool) -> None:
        self.log.end(self.session(number), expired=expired)

    def advance(self, seconds: float) -> None:
        self.log.advance(seconds)


NUMBERS = range(SESSIONS_MAX)


def others(kinds: list[str]) -> dict[str, Arguments]:
    """What happens beside commands."""
    return {
        "open": (),
        "again": (NUMBERS, range(4)),
        "keep_alive": (NUMBERS, range(4), (0, 0.7, 1)),
        "end": (NUMBERS, (False, True)),
        "advance": ((0.1, 0.5, 2),),
        "delete": (NUMBERS, kinds),
        "create": (NUMBERS, kinds),
    }


def steps(kinds: list[str]) -> st.SearchStrategy[tuple[Any, ...]]:
    """One thing that happens, for short histories that are made shorter when they fail."""

    def drawn(arguments: Arguments) -> st.SearchStrategy[tuple[Any, ...]]:
        return st.tuples(*map(st.sampled_from, arguments))

    commands = [
        st.tuples(
            *(st.just("commands"), st.sampled_from(NUMBERS), st.integers(0, 1), st.just(kind)),
            st.lists(st.one_of(*map(drawn, choices(kind))).map(flat), min_size=1, max_size=4),
            st.booleans(),
        )
        for kind in kinds
    ]
    rest = [drawn(((verb,), *arguments)) for verb, arguments in others(kinds).items()]
    return st.one_of(*commands, *commands, *rest)


def long_plan(random: Random, kinds: list[str], count: int) -> Iterator[tuple[Any, ...]]:
    """`count` things that happen, most of them commands. What is deleted is made anew at once."""
    rest = others(kinds)
    del rest["create"]
    for _ in range(count):
        if random.random() < 0.1:
            guard = random.choice(("lock", "election")), [wait_queue.CHECK_TOKEN, random.choice(INDICES)]
            drawn = [(kind, flat(map(random.choice, random.choice(choices(kind))))) for kind in random.sample(kinds, 1)]
            yield "together", random.choice(NUMBERS), random.randrange(2), [guard, *drawn][random.randrange(2) :]
        elif random.random() < 0.7:
            kind = random.choice(kinds)
            rows = [flat(map(random.choice, random.choice(choices(kind)))) for _ in range(random.randint(1, 4))]
            yield "commands", random.choice(NUMBERS), random.randrange(2), kind, rows, random.random() < 0.5
        else:
            verb = random.choice(list(rest))
            arguments = [random.choice(each) for each in rest[verb]]
            yield verb, *arguments
            if verb == "delete":
                yield "create", *arguments


LEAVE: list[tuple[Any, ...]] = [
    ("advance", 0.6),
    ("keep_alive", 1, 1, 0.7),
    ("again", 0, 0),
    ("end", 0, True),
    ("advance", 5),
]
EVENTFUL: dict[str, list[tuple[Any, ...]]] = {
    "map": [
        ("open",),
        ("commands", 1, 0, "map", [[map_machine.LISTEN, 1, None], [map_machine.LISTEN, 3, b"b"]], False),
        ("commands", 1, 1, "map", [[map_machine.LISTEN, 3, None]], False),
        ("commands", 0, 0, "map", [[map_machine.PUT, b"b", b"1", 0, 1], [map_machine.PUT, b"a", b"1", 500, 1]], False),
        ("commands", 1, 0, "map", [[map_machine.PUT, b"c", b"1", 3_000, 0]], True),
        ("commands", 0, 0, "map", [[map_machine.PUT, b"d", b"1", 0, 1], [map_machine.PUT, b"b", b"2", 0, 1]], True),
        *LEAVE,
    ],
    "set": [
        ("open",),
        ("commands", 1, 0, "set", [[set_.LISTEN, set_.REMOVED], [set_.LISTEN, set_.ADDED]], False),
        ("commands", 0, 0, "set", [[set_.ADD, b"b", 0, 1], [set_.ADD, b"a", 500, 1]], False),
        ("commands", 1, 0, "set", [[set_.ADD, b"c", 3_000, 0]], True),
        *LEAVE,
    ],
    "value": [
        ("open",),
        ("commands", 1, 0, "value", [[value_.LISTEN], [value_.SET, b"1", 500, 0]], False),
        ("advance", 2),
        ("commands", 0, 0, "value", [[value_.SET, b"1", 3_000, 1]], False),
        *LEAVE,
    ],
    "number": [
        ("open",),
        ("commands", 1, 0, "number", [[counter.LISTEN], [counter.ADD, 1]], False),
        ("commands", 0, 0, "number", [[counter.SET, counter.NUMBER_MAX], [counter.ADD, 1]], False),
        *LEAVE,
    ],
    "permits": [
        ("open",),
        ("commands", 0, 0, "permits", [[wait_queue.ACQUIRE, 1, -1, 2, 2], [wait_queue.ACQUIRE, 2, 700, 1, 2]], False),
        (
            "commands",
            1,
            0,
            "permits",
            [[wait_queue.ACQUIRE, 1, 3_000, 2, 3], [wait_queue.ACQUIRE, 2, -1, 1, 3]],
            False,
        ),
        *LEAVE[:-1],
        ("commands", 0, 0, "permits", [[wait_queue.ACQUIRE, 5, 0, 1, 9]], False),
        ("advance", 5),
    ],
    "queue": [
        ("open",),
        ("commands", 0, 0, "queue", [[queue_machine.PUT, b"1", 0, 0], [queue_machine.PUT, b"2", 500, 0]], False),
        (
            "commands",
            0,
            0,
            "queue",
            [[wait_queue.ACQUIRE, 1, -1, 0, 1], [wait_queue.ACQUIRE, 2, -1, 1_000, 2]],
            False,
        ),
        ("commands", 1, 0, "queue", [[wait_queue.ACQUIRE, 1, 3_000, 0, 2], [queue_machine.PUT, b"1", 0, 0]], False),
        *LEAVE,
    ],
    "etcd": [
        ("open",),
        ("commands", 1, 0, "etcd", [[etcd.LISTEN], [etcd.GRANT, 7, 3], [etcd.GRANT, 8, 60]], False),
        ("commands", 0, 0, "etcd", [[etcd.WRITE, data] for data in ETCD_WRITES[:6]], False),
        ("advance", 2),
        ("commands", 0, 0, "etcd", [[etcd.KEEP_ALIVE, 7]], False),
        *LEAVE,
    ],
    "topic": [
        ("open",),
        ("commands", 1, 0, "topic", [[topic.LISTEN]], False),
        ("commands", 1, 1, "topic", [[topic.LISTEN]], False),
        ("commands", 0, 0, "topic", [[topic.LISTEN], [topic.PUBLISH, b"1"], [topic.PUBLISH, b"2"]], False),
        ("commands", 0, 0, "topic", [[topic.PUBLISH, b"3"]], False),
        *LEAVE,
        ("commands", 1, 0, "topic", [[topic.PUBLISH, b"4"]], False),
    ],
    "counter": [
        ("open",),
        ("commands", 0, 0, "counter", [[ADD, 2], [SET_TIMER, 100], [SET_TIMER, 2_000]], False),
        *LEAVE,
    ],
    "bank": [("commands", 0, 0, "bank", [[1, b"\x92\x05\xa1n"]], False), *LEAVE],
}
EVENTFUL["lock"] = EVENTFUL["election"] = [
    ("open",),
    *(
        ("commands", 0, 0, kind, [[wait_queue.ACQUIRE, 1, -1], [wait_queue.ACQUIRE, 2, 700]], False)
        for kind in ("lock", "election")
    ),
    *(("commands", 1, 0, kind, [[wait_queue.ACQUIRE, 1, 3_000]], False) for kind in ("lock", "election")),
    *(("commands", 1, 1, kind, [[wait_queue.ACQUIRE, 1, -1]], False) for kind in ("lock", "election")),
    *LEAVE[:-1],
    *(("commands", 0, 0, kind, [[wait_queue.ACQUIRE, 5, 0]], False) for kind in ("lock", "election")),
    ("advance", 5),
]
