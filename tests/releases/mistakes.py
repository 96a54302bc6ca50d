"""Common mistakes of people who know other libraries or are in a hurry, and the error that each one gets.

Run as a script, this module prints the errors of the importable `copycat` package as JSON.
"""

import ast
import asyncio
import gc
import inspect
import json
import logging
import os
import pickle
import socket
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

WORKS: Final = "works"

MISTAKES: Final = {
    'await users.put("a", None)': "remove",
    "if lock.try_lock(): pass": "if await",
    'await users.close(); await users.get("a")': "create or get another",
    'await cc.get("nothing", DistributedMap)': "create it",
    'await cc.create("users", blocking.DistributedMap)': "use DistributedMap of copycat.collections",
    "copycat.open(nowhere)": "write 'copycat://",
    'await copycat.open("copycat://" + nowhere, timeout=0.2)': "run: copycat status",
    "blocking.open()": "copycat.open",
    "async with lock: pass": WORKS,
    "async with lock.hold(), lock.hold(): pass": "pass `held` on",
    "await lock.unlock()": "nothing to unlock",
    'await users.get("a", timeout="5")': "number of seconds",
    'await users.put("a", 1, mode="EPHEMERAL")': "PersistenceMode.PERSISTENT or EPHEMERAL",
    'await users.put("a", "one")': "'users'",
    "await users.put(1, 1)": "'users'",
    'await cc.create("users", DistributedLock)': "it is a DistributedMap",
    'await users.put("a", 1); await (await cc.get("users", DistributedMap[str, str])).get("a")': "'users'",
    'await copycat.open().create("users", DistributedMap)': "open()",
    'copycat.open("copycat://localhost")': "copycat://localhost:5001",
    'await asyncio.to_thread(users.get, "a")': "copycat.blocking",
    'await users.put("a", 1, guard=await lock.lock())': "lock.guard(token)",
    'copycat.open("data", share=True)': "write shared=",
    'await cc.create(DistributedMap, "users")': "create('users', DistributedMap)",
    'cc.create("users", DistributedMap).put("a", 1)': "'Copycat.create' was never awaited",
    "with lock.hold(): pass": "async with",
    "pickle.dumps(users)": "write await cc.create('users', ...)",
    'users.get("a") == 1': "write: await",
    'DistributedLock("invoices")': "write await cc.create(path, DistributedLock)",
    "await lock.lock(); await lock.release()": WORKS,
    'asyncio.create_task(users.put("a", 1))': "await it, or use asyncio.gather",
}
"""Maps a line of a program to the text that its error or warning must contain."""

GUESSES: Final = {
    'users.set("a", 1)': "write await users.put(key, value)",
    'users.incr("a")': "write await users.add(key)",
    'users.expire("a", 60)': "write await users.touch(key, ttl=seconds)",
    'users.exists("a")': "write await users.contains_key(key)",
    'users["a"]': "write await users.get(key)",
    'cc.set("a", 1)': "await users.put(key, value)",
    'await cc.get("a")': "cc.create(path, DistributedMap)",
    'cc.lock("x")': "cc.create(path, DistributedLock)",
    'await with_thread(lambda users: users.put("a", 1, ex=60))': "write users.put(key, value, ttl=seconds)",
    'users.put("a", 1, ex=60)': "unexpected keyword argument 'ex'",  # Python's own message
    'users.delete("a")': "write await users.remove(key)",
    "await lock.acquire(); lock.release()": WORKS,
    "if lock.acquire(): pass": "if await",
    "gpus.acquire()": "write async with gpus.hold(",
    "cc.start()": "write await cc.open()",
    'await cc.create("/a", b"data")': "cc.create(path, DistributedMap)",
    'cc.Lock("/l")': "cc.create(path, DistributedLock)",
    "cc.add_listener(print)": "write cc.on_state_change(callback)",
    'cc.put("a", "1")': "await users.put(key, value)",
    'cc.watch("a")': "users.watch()",
    "cc.lease(10)": "ttl=seconds",
    "jobs.qsize()": "write await jobs.size()",
    "jobs.get_nowait()": "timeout=0",
    "jobs.task_done()": "jobs.take()",
    "with lock: pass": "write async with lock.hold()",
    "await lock.locked()": WORKS,
    "if lock.locked(): pass": "if await",
    "await jobs.join()": WORKS,
    "await jobs.get(block=False)": "QueueEmptyError",
    "len(users)": "write await users.size()",
    'await users.get("a", 0)': WORKS,
    'await with_thread(lambda users: users.start.put("a", 1).result())': WORKS,
    'copycat.open("localhost")': 'write copycat.open("copycat://localhost:5001")',
    "await users.keys()": WORKS,
    "await users.watch().close()": WORKS,
    "await lock.hold()": "async with",
    "with users.mirror(): pass": "write async with handle.mirror() as local",
    "for changes in users.watch(): pass": "write async for",
    "list(users.keys())": "await it for a list",
    "await cc.delete(users)": "write 'users', or handle.path",
    "await cc.paths(None)": '"" matches all paths',
    'await cc.create("users", dict)': "cc.create(path, DistributedMap)",
    'await users.get("a", consistency="strong")': "write copycat.ConsistencyLevel.LINEARIZABLE",
}
"""More lines, each with the text that its error or warning must contain."""


class WarningCollector(logging.Handler):
    """Collects Copycat's warnings, except the warning that every in-memory cluster logs at startup."""

    def __init__(self, said: list[str]) -> None:
        super().__init__(logging.WARNING)
        self._said = said

    def emit(self, record: logging.LogRecord) -> None:
        if "is private to this process" not in record.getMessage():
            self._said.append(f"log: {record.getMessage()}")


@contextmanager
def capture_messages() -> Iterator[list[str]]:
    """Collect all the text that a user would see: the error, warnings and log messages."""
    said: list[str] = []
    logging.root.handlers = [WarningCollector(said)]
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("default")
        try:
            yield said
        except Exception as error:
            said.insert(0, f"{type(error).__name__}: {error}")
            error.__traceback__ = error.obj = None  # type: ignore[attr-defined]  # they keep coroutines alive
        gc.collect()
    said += [f"{each.category.__name__}: {each.message}" for each in warned]


async def answer(line: str, nowhere: str) -> str:
    """Run `line` in a program that has one resource of each type. No server listens at the address `nowhere`."""
    import copycat
    from copycat import blocking, collections, coordination

    def without_await(use: Callable[[Any], object]) -> object:
        with blocking.open() as other:
            return use(other.create("users", blocking.DistributedMap))

    async with copycat.open() as cc:
        names: dict[str, Any] = {
            "asyncio": asyncio,
            "blocking": blocking,
            "copycat": copycat,
            "pickle": pickle,
            "DistributedMap": collections.DistributedMap,
            "DistributedLock": coordination.DistributedLock,
            "cc": cc,
            "nowhere": nowhere,
            "with_thread": partial(asyncio.to_thread, without_await),
            "users": await cc.create("users", collections.DistributedMap[str, int]),
            "lock": await cc.create("lock", coordination.DistributedLock),
            "gpus": await cc.create("gpus", coordination.DistributedSemaphore),
            "jobs": await cc.create("jobs", coordination.DistributedQueue),
        }
        with capture_messages() as said:
            running = eval(compile(line, "program", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
            if inspect.iscoroutine(running):
                await running
    return " | ".join(said) or WORKS


def answers() -> dict[str, str]:
    """Return the output of each line."""
    with tempfile.TemporaryDirectory() as directory, socket.socket() as deaf:
        os.chdir(directory)
        deaf.bind(("127.0.0.1", 0))
        found = {}
        for line in MISTAKES | GUESSES:
            found[line] = asyncio.run(answer(line, f"127.0.0.1:{deaf.getsockname()[1]}"))
            gc.freeze()  # each collection would look through all modules
        os.chdir(os.sep)
    return found


if __name__ == "__main__":
    sys.stdout.write(json.dumps(answers()))
