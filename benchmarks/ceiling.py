"""A minimal replicated store that gives a baseline for the cost of a replicated write in Python.

It serves only benchmarks, and is not a usable system. Three servers and their clients run on loopback. The first server
is always the leader, and there are no elections, sessions, snapshots or failure handling. Only the steps that every
durable write needs remain: framing and decoding, a log entry with a checksum, one `write` and one sync per batch on
every server, a quorum, applying the entry on all servers, and a future for each call.

    python benchmarks/ceiling.py IN_FLIGHT SECONDS VALUE_BYTES [--clients N] [--flush thread|inline] [--dir DIR]

The `baseline` module describes the output.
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

from copycat.cli.measuring import LoadGenerator, kill_clients, measure, run_measured_load, spawn
from copycat.testing.processes import LOOPBACK, free_ports
from copycat.util.loop_thread import new_event_loop

LENGTH_PREFIX: Final = struct.Struct(">I")
BATCH_HEADER: Final = struct.Struct(">QQI")  # first index, commit index, number of entries
RECORD_HEADER: Final = struct.Struct(">II")  # length, checksum
ACKNOWLEDGED_INDEX: Final = struct.Struct(">Q")
SERVER_COUNT: Final = 3
KEY_COUNT: Final = 10_000
TERM: Final = 1
SESSION: Final = 1
OPERATION: Final = 1
WRITE_BUFFER_BYTES: Final = 1 << 22
RECONNECT_DELAY_S: Final = 0.02

sync = getattr(os, "fdatasync", os.fsync)  # macOS has no fdatasync
encode = msgspec.msgpack.Encoder().encode

F = TypeVar("F", bound="FramedConnection")


class Put(msgspec.Struct, array_like=True):
    """A client's request to set a key."""

    session: int
    sequence: int
    operation: int
    key: str
    value: bytes


class Entry(msgspec.Struct, array_like=True):
    """A log entry."""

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


class FramedConnection(asyncio.Protocol):
    """A connection that exchanges length-prefixed frames.

    Args:
        on_frames: Called with a list of all complete frames that arrived together.
    """

    transport: asyncio.Transport

    def __init__(self, on_frames: Callable[[list[bytes]], object]) -> None:
        self._on_frames = on_frames
        self._partial_frame = b""
        self._send_buffer: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # There is no need to set TCP_NODELAY, because asyncio disables Nagle's algorithm itself.
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)

    def data_received(self, data: bytes) -> None:
        """Split the received bytes into frames, and pass the complete frames to the callback."""
        data = self._partial_frame + data if self._partial_frame else data
        at = 0
        size = len(data)
        frames = []
        while size - at >= LENGTH_PREFIX.size:
            (length,) = LENGTH_PREFIX.unpack_from(data, at)
            if size - at - LENGTH_PREFIX.size < length:
                break
            at += LENGTH_PREFIX.size
            frames.append(data[at : at + length])
            at += length
        self._partial_frame = data[at:]
        if frames:
            self._on_frames(frames)

    def buffer_frame(self, frame: bytes) -> bool:
        """Buffer a frame until the next `flush`, and return whether it is the first frame in the buffer."""
        self._send_buffer += (LENGTH_PREFIX.pack(len(frame)), frame)
        return len(self._send_buffer) == 2

    def flush(self) -> None:
        """Send all buffered frames in one write."""
        self.transport.write(b"".join(self._send_buffer))
        self._send_buffer.clear()


async def connect(port: int, protocol_factory: Callable[[], F]) -> F:
    """Connect to a server, and retry until the server is listening."""
    while True:
        try:
            return (await asyncio.get_running_loop().create_connection(protocol_factory, LOOPBACK, port))[1]
        except OSError:
            await asyncio.sleep(RECONNECT_DELAY_S)


# -- servers -----------------------------------------------------------------------------------------------------------


class Store:
    """A server's log, on disk and in memory, and the key-value state built from the committed entries."""

    def __init__(self, log: Path) -> None:
        self._file = os.open(log, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o600)
        self.entries: list[Entry] = []
        self.applied_index = 0
        self._values: dict[str, bytes] = {}
        self._sessions: dict[int, int] = {}

    def write(self, records: bytes) -> None:
        """Append records to the log file, and sync the file."""
        os.write(self._file, records)
        sync(self._file)

    def apply_next(self) -> Entry:
        """Apply the next entry."""
        entry = self.entries[self.applied_index]
        self._values[entry.key] = entry.value
        self._sessions[entry.session] = entry.sequence
        self.applied_index += 1
        return entry


class Follower(FramedConnection):
    """A follower's end of its connection to the leader. It stores and acknowledges the leader's batches."""

    def __init__(self, store: Store) -> None:
        super().__init__(self._append)
        self._store = store

    def _append(self, frames: list[bytes]) -> None:
        store = self._store
        batches = []
        for frame in frames:
            _, commit, count = BATCH_HEADER.unpack_from(frame)
            records = frame[BATCH_HEADER.size :]
            at = 0
            batches.append(records)
            for _ in range(count):
                length, checksum = RECORD_HEADER.unpack_from(records, at)
                at += RECORD_HEADER.size
                body = records[at : at + length]
                at += length
                if zlib.crc32(body) != checksum:
                    sys.exit("a record is damaged")
                store.entries.append(decode_entry(body))
            while store.applied_index < commit:
                store.apply_next()
        store.write(b"".join(batches))
        self.buffer_frame(ACKNOWLEDGED_INDEX.pack(len(store.entries)))
        self.flush()


class Leader:
    """The fixed leader, which batches client requests and replicates them to the followers.

    Args:
        is_inline: Whether to sync the log on the event loop instead of in a worker thread.
    """

    def __init__(self, store: Store, *, is_inline: bool) -> None:
        self._store = store
        self._thread = None if is_inline else ThreadPoolExecutor(1)
        self._loop = asyncio.get_running_loop()
        self._followers: list[FramedConnection] = []
        self._durable_indexes = [0] * SERVER_COUNT  # the last durable index of each server, starting with the leader
        self._client_by_entry: list[FramedConnection] = []  # the client connection that sent each entry
        self._pending_puts: list[tuple[FramedConnection, Put]] = []
        self._is_writing = False

    async def connect_to_followers(self, ports: list[int]) -> None:
        """Connect to the followers, which listen on `ports`."""
        for number, port in enumerate(ports, 1):
            self._followers.append(
                await connect(port, partial(FramedConnection, partial(self._on_acknowledgement, number)))
            )

    def accept_client(self) -> FramedConnection:
        """Create the protocol object for a new client connection."""

        def on_frames(frames: list[bytes]) -> None:
            self._pending_puts += [(connection, decode_put(frame)) for frame in frames]
            self._schedule_batch()

        connection = FramedConnection(on_frames)
        return connection

    def _schedule_batch(self) -> None:
        if self._pending_puts and not self._is_writing:
            self._is_writing = True
            self._loop.call_soon(self._replicate_batch)

    def _replicate_batch(self) -> None:
        """Append the requests that arrived since the last batch to the log, and send them to the followers."""
        taken, self._pending_puts = self._pending_puts, []
        first = len(self._store.entries) + 1
        now = int(time.time() * 1000)
        parts: list[bytes] = []
        for index, (caller, put) in enumerate(taken, first):
            entry = Entry(index, TERM, now, put.session, put.sequence, put.operation, put.key, put.value)
            body = encode(entry)
            parts += (RECORD_HEADER.pack(len(body), zlib.crc32(body)), body)
            self._store.entries.append(entry)
            self._client_by_entry.append(caller)
        records = b"".join(parts)
        message = BATCH_HEADER.pack(first, self._store.applied_index, len(taken)) + records
        for follower in self._followers:
            follower.buffer_frame(message)
            follower.flush()
        last = len(self._store.entries)
        if self._thread is None:
            self._store.write(records)
            self._on_log_synced(last)
        else:
            writing = self._loop.run_in_executor(self._thread, self._store.write, records)
            writing.add_done_callback(lambda _: self._on_log_synced(last))

    def _on_log_synced(self, last: int) -> None:
        self._durable_indexes[0], self._is_writing = last, False
        self._commit()
        self._schedule_batch()

    def _on_acknowledgement(self, number: int, frames: list[bytes]) -> None:
        (self._durable_indexes[number],) = ACKNOWLEDGED_INDEX.unpack(frames[-1])
        self._commit()

    def _commit(self) -> None:
        """Apply the entries that a quorum has on disk, and respond to their clients."""
        majority = sorted(self._durable_indexes)[SERVER_COUNT // 2]
        callers = []
        while self._store.applied_index < majority:
            caller = self._client_by_entry[self._store.applied_index]
            entry = self._store.apply_next()
            if caller.buffer_frame(encode((entry.sequence, entry.index))):
                callers.append(caller)
        for caller in callers:
            caller.flush()


async def serve(number: int, options: Namespace) -> None:
    """Run server number `number` (0 is the leader) until the parent process closes stdin."""
    store = Store(Path(options.dir) / f"log-{number}")
    loop = asyncio.get_running_loop()
    if number:
        await loop.create_server(partial(Follower, store), LOOPBACK, options.ports[number])
    else:
        leader = Leader(store, is_inline=options.flush == "inline")
        await leader.connect_to_followers(options.ports[1:])
        await loop.create_server(leader.accept_client, LOOPBACK, options.ports[0])
    await asyncio.to_thread(sys.stdin.read)


# -- clients -----------------------------------------------------------------------------------------------------------


class Client(FramedConnection):
    """A client connection to the leader. It sends all requests of one event-loop iteration in one `write`."""

    def __init__(self) -> None:
        super().__init__(self._on_responses)
        self._loop = asyncio.get_running_loop()
        self._futures_by_sequence: dict[int, Future[int]] = {}
        self._sequence = 0

    def put(self, key: str, value: bytes) -> "Future[int]":
        """Send a put, and return a future for the log index of its entry."""
        self._sequence += 1
        future = self._futures_by_sequence[self._sequence] = self._loop.create_future()
        if self.buffer_frame(encode(Put(SESSION, self._sequence, OPERATION, key, value))):
            self._loop.call_soon(self.flush)
        return future

    def _on_responses(self, frames: list[bytes]) -> None:
        for frame in frames:
            sequence, index = decode_reply(frame)
            self._futures_by_sequence.pop(sequence).set_result(index)


async def run_client(options: Namespace) -> None:
    """Run a client process that generates load and prints its results for `copycat.cli.measuring`."""
    client, value, rng = await connect(options.ports[0], Client), os.urandom(options.value_bytes), random.Random()
    load = LoadGenerator([lambda: client.put(f"key{rng.randrange(KEY_COUNT):05d}", value)], options.in_flight)
    print(json.dumps(await run_measured_load(load, options.seconds)), flush=True)


# -- parent process ----------------------------------------------------------------------------------------------------


async def run_measurement(options: Namespace, directory: str) -> dict[str, Any]:
    """Start the servers and clients, and return the throughput, latency and CPU time of a write."""
    numbers = (options.in_flight, options.seconds, options.value_bytes)
    given = [*map(str, numbers), "--flush", options.flush, "--dir", directory]
    given += ["--ports", ",".join(map(str, free_ports(SERVER_COUNT)))]
    start = partial(spawn, Path(__file__).stem, cwd=Path(__file__).parent)
    servers = [await start(*given, "--role", str(number)) for number in range(SERVER_COUNT)]
    try:
        clients = [await start(*given, "--role", "client") for _ in range(options.clients)]
        found = await measure(clients, {str(number): server.pid for number, server in enumerate(servers)}, "0")
    finally:
        await kill_clients(servers)
    return {
        "rate": found["per_second"],
        "p50_ms": found["median_ms"],
        "p99_ms": found["p99_ms"],
        **{f"{who}_us": found[f"cpu_us_{who}"] for who in ("leader", "follower", "servers", "client")},
    }


def main() -> None:
    """Run the measurement, or run one of its server or client processes if `--role` is given."""
    parser = ArgumentParser(description="Measure the lowest possible cost of a replicated write in Python.")
    parser.add_argument("in_flight", type=int, help="writes in flight per client")
    parser.add_argument("seconds", type=float, help="how long to measure")
    parser.add_argument("value_bytes", type=int, help="the size of a value")
    parser.add_argument("--clients", type=int, default=1, help="client processes (1)")
    parser.add_argument(
        "--flush", choices=("thread", "inline"), default="thread", help="where the leader syncs (thread)"
    )
    parser.add_argument("--dir", help="the directory for logs (a temporary directory)")
    parser.add_argument("--role", help=SUPPRESS)
    parser.add_argument("--ports", type=lambda text: [*map(int, text.split(","))], help=SUPPRESS)
    options = parser.parse_args()
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        if options.role == "client":
            runner.run(run_client(options))
        elif options.role is not None:
            runner.run(serve(int(options.role), options))
        else:
            with tempfile.TemporaryDirectory(prefix="ceiling-", dir=options.dir) as directory:
                print(json.dumps(runner.run(run_measurement(options, directory))))


if __name__ == "__main__":
    main()
