"""Tests of large etcd responses: chunking does not change the bytes, and in-flight ranges share their records."""

import asyncio
import json
import tracemalloc
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial

import pytest

from copycat.etcd import http2, large_responses, protobuf, protobuf_json
from copycat.etcd.large_responses import (
    BUFFERED_RESPONSE_BYTES_MAX,
    RESPONSE_CHUNK_BYTES,
    RangeRecords,
    RangesInFlight,
    measure_and_encode,
)
from copycat.etcd.messages import KeyValue, PutResponse, RangeResponse, TxnResponse, response_fields
from tests.etcd.caller import Caller, text
from tests.etcd.gateway import on_a_gateway
from tests.etcd.grpc_caller import GrpcCaller, RefusedError, pack, unpack
from tests.etcd.grpc_support import ALL, KV, WATCH, WATCH_ALL, by_grpc

EVERY_KEY = {"key": text("\0"), "range_end": text("\0")}
COUNT = 80
VALUE = bytes(50_000)
DATA_BYTES = COUNT * len(VALUE)
RECORDS = tuple(KeyValue(b"%d" % number, bytes(number), 2, 3, 1, number % 2) for number in range(300))


@contextmanager
def tracing() -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
    finally:
        tracemalloc.stop()


async def fill(etcd: Caller) -> None:
    for number in range(COUNT):
        await etcd.post("kv/put", key=text(f"{number:03}"), value=text(VALUE))


@pytest.mark.parametrize("piece_bytes", [1, 1000, RESPONSE_CHUNK_BYTES])
def test_chunked_encoding_of_a_response_equals_the_unchunked_encoding(
    piece_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_responses, "RESPONSE_CHUNK_BYTES", piece_bytes)
    found = RangeResponse(9, RECORDS, True, 301)
    txn = TxnResponse(9, True, (found, PutResponse(9), TxnResponse(9, False, (found,))))
    shown = protobuf_json.to_json_object(response_fields(found))
    within = {"response_range": {"header": {"revision": "9"}, **shown}}

    for call, response in (("kv/range", found), ("kv/txn", txn)):
        message = {"header": {"revision": 9}, **response_fields(response)}
        numbers = protobuf.RESPONSE_FIELD_NUMBERS[call]
        assert b"".join(protobuf.encode(message, numbers)) == protobuf.encode_to_bytes(message, numbers)
    assert json.loads(b"".join(protobuf_json.encode(response_fields(found)))) == shown
    assert json.loads(b"".join(protobuf_json.encode(response_fields(txn))))["responses"] == [
        within,
        {"response_put": {"header": {"revision": "9"}}},
        {"response_txn": {"header": {}, "responses": [within]}},
    ]


async def test_measuring_a_large_response_yields_to_other_tasks() -> None:
    found = RangeResponse(9, (KeyValue(b"a", VALUE, 2, 2, 1),) * COUNT)
    encode = partial(protobuf_json.encode, response_fields(TxnResponse(9, True, (found,))))
    measuring = asyncio.create_task(measure_and_encode(encode))
    turns = 0
    while not measuring.done():
        turns += 1
        await asyncio.sleep(0)
    size, parts = measuring.result()
    sizes = list(map(len, parts))

    assert sum(sizes) == size > BUFFERED_RESPONSE_BYTES_MAX
    assert max(sizes) < 2 * RESPONSE_CHUNK_BYTES
    assert turns > size // (2 * RESPONSE_CHUNK_BYTES)


def test_in_flight_ranges_share_equal_records_only_while_in_use() -> None:
    in_flight = RangesInFlight()
    first = RangeRecords(in_flight)
    first.add_page(RECORDS[1:4], True)
    page = [KeyValue(b"2", bytes(2), 2, 3, 1, 0), KeyValue(b"3", b"new", 2, 4, 2, 1), KeyValue(b"4")]

    assert in_flight.deduplicate_records(page) == page
    assert in_flight.deduplicate_records(page)[0] is RECORDS[2]
    del first
    assert in_flight.deduplicate_records(page)[0] is page[0]


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("order", ["NONE", "DESCEND"])
def test_slow_clients_share_one_copy_of_a_range_and_do_not_block_other_clients(order: str) -> None:
    async def scenario(etcd: Caller) -> None:
        await fill(etcd)
        async with AsyncExitStack() as stack:
            streams = []
            with tracing():
                for number in range(5):
                    request = {**EVERY_KEY, "key": text(f"{number:03}"), "sort_order": order}
                    streams.append(etcd.stream("/v3/kv/range", request))
                    streams[-1].pause.clear()
                    await stack.enter_async_context(streams[-1])
                    stack.callback(streams[-1].pause.set)
                    await asyncio.sleep(1)
                held, _ = tracemalloc.get_traced_memory()
            assert held < 1.5 * DATA_BYTES

            await etcd.post("kv/put", key=text("040"), value=text("new"))
            assert (await etcd.post("kv/range", **EVERY_KEY))["kvs"][40]["value"] == text("new")
        for number, stream in enumerate(streams):
            keys = [text(f"{each:03}") for each in range(number, COUNT)]
            kvs = json.loads(b"".join(stream.parts))["kvs"]
            assert [each["key"] for each in kvs] == (keys[::-1] if order == "DESCEND" else keys)
            assert {each["value"] for each in kvs} == {text(VALUE)}
            assert max(map(len, stream.parts)) < 2 * RESPONSE_CHUNK_BYTES

    on_a_gateway(scenario)


@pytest.mark.slow
def test_large_grpc_ranges_arrive_complete_and_unread_responses_share_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(etcd: GrpcCaller) -> None:
        await fill(Caller(etcd.app))
        for found in await asyncio.gather(*(etcd.ask(KV + "Range", ALL) for _ in range(2))):
            assert [(each[1], each[5]) for each in map(unpack, found[2])] == [
                ([b"%03d" % number], [VALUE]) for number in range(COUNT)
            ]

        monkeypatch.setattr(etcd._h2, "acknowledge_received_data", lambda *_: None)
        with tracing():
            for _ in range(4):
                etcd.start(KV + "Range", ALL)
            etcd.flush()
            await asyncio.sleep(1)
            held, _ = tracemalloc.get_traced_memory()
        assert DATA_BYTES < held < 2 * DATA_BYTES

    by_grpc(scenario)


def test_range_response_over_the_grpc_size_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http2, "RESPONSE_BYTES_MAX", 1000)

    async def scenario(etcd: GrpcCaller) -> None:
        await etcd.ask(KV + "Put", pack((1, b"a"), (2, VALUE)))
        with pytest.raises(RefusedError, match="use limit"):
            await etcd.ask(KV + "Range", ALL)

    by_grpc(scenario)


def test_grpc_stops_sending_as_soon_as_the_transport_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(etcd: GrpcCaller) -> None:
        await etcd.ask(KV + "Put", pack((1, b"a"), (2, VALUE)))
        etcd._h2.increment_flow_control_window(1 << 30)
        (connection,) = etcd.connections
        written: list[bytes] = []

        def write(data: bytes) -> None:
            written.append(data)
            connection.pause_writing()

        monkeypatch.setattr(etcd, "write", write)
        for _ in range(16):
            etcd.start(KV + "Range", ALL)
        etcd.flush()
        await asyncio.sleep(1)
        assert 0 < sum(map(len, written)) < 2 * http2.FLUSH_THRESHOLD_BYTES

    by_grpc(scenario)


@pytest.mark.long
def test_blocked_watches_share_one_copy_of_a_large_event() -> None:
    async def scenario(etcd: GrpcCaller) -> None:
        calls = [etcd.start(WATCH, WATCH_ALL, more=True) for _ in range(60)]
        etcd.flush()
        for call in calls:
            await call.message()
        await asyncio.sleep(1)
        (connection,) = etcd.connections
        connection.pause_writing()
        value = bytes(2 * http2.FLUSH_THRESHOLD_BYTES)
        with tracing():
            await Caller(etcd.app).post("kv/put", key=text("a"), value=text(value))
            await asyncio.sleep(1)
            held, _ = tracemalloc.get_traced_memory()
        assert held < 30 * len(value)

        connection.resume_writing()
        for call in calls:
            (event,) = (await call.message())[11]
            assert unpack(unpack(event)[2][0])[5] == [value]

    by_grpc(scenario)
