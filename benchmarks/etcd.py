"""Micro-benchmarks of the state machine behind the etcd API, without the log, sessions or HTTP."""

from collections.abc import Callable
from functools import partial
from itertools import count, cycle
from typing import Any

from benchmarks.micro import Timer, micro, time_with_pyperf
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

KEYS = 20_000
HUNDRED = b"service/0001", b"service/0002"  # the range of a hundred keys
VALUE = bytes(100)


class NoExecutor:
    """A stub with the parts of the executor that `EtcdMachine` uses. Its clock never advances."""

    time = 0

    def __init__(self) -> None:
        self.operations: dict[int, Callable[..., Any]] = {}

    def register_command(self, operation_id: int, callback: Callable[..., Any], **_: Any) -> None:
        self.operations[operation_id] = callback

    register_query = register_command

    def schedule(self, *_: Any) -> "NoExecutor":
        """Return a fake timer that never fires."""
        return self

    def cancel(self) -> None:
        """Do nothing, because the fake timer never fires."""


class Store:
    """An etcd state machine that is filled with 14-byte keys and 100-byte values."""

    def __init__(self) -> None:
        executor: Any = NoExecutor()
        EtcdMachine().configure(executor)
        self._operations = executor.operations
        for number in range(KEYS):
            self.ask(WRITE, encode_message(PutRequest(key(number * 7919 % KEYS), VALUE)))

    def ask(self, operation: int, *arguments: Any) -> Any:
        return self._operations[operation](None, *arguments)


def key(number: int) -> bytes:
    return b"service/%06d" % number


def asks(operation: int, *requests: RequestOp) -> Timer:
    """Create a timer that executes `requests` in a cycle, one request per call."""

    def make() -> Callable[[], Any]:
        store, data = Store(), cycle(list(map(encode_message, requests)))
        return lambda: store.ask(operation, next(data))

    return Timer(make)


def new_keys() -> Timer:
    def make() -> Callable[[], Any]:
        store, numbers = Store(), count(KEYS)
        return lambda: store.ask(WRITE, encode_message(PutRequest(key(next(numbers)), VALUE)))

    return Timer(make)


def keep_alive() -> Timer:
    def make() -> Callable[[], Any]:
        store = Store()
        store.ask(GRANT, 7, 10)
        return partial(store.ask, KEEP_ALIVE, 7)

    return Timer(make)


TAKE = TxnRequest((Compare(b"lock", CompareTarget.CREATE),), (PutRequest(b"lock"),))

TIMERS = {
    "put": asks(WRITE, *(PutRequest(key(number), VALUE) for number in range(1000))),
    "put, new key, with its encoding": new_keys(),
    "create a key if it is absent, and delete it": asks(WRITE, TAKE, DeleteRangeRequest(b"lock")),
    "get": asks(READ, *(RangeRequest(key(number)) for number in range(1000))),
    "range of 100 keys": asks(READ, RangeRequest(*HUNDRED)),
    "range of 100 keys, 5,000 revisions ago": asks(READ, RangeRequest(*HUNDRED, revision=KEYS - 5000)),
    f"count {KEYS:,} keys": asks(READ, RangeRequest(b"a", b"z", count_only=True)),
    "keep a lease alive": keep_alive(),
}

BENCHMARK = micro("etcd", "Microseconds of the state machine for a request of etcd, with 20,000 keys.", TIMERS)

if __name__ == "__main__":
    time_with_pyperf("benchmarks.etcd", TIMERS)
