"""A client process that runs a benchmark job against etcd or ZooKeeper, using their usual Python libraries.

`peer_client SYSTEM JOB` runs a job of `copycat.cli.bench_client` in one session. Each library call is wrapped in a
future, so the load generator that is used for Copycat can keep the same number of operations in flight.
"""

import asyncio
import json
import random
import sys
from asyncio import Future
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Protocol

from benchmarks.harness.peer_servers import ETCD, ZOOKEEPER
from copycat.cli.bench_client import SETUP_BATCH_SIZE, BenchJob
from copycat.cli.measuring import LoadGenerator, Measurements, OperationStarter, run_measured_load
from copycat.util.loop_thread import new_event_loop
from copycat.util.tasks import TaskOwner


class Store(Protocol):
    """The operations that the benchmark performs on etcd or ZooKeeper."""

    def put(self, key: str, value: bytes) -> "Future[Any]": ...

    def get(self, key: str) -> "Future[Any]": ...

    def lock_and_unlock(self) -> "Future[Any]":
        """Acquire and release an uncontended lock."""


class EtcdStore:
    """An adapter for the etcd client aetcd, whose calls are coroutines."""

    def __init__(self, client: Any, job: BenchJob, tasks: TaskOwner) -> None:
        self._client = client
        self._serializable = job.consistency == "SERIALIZABLE"
        self._tasks = tasks

    def put(self, key: str, value: bytes) -> "Future[Any]":
        return self._start(self._client.put(key.encode(), value))

    def get(self, key: str) -> "Future[Any]":
        return self._start(self._client.get(key.encode(), serializable=self._serializable))

    def lock_and_unlock(self) -> "Future[Any]":
        return self._start(self._lock_and_unlock())

    async def _lock_and_unlock(self) -> None:
        lock = self._client.lock(b"alone", ttl=60)
        await lock.acquire()
        await lock.release()

    def _start(self, work: Coroutine[Any, Any, Any]) -> "Future[Any]":
        return self._tasks.start(work, name="call")


class ZooKeeperStore:
    """An adapter for the ZooKeeper client kazoo, which delivers its results in a separate thread."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._loop = asyncio.get_running_loop()

    def put(self, key: str, value: bytes) -> "Future[Any]":
        return self._wrap_in_future(self._client.set_async(f"/{key}", value))

    def get(self, key: str) -> "Future[Any]":
        return self._wrap_in_future(self._client.get_async(f"/{key}"))

    def create(self, key: str, value: bytes) -> "Future[Any]":
        return self._wrap_in_future(self._client.create_async(f"/{key}", value))

    def lock_and_unlock(self) -> "Future[Any]":
        return self._loop.run_in_executor(None, self._lock_and_unlock)

    def _lock_and_unlock(self) -> None:
        with self._client.Lock("/alone"):
            pass

    def _wrap_in_future(self, called: Any) -> "Future[Any]":
        future: Future[Any] = self._loop.create_future()
        called.rawlink(lambda result: self._loop.call_soon_threadsafe(complete_future, future, result))
        return future


def complete_future(future: "Future[Any]", result: Any) -> None:
    """Copy the result or exception of a kazoo call to `future`. This must run on the event loop."""
    if result.exception is not None:
        future.set_exception(result.exception)
    else:
        future.set_result(result.value)


@asynccontextmanager
async def connect_etcd(job: BenchJob, keys: list[str], value: bytes) -> AsyncIterator[Store]:
    """Connect to etcd and yield the store. For a job that reads, write the keys first."""
    import aetcd

    host, _, port = job.members.rpartition(":")
    tasks = TaskOwner("etcd")
    async with aetcd.Client(host=host, port=int(port)) as client:
        store = EtcdStore(client, job, tasks)
        if job.kind == "get":
            await in_chunks(keys, lambda key: store.put(key, value))
        try:
            yield store
        finally:
            await tasks.close()


@asynccontextmanager
async def connect_zookeeper(job: BenchJob, keys: list[str], value: bytes) -> AsyncIterator[Store]:
    """Connect to ZooKeeper, create the nodes for `keys` if they are missing, and yield the store."""
    from kazoo.client import KazooClient

    client = KazooClient(hosts=job.members)
    await asyncio.to_thread(client.start, 30)
    try:
        store = ZooKeeperStore(client)
        if await asyncio.to_thread(client.exists, f"/{keys[-1]}") is None:
            await in_chunks(keys, lambda key: store.create(key, value))
        yield store
    finally:
        await asyncio.to_thread(client.stop)
        client.close()


async def in_chunks(keys: list[str], start: Callable[[str], "Future[Any]"]) -> None:
    """Call `start` for every key, and await the resulting futures one chunk at a time."""
    for at in range(0, len(keys), SETUP_BATCH_SIZE):
        await asyncio.gather(*map(start, keys[at : at + SETUP_BATCH_SIZE]))


CONNECTORS = {ETCD.name: connect_etcd, ZOOKEEPER.name: connect_zookeeper}


async def run_job(system: str, job: BenchJob) -> Measurements:
    """Connect, print READY, wait for GO on stdin, and then run the job and return its measurements."""
    keys = [f"{job.client}-{number}" for number in range(job.keys)]
    value = random.Random(job.client).randbytes(job.value_bytes)
    async with CONNECTORS[system](job, keys, value) as store:
        return await run_measured_load(
            LoadGenerator([operation_starter(store, job, keys, value)], job.in_flight), job.seconds
        )


def operation_starter(store: Store, job: BenchJob, keys: list[str], value: bytes) -> OperationStarter:
    """Return a function that starts one operation of the job."""
    rng, count = random.Random(job.client), len(keys)
    if job.kind == "cycle":
        return store.lock_and_unlock
    if job.kind == "get":
        return lambda: store.get(keys[int(rng.random() * count)])
    return lambda: store.put(keys[int(rng.random() * count)], value)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        print(json.dumps(runner.run(run_job(sys.argv[1], BenchJob(**json.loads(sys.argv[2]))))), flush=True)
