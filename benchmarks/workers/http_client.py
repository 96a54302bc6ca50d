"""A load generator for the etcd API. Usage: `http_client JOB WATCHES MODE`.

JOB is a job of `copycat.cli.bench_client`, encoded as JSON. MODE selects the protocol:

- `grpc`: all operations share one gRPC connection.
- `heard`: each put counts as complete when WATCHES gRPC watches have reported it.
- Anything else: the JSON API, with one connection for each operation in flight.

Except in the mode `heard`, WATCHES extra connections watch unrelated keys while the job runs.
"""

import asyncio
import json
import random
import resource
import sys
from asyncio import Future
from base64 import b64encode
from functools import partial
from typing import Any

from copycat.cli.bench_client import BenchJob
from copycat.cli.measuring import LoadGenerator, Measurements, run_measured_load
from copycat.util.loop_thread import new_event_loop

LOOPBACK = "127.0.0.1"
HEADERS_END = b"\r\n\r\n"
CHUNKS_END = b"\r\n0\r\n\r\n"


class HttpConnection(asyncio.Protocol):
    """An HTTP/1.1 client connection with at most one request in flight."""

    def __init__(self) -> None:
        self._received = b""
        self._response: Future[bytes] = asyncio.get_running_loop().create_future()
        self._transport: Any  # an asyncio or uvloop transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def send_request(self, request: bytes) -> "Future[bytes]":
        """Send a request, and return a future for the whole response, or for the confirmation of a new watch."""
        self._response = asyncio.get_running_loop().create_future()
        self._received = b""
        self._transport.write(request)
        return self._response

    def data_received(self, data: bytes) -> None:
        self._received += data
        if not self._response.done() and self._is_response_complete():
            if not self._received.startswith(b"HTTP/1.1 200"):
                self._response.set_exception(ConnectionError(self._received.decode(errors="replace")))
            else:
                self._response.set_result(self._received)

    def _is_response_complete(self) -> bool:
        head, end, body = self._received.partition(HEADERS_END)
        if not end:
            return False
        _, named, rest = head.lower().partition(b"content-length: ")
        if named:
            return len(body) >= int(rest.partition(b"\r\n")[0])
        return b'"created":true' in body or self._received.endswith(CHUNKS_END)

    def connection_lost(self, error: Exception | None) -> None:
        if not self._response.done():
            self._response.set_exception(error or ConnectionError("the server has hung up"))
            self._response.exception()  # mark the exception as retrieved, or asyncio logs it if nobody awaits it


class GrpcConnection(asyncio.Protocol):
    """A minimal gRPC client connection that multiplexes any number of calls.

    To use little CPU time, it parses only enough of HTTP/2 to find the end of each response.
    """

    DATA = 0
    HEADERS = 1
    SETTINGS = 4
    CONNECTION_PREFACE = (
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        b"\0\0\6\4\0\0\0\0\0\0\4\x7f\xff\xff\xff"  # SETTINGS: the maximum flow-control window for each stream
        b"\0\0\4\x08\0\0\0\0\0\x7f\0\0\0"  # WINDOW_UPDATE: a huge window for the whole connection
    )

    def __init__(self) -> None:
        self._received = b""
        self._futures_by_stream: dict[int, Future[bytes]] = {}
        self._streams_with_data: set[int] = set()
        self._next_stream_id = 1
        self._transport: Any

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._transport.write(self.CONNECTION_PREFACE)

    def send_request(self, request: tuple[bytes, bytes]) -> "Future[bytes]":
        """Send a request built by `grpc_request`, and return a future that completes with the call."""
        id_ = self._next_stream_id.to_bytes(4, "big")
        self._next_stream_id = self._next_stream_id + 2
        head, body = request
        answer = self._futures_by_stream[self._next_stream_id - 2] = asyncio.get_running_loop().create_future()
        self._transport.write(
            len(head).to_bytes(3, "big") + b"\1\4" + id_ + head + len(body).to_bytes(3, "big") + b"\0\1" + id_ + body
        )
        return answer

    def data_received(self, data: bytes) -> None:
        data = self._received + data
        at = 0
        while len(data) >= at + 9 and len(data) >= (end := at + 9 + int.from_bytes(data[at : at + 3], "big")):
            kind = data[at + 3]
            flags = data[at + 4]
            id_ = int.from_bytes(data[at + 5 : at + 9], "big")
            at = end
            if kind == self.SETTINGS and not flags:
                self._transport.write(b"\0\0\0\4\1\0\0\0\0")
            elif kind == self.DATA:
                self._streams_with_data.add(id_)
                self._on_data_frame(id_)
            elif kind == self.HEADERS and flags & 1:
                answer = self._futures_by_stream.pop(id_)
                if id_ in self._streams_with_data:
                    self._streams_with_data.remove(id_)
                    answer.set_result(b"")
                else:
                    answer.set_exception(ConnectionError("the call was refused"))
        self._received = data[at:]

    def _on_data_frame(self, id_: int) -> None:
        """Handle a DATA frame on the stream `id_`. Subclasses may override this hook."""


class WatchConnection(GrpcConnection):
    """A gRPC connection with many watches on the same key, each on its own stream."""

    KEY = b"watched"

    def __init__(self, watches: int) -> None:
        super().__init__()
        self._watch_count = watches
        self._pending_event_count = 0
        self._all_events_received: Future[bytes]

    async def create_watches(self) -> None:
        """Create all watches, and wait until the server has confirmed them."""
        create = bytes([10, len(self.KEY)]) + self.KEY
        head, body = grpc_request("Watch", create, service=b"Watch")
        self._expect_events()
        for _ in range(self._watch_count):
            id_ = self._next_stream_id.to_bytes(4, "big")
            self._next_stream_id = self._next_stream_id + 2
            frames = (
                len(head).to_bytes(3, "big") + b"\1\4" + id_ + head,
                len(body).to_bytes(3, "big") + b"\0\0" + id_ + body,
            )
            self._transport.write(b"".join(frames))
        await self._all_events_received

    def _expect_events(self) -> None:
        self._pending_event_count, self._all_events_received = (
            self._watch_count,
            asyncio.get_running_loop().create_future(),
        )

    def send_request(self, request: tuple[bytes, bytes]) -> "Future[bytes]":
        """Send a put, and return a future that completes when every watch has reported the change."""
        self._expect_events()
        super().send_request(request)
        return self._all_events_received

    def _on_data_frame(self, id_: int) -> None:
        if id_ not in self._futures_by_stream:
            self._pending_event_count -= 1
            if not self._pending_event_count:
                self._all_events_received.set_result(b"")


def grpc_request(method: str, *fields: bytes, stale: bool = False, service: bytes = b"KV") -> tuple[bytes, bytes]:
    """Encode a gRPC call, and return its HTTP/2 header block and its message.

    Args:
        fields: The values of the protobuf fields 1, 2 and so on.
    """
    path = b"/etcdserverpb." + service + b"/" + method.encode()
    head = b"\x83\x86\4" + bytes([len(path)]) + path + b"\1\x09" + LOOPBACK.encode()
    for name, value in ((b"content-type", b"application/grpc"), (b"te", b"trailers")):
        head += b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value
    parts = [bytes([number << 3 | 2, len(each)]) + each for number, each in enumerate(fields, 1)]
    message = b"".join(parts) + (b"\x38\1" if stale else b"")
    return head, b"\0" + len(message).to_bytes(4, "big") + message


def json_request(path: str, **fields: object) -> bytes:
    """Encode a call to etcd's JSON API as an HTTP/1.1 request."""
    body = json.dumps(
        {name: b64encode(value).decode() if isinstance(value, bytes) else value for name, value in fields.items()}
    )
    return (
        f"POST /v3/{path} HTTP/1.1\r\nhost: {LOOPBACK}\r\ncontent-type: application/json\r\n"
        f"content-length: {len(body)}\r\n\r\n{body}"
    ).encode()


async def main(job: BenchJob, watches: int, mode: str) -> Measurements:
    """Run the job, and return the measurements."""
    is_grpc = mode == "grpc"
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    loop = asyncio.get_running_loop()
    host, _, port = job.members.rpartition(":")

    if mode == "heard":
        watched = (await loop.create_connection(partial(WatchConnection, watches), host, int(port)))[1]
        await watched.create_watches()
        change = grpc_request("Put", WatchConnection.KEY, b"v" * job.value_bytes)
        return await run_measured_load(LoadGenerator([partial(watched.send_request, change)], 1), job.seconds)

    async def open_connection() -> HttpConnection:
        return (await loop.create_connection(HttpConnection, host, int(port)))[1]

    links: list[Any] = [await open_connection() for _ in range(1 if is_grpc else job.in_flight)]
    watching = [await open_connection() for _ in range(watches)]
    for number, each in enumerate(watching):
        await each.send_request(
            json_request("watch", create_request={"key": b64encode(b"watched/%d" % number).decode()})
        )

    value = b"v" * job.value_bytes
    rng = random.Random(job.client)
    puts = [json_request("kv/put", key=b"key/%d" % number, value=value) for number in range(job.keys)]
    requests: list[Any]
    stale = job.consistency == "SERIALIZABLE"
    if job.kind == "get":
        for put in puts:
            await links[0].send_request(put)
        requests = [json_request("kv/range", key=b"key/%d" % number, serializable=stale) for number in range(job.keys)]
    else:
        requests = puts

    if is_grpc:
        links = [(await loop.create_connection(GrpcConnection, host, int(port)))[1]] * job.in_flight
        keys = [b"key/%d" % number for number in range(job.keys)]
        is_get = job.kind == "get"
        requests = [
            grpc_request("Range", key, stale=stale) if is_get else grpc_request("Put", key, value) for key in keys
        ]

    def start(link: Any) -> "Future[Any]":
        answer: Future[Any] = link.send_request(rng.choice(requests))
        return answer

    return await run_measured_load(LoadGenerator([partial(start, each) for each in links], job.in_flight), job.seconds)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        print(
            json.dumps(runner.run(main(BenchJob(**json.loads(sys.argv[1])), int(sys.argv[2]), sys.argv[3]))),
            flush=True,
        )
