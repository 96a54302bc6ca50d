"""A process that reads and writes a shared directory until it is killed, and records its history. Any release runs it.

Usage: python reading_worker.py DIRECTORY HISTORY_FILE (blocking | threads | asyncio | django) (built-in | own)
"""

import asyncio
import inspect
import json
import os
import random
import sys
import threading
import time
from collections.abc import Generator
from functools import partial
from itertools import count
from typing import Any

import copycat
from copycat import blocking
from copycat.collections import DistributedCache, DistributedMap
from copycat.resource import StateMachine, command, query

KEYS = (":1:a", ":1:b")  # as Django stores the keys "a" and "b"
MAP, CACHE, OWN = "map", "django/cache", "own"
OPTIONS: dict[str, Any] = {"timeout": 600, "session_timeout": 3600}  # nothing fails, however busy the machine is
READS_PER_WRITE = 40
START_A_CALL = "size"
"""A call that is not awaited. The next read must then be a query, whose response may race with a write."""

Call = tuple[str, str, tuple[Any, ...]]
"""The path of a resource, the name of a method, and its arguments."""

numbers = count(os.getpid() * 10**8)
cached_query: Any = query(cached=True) if "cached" in inspect.signature(query).parameters else query


class OwnMap(StateMachine, name="own map"):
    """A map with cached queries, in which a timer can make a write."""

    entries: dict[str, int]
    scheduled: list[int]

    def __init__(self) -> None:
        self.entries = {}
        self.scheduled = []

    @command
    def put(self, key: str, value: int) -> None:
        self.entries[key] = value

    @command
    def put_later(self, key: str, value: int) -> None:
        self.scheduled.append(value)
        self.executor.schedule(1 + value % 30, self._put_now, key, value)

    def _put_now(self, key: str, value: int) -> None:
        self.scheduled.remove(value)
        self.entries[key] = value

    @command
    def remove(self, key: str) -> None:
        self.entries.pop(key, None)

    @query
    def is_scheduled(self, value: int) -> bool:
        return value in self.scheduled

    @query
    def size(self) -> int:
        return len(self.entries)

    @cached_query
    def get(self, key: str) -> int | None:
        return self.entries.get(key)

    @cached_query
    def get_many(self, keys: list[str]) -> dict[str, int]:
        return {key: self.entries[key] for key in keys if key in self.entries}


def plan_calls(history: int, paths: list[str], cc: Any) -> Generator[Call | None, Any]:
    """Yield calls, receive their results, and append the operations to `history`. None asks for a short sleep."""

    def record(**facts: Any) -> None:
        os.write(history, json.dumps(facts).encode() + b"\n")

    # Of consecutive reads with the same result, only the first and the last can contradict the history.
    last_reads: dict[tuple[str, str | None], dict[str, Any]] = {}

    def read(path: str, key: str | None) -> Generator[Call, Any]:
        """Read one key, or all keys for None."""
        f, argument = ("get", key) if key else ("get_many", random.sample(KEYS, len(KEYS)))
        began = time.monotonic_ns()
        result = yield path, f, (argument,)
        facts = {"f": f, "resource": path, "key": key, "began": began, "ended": time.monotonic_ns()}
        result = result if key else repr(sorted(result.items()))
        previous = last_reads.get((path, key))
        if previous is None or previous["result"] != result:
            if previous is not None:
                record(process=next(numbers), **previous)
            record(process=next(numbers), **facts, result=result)
        last_reads[path, key] = {**facts, "result": result}

    timers = 0
    while True:
        # Reads come first, so that they run before a process that was paused notices a takeover.
        for _ in range(READS_PER_WRITE):
            path = random.choice(paths)
            if random.random() < 0.1:
                yield path, START_A_CALL, ()
            yield from read(path, random.choice((*KEYS, None)))
        path = random.choice(paths)
        key = random.choice(KEYS)
        number = next(numbers)
        f, arguments = ("put", (key, number)) if random.random() < 0.9 else ("remove", (key,))
        # The process may be killed during the write, so the start is recorded separately.
        record(process=number, f=f, resource=path, key=key, value=number, began=time.monotonic_ns())
        if path == OWN and f == "put" and random.random() < 0.5:
            yield path, "put_later", arguments
            while (yield path, "is_scheduled", (number,)):
                yield from read(path, key)  # the timer must discard this result
            timers += 1
        else:
            yield path, f, arguments
        ended = time.monotonic_ns()
        yield from read(path, key)
        record(process=number, ended=ended, counts=getattr(cc, "local_read_counts", {}) | {"timers": timers})
        yield None


def pause_seconds() -> float:
    return random.uniform(0.001, 0.02)


def run_blocking(history: int, cc: Any, handles: dict[str, Any]) -> None:
    plan = plan_calls(history, list(handles), cc)
    result = None
    while True:
        call = plan.send(result)
        if call is None:
            time.sleep(pause_seconds())
        elif call[1] != START_A_CALL:
            result = getattr(handles[call[0]], call[1])(*call[2])
        elif call[0] == OWN:
            handles[OWN].start(OwnMap.size)
        elif not isinstance(handles[call[0]], DjangoCache):
            handles[call[0]].start.size()


async def run_asyncio(directory: str, history: int, own: dict[str, Any]) -> None:
    async with copycat.open(directory, shared=True, resources=[*own.values()], **OPTIONS) as cc:
        classes = own or {MAP: DistributedMap, CACHE: DistributedCache}
        handles = {path: await cc.create(path, each) for path, each in classes.items()}
        plan = plan_calls(history, list(handles), cc)
        result = None
        while True:
            call = plan.send(result)
            work = asyncio.sleep(pause_seconds()) if call is None else getattr(handles[call[0]], call[1])(*call[2])
            result = None if call is not None and call[1] == START_A_CALL else await work


class DjangoCache:
    """Django's cache backend, under the method names of a map."""

    def __init__(self, directory: str) -> None:
        from copycat.django.cache import Cache

        options = {"SOCKET_TIMEOUT": 600, "OPEN": OPTIONS}
        self.cache = Cache(directory, {"TIMEOUT": None, "KEY_FUNCTION": lambda key, *_: key, "OPTIONS": options})
        self.get = self.cache.get
        self.get_many = self.cache.get_many
        self.put = self.cache.set
        self.remove = self.cache.delete


def exit_after_failure(failure: threading.ExceptHookArgs) -> None:
    threading.__excepthook__(failure)
    os._exit(1)


def main(directory: str, history_path: str, kind: str, resources: str) -> None:
    own: dict[str, Any] = {OWN: OwnMap} if resources == "own" else {}
    history = os.open(history_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    if kind == "asyncio":
        asyncio.run(run_asyncio(directory, history, own))
    elif kind == "django":
        django = DjangoCache(directory)
        run_blocking(history, django.cache._location.copycat, {CACHE: django})
    else:
        cc = blocking.open(directory, shared=True, resources=[*own.values()], **OPTIONS)
        classes = own or {MAP: blocking.DistributedMap, CACHE: blocking.DistributedCache}
        handles = {path: cc.create(path, each) for path, each in classes.items()}
        threading.excepthook = exit_after_failure
        for _ in range(2 if kind == "threads" else 0):
            threading.Thread(target=partial(run_blocking, history, cc, handles), daemon=True).start()
        run_blocking(history, cc, handles)


if __name__ == "__main__":
    main(*sys.argv[1:])
