"""The least that a replicated write costs in Python: a yardstick, not a system.

Three servers and their clients, on loopback. The first server always leads: no elections, sessions, snapshots or care
for failures. But what no durable write can do without is here: a frame and its decoding, an entry with a checksum, one
`write` and one sync a batch on every server, a majority, applying on all of them, and a future for each call.

    python benchmarks/ceiling.py IN_FLIGHT SECONDS VALUE_BYTES [--clients N] [--flush thread|inline] [--dir DIR]

See `yardstick` for what it prints.
"""

import asyncio
import json
import os
import random
import struct
import sys
import tempfile
import time
import zlib
from argparse import SUPPRESS, ArgumentParser, Namespace
from asyncio import Future
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import msgspec

from copycat.cli.measuring import Load, bear, end, measure, spawn
from copycat.testing.processes import LOOPBACK, free_ports
from copycat.util.loop_thread import new_event_loop

LENGTH: Final = struct.Struct(">I")
BATCH: Final = struct.Struct(">QQI")  # first index, commit index, number of entries
RECORD: Final = struct.Struct(">II")  # length, checksum
INDEX: Final = struct.Struct(">Q")
SERVERS: Final = 3
KEYS: Final = 10_000
TERM: Final = 1
SESSION: Final = 1
OPERATION: Final = 1
WRITE_BUFFER_BYTES: Final = 1 << 22
DIAL_AGAIN_S: Final = 0.02

sync = getattr(os, "fdatasync", os.fsync)  # which macOS lacks
encode = msgspec.msgpack.Encoder().encode

F = TypeVar("F", bound="Frames")


class Put(msgspec.Struct, array_like=True):
    """What a client asks for."""

    session: int
    sequence: int
    operation: int
    key: str
    value: bytes


class Entry(msgspec.Struct, array_like=True):
    """What is in every log."""

    index: int
    term: int
    time_ms: int
    session: int
    sequence: int
    operation: int
    key: str
    value: bytes


decode_put = msgspec.msgpack.Decoder(Put).decode
decode_entry = msgspec.msgpack.Decoder(Entry).decode
decode_reply = msgspec.msgpack.Decoder(tuple[int, int]).decode


class Frames(asyncio.Protocol):
    """A connection: `take` gets all frames that arrived together."""

    transport: asyncio.Transport

    def __init__(self, take: Callable[[list[bytes]], object]) -> None:
        self._take = take
        self._rest = b""
        self._out: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """asyncio turns Nagle's algorithm off by itself."""
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)

    def data_received(self, data: bytes) -> None:
        """Cut what came into frames."""
        data = self._rest + data if self._rest else data
        at = 0
        size = len(data)
        frames = []
        while size - at >= LENGTH.size:
            (length,) = LENGTH.unpack_from(data, at)
            if size - at - LENGTH.size < length:
                break
            at += LENGTH.size
            frames.append(data[at : at + length])
            at += length
        self._rest = data[at:]
        if frames:
            self._take(frames)

    def add(self, frame: bytes) -> bool:
        """Keep a frame until `flush`. Whether it is the first."""
        self._out += (LENGTH.pack(len(frame)), frame)
        return len(self._out) == 2

    def flush(self) -> None:
        """Send what was added."""
        self.transport.write(b"".join(self._out))
        self._out.clear()


async def connect(port: int, make: Callable[[], F]) -> F:
    """A connection to a server, which may still be starting."""
    while True:
        try:
            return (await asyncio.get_running_loop().create_connection(make, LOOPBACK, port))[1]
        except OSError:
            await asyncio.sleep(DIAL_AGAIN_S)


# -- servers -----------------------------------------------------------------------------------------------------------


class Store:
    """What a server knows: its log, on disk and in memory, and the values up to what is committed."""

    def __init__(self, log: Path) -> None:
        self._file = os.open(log, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o600)
        self.entries: list[Entry] = []
        self.applied = 0
        self._values: dict[str, bytes] = {}
        self._sessions: dict[int, int] = {}

    def write(self, records: bytes) -> None:
        """Returns when they are on disk."""
        os.write(self._file, records)
        sync(self._file)

    def apply(self) -> Entry:
        """Apply the next entry."""
        entry = self.entries[self.applied]
        self._values[entry.key] = entry.value
        self._sessions[entry.session] = entry.sequence
        self.applied += 1
        return entry


class Follower(Frames):
    """The leader's connection to another server, there."""

    def __init__(self, store: Store) -> None:
        super().__init__(self._append)
        self._store = store

    def _append(self, frames: list[bytes]) -> None:
        store = self._store
        batches = []
        for frame in frames:
            _, commit, count = BATCH.unpack_from(frame)
            records = frame[BATCH.size :]
            at = 0
            batches.append(records)
            for _ in range(count):
                length, checksum = RECORD.unpack_from(records, at)
                at += RECORD.size
                body = records[at : at + length]
                at += length
                if zlib.crc32(body) != checksum:
                    sys.exit("a record is damaged")
                store.entries.append(decode_entry(body))
            while store.applied < commit:
                store.apply()
        store.write(b"".join(batches))
        self.add(INDEX.pack(len(store.entries)))
        self.flush()


class Leader:
    """The first server.

    Args:
        is_inline: it syncs on its event loop, and not beside it.
    """

    def __init__(self, store: Store, *, is_inline: bool) -> None:
        self._store = store
        self._thread = None if is_inline else ThreadPoolExecutor(1)
        self._loop = asyncio.get_running_loop()
        self._followers: list[Frames] = []
        self._stored = [0] * SERVERS  # the last index on each disk; the first is its own
        self._callers: list[Frames] = []  # of each entry
        self._waiting: list[tuple[Frames, Put]] = []
        self._is_busy = False

    async def follow(self, ports: list[int]) -> None:
        """Connect to the others."""
        for number, port in enumerate(ports, 1):
            self._followers.append(await connect(port, partial(Frames, partial(self._acknowledged, number))))

    def client(self) -> Frames:
        """A client's connection."""

        def take(frames: list[bytes]) -> None:
            self._waiting += [(connection, decode_put(frame)) for frame in frames]
            self._begin()

        connection = Frames(take)
        return connection

    def _begin(self) -> None:
        if self._waiting and not self._is_busy:
            self._is_busy = True
            self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        """Store and send all that came since the last batch."""
        taken, self._waiting = self._waiting, []
        first = len(self._store.entries) + 1
        now = int(time.time() * 1000)
        parts: list[bytes] = []
        for index, (caller, put) in enumerate(taken, first):
            entry = Entry(index, TERM, now, put.session, put.sequence, put.operation, put.key, put.value)
            body = encode(entry)
            parts += (RECORD.pack(len(body), zlib.crc32(body)), body)
            self._store.entries.append(entry)
            self._callers.append(caller)
        records = b"".join(parts)
        message = BATCH.pack(first, self._store.applied, len(taken)) + records
        for follower in self._followers:
            follower.add(message)
            follower.flush()
        last = len(self._store.entries)
        if self._thread is None:
            self._store.write(records)
            self._written(last)
        else:
            writing = self._loop.run_in_executor(self._thread, self._store.write, records)
            writing.add_done_callback(lambda _: self._written(last))

    def _written(self, last: int) -> None:
        self._stored[0], self._is_busy = last, False
        self._commit()
        self._begin()

    def _acknowledged(self, number: int, frames: list[bytes]) -> None:
        (self._stored[number],) = INDEX.unpack(frames[-1])
        self._commit()

    def _commit(self) -> None:
        """Apply and answer what a majority has on disk."""
        majority = sorted(self._stored)[SERVERS // 2]
        callers = []
        while self._store.applied < majority:
            caller = self._callers[self._store.applied]
            entry = self._store.apply()
            if caller.add(encode((entry.sequence, entry.index))):
                callers.append(caller)
        for caller in callers:
            caller.flush()


async def serve(number: int, options: Namespace) -> None:
    """Be this server until the process that started it ends."""
    store = Store(Path(options.dir) / f"log-{number}")
    loop = asyncio.get_running_loop()
    if number:
        await loop.create_server(partial(Follower, store), LOOPBACK, options.ports[number])
    else:
        leader = Leader(store, is_inline=options.flush == "inline")
        await leader.follow(options.ports[1:])
        await loop.create_server(leader.client, LOOPBACK, options.ports[0])
    await asyncio.to_thread(sys.stdin.read)


# -- clients -----------------------------------------------------------------------------------------------------------


class Client(Frames):
    """Calls the leader. All calls of a turn are one `write`."""

    def __init__(self) -> None:
        super().__init__(self._answer)
        self._loop = asyncio.get_running_loop()
        self._calls: dict[int, Future[int]] = {}
        self._sequence = 0

    def put(self, key: str, value: bytes) -> "Future[int]":
        """The future gives the index."""
        self._sequence += 1
        future = self._calls[self._sequence] = self._loop.create_future()
        if self.add(encode(Put(SESSION, self._sequence, OPERATION, key, value))):
            self._loop.call_soon(self.flush)
        return future

    def _answer(self, frames: list[bytes]) -> None:
        for frame in frames:
            sequence, index = decode_reply(frame)
            self._calls.pop(sequence).set_result(index)


async def call(options: Namespace) -> None:
    """Be a client, as `copycat.cli.measuring` wants it."""
    client, value, chooser = await connect(options.ports[0], Client), os.urandom(options.value_bytes), random.Random()
    load = Load([lambda: client.put(f"key{chooser.randrange(KEYS):05d}", value)], options.in_flight)
    print(json.dumps(await bear(load, options.seconds)), flush=True)


# -- all of them -------------------------------------------------------------------------------------------------------


async def compare(options: Namespace, directory: str) -> dict[str, Any]:
    """Start servers and clients; what a write costs."""
    numbers = (options.in_flight, options.seconds, options.value_bytes)
    given = [*map(str, numbers), "--flush", options.flush, "--dir", directory]
    given += ["--ports", ",".join(map(str, free_ports(SERVERS)))]
    start = partial(spawn, Path(__file__).stem, cwd=Path(__file__).parent)
    servers = [await start(*given, "--role", str(number)) for number in range(SERVERS)]
    try:
        clients = [await start(*given, "--role", "client") for _ in range(options.clients)]
        found = await measure(clients, {str(number): server.pid for number, server in enumerate(servers)}, "0")
    finally:
        await end(servers)
    return {
        "rate": found["per_second"],
        "p50_ms": found["median_ms"],
        "p99_ms": found["p99_ms"],
        **{f"{who}_us": found[f"cpu_us_{who}"] for who in ("leader", "follower", "servers", "client")},
    }


def main() -> None:
    """Measure, or be one of the processes that it takes."""
    parser = ArgumentParser(description="The least that a replicated write costs in Python.")
    parser.add_argument("in_flight", type=int, help="how many writes each client has under way")
    parser.add_argument("seconds", type=float, help="how long to measure")
    parser.add_argument("value_bytes", type=int, help="the size of a value")
    parser.add_argument("--clients", type=int, default=1, help="client processes (1)")
    parser.add_argument("--flush", choices=("thread", "inline"), default="thread", help="where it syncs (thread)")
    parser.add_argument("--dir", help="where logs go (a temporary directory)")
    parser.add_argument("--role", help=SUPPRESS)
    parser.add_argument("--ports", type=lambda text: [*map(int, text.split(","))], help=SUPPRESS)
    options = parser.parse_args()
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        if options.role == "client":
            runner.run(call(options))
        elif options.role is not None:
            runner.run(serve(int(options.role), options))
        else:
            with tempfile.TemporaryDirectory(prefix="ceiling-", dir=options.dir) as directory:
                print(json.dumps(runner.run(compare(options, directory))))


if __name__ == "__main__":
    main()
