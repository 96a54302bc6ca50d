"""Micro-benchmarks of the state machine behind the etcd API, without the log, sessions or HTTP."""

from collections.abc import Callable
from functools import partial
from itertools import count, cycle
from typing import Any

from benchmarks.harness.micro import Timer, micro_benchmark, time_with_pyperf
from copycat.etcd.machine import GRANT, KEEP_ALIVE, READ, WRITE, EtcdMachine
from copycat.etcd.messages import (
    Compare,
    CompareTarget,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    encode_message,
)

KEY_COUNT = 20_000
HUNDRED_KEY_RANGE = b"service/0001", b"service/0002"  # the range of a hundred keys
VALUE = bytes(100)


class StubExecutor:
    """A stub with the parts of the executor that `EtcdMachine` uses. Its clock never advances."""

    time = 0
    version = EtcdMachine.latest_version

    def __init__(self) -> None:
        self.operations: dict[int, Callable[..., Any]] = {}

    def register_command(self, operation_id: int, callback: Callable[..., Any], **_: Any) -> None:
        self.operations[operation_id] = callback

    register_query = register_command

    def schedule(self, *_: Any) -> "StubExecutor":
        """Return a fake timer that never fires."""
        return self

    def cancel(self) -> None:
        """Do nothing, because the fake timer never fires."""


class FilledStore:
    """An etcd state machine that is filled with 14-byte keys and 100-byte values."""

    def __init__(self) -> None:
        executor: Any = StubExecutor()
        EtcdMachine().configure(executor)
        self._operations = executor.operations
        for number in range(KEY_COUNT):
            self.execute(WRITE, encode_message(PutRequest(key(number * 7919 % KEY_COUNT), VALUE)))

    def execute(self, operation: int, *arguments: Any) -> Any:
        return self._operations[operation](None, *arguments)


def key(number: int) -> bytes:
    return b"service/%06d" % number


def request_timer(operation: int, *requests: RequestOp) -> Timer:
    """Create a timer that executes `requests` in a cycle, one request per call."""

    def setup() -> Callable[[], Any]:
        store, data = FilledStore(), cycle(list(map(encode_message, requests)))
        return lambda: store.execute(operation, next(data))

    return Timer(setup)


def put_new_keys_timer() -> Timer:
    def setup() -> Callable[[], Any]:
        store, numbers = FilledStore(), count(KEY_COUNT)
        return lambda: store.execute(WRITE, encode_message(PutRequest(key(next(numbers)), VALUE)))

    return Timer(setup)


def keep_alive_timer() -> Timer:
    def setup() -> Callable[[], Any]:
        store = FilledStore()
        store.execute(GRANT, 7, 10)
        return partial(store.execute, KEEP_ALIVE, 7)

    return Timer(setup)


CREATE_IF_ABSENT = TxnRequest((Compare(b"lock", CompareTarget.CREATE),), (PutRequest(b"lock"),))

TIMERS = {
    "put": request_timer(WRITE, *(PutRequest(key(number), VALUE) for number in range(1000))),
    "put, new key, with its encoding": put_new_keys_timer(),
    "create a key if it is absent, and delete it": request_timer(WRITE, CREATE_IF_ABSENT, DeleteRangeRequest(b"lock")),
    "get": request_timer(READ, *(RangeRequest(key(number)) for number in range(1000))),
    "range of 100 keys": request_timer(READ, RangeRequest(*HUNDRED_KEY_RANGE)),
    "range of 100 keys, 5,000 revisions ago": request_timer(
        READ, RangeRequest(*HUNDRED_KEY_RANGE, revision=KEY_COUNT - 5000)
    ),
    f"count {KEY_COUNT:,} keys": request_timer(READ, RangeRequest(b"a", b"z", count_only=True)),
    "keep a lease alive": keep_alive_timer(),
}

BENCHMARK = micro_benchmark(
    "etcd", "Microseconds of the state machine for a request of etcd, with 20,000 keys.", TIMERS
)

if __name__ == "__main__":
    time_with_pyperf("benchmarks.cases.micro.etcd", TIMERS)
