"""Tests that the optimized HTTP/2 code behaves like the `h2` library from a client's point of view."""

from random import Random

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, StreamEnded, TrailersReceived
from h2.settings import SettingCodes
from hpack import Decoder, Encoder

from copycat.etcd.http2 import (
    CLOSED_STREAMS_BEFORE_CLEANUP,
    STREAMS_MAX,
    CachingHeaderDecoder,
    Http2Connection,
    PreEncodedHeaders,
)

REQUEST = [(":method", "POST"), (":scheme", "http"), (":authority", "a"), (":path", "/etcdserverpb.KV/Put")]
START = PreEncodedHeaders([(b":status", b"200"), (b"content-type", b"application/grpc")])
DONE = PreEncodedHeaders([(b"grpc-status", b"0")])


@pytest.mark.slow
def test_caching_header_decoder_matches_the_hpack_decoder() -> None:
    random = Random(1)
    remembers, reads = CachingHeaderDecoder(1 << 16), Decoder()
    encoder = Encoder()
    for number in range(2000):
        if number % 400 == 0:
            encoder.header_table_size = (4096, 0, 60, 100, 4096)[number // 400]
        headers = [(b"a", b"1"), (b"timeout", b"%d" % (random.random() ** 8 * 50)), (b"b", b"2" * 30)]
        block = encoder.encode(headers)
        assert list(remembers.decode(block, raw=True)) == list(reads.decode(block, raw=True)) == headers
    assert remembers._cache


class Caller:
    """A client of h2's, which checks what it hears, and the end that answers it."""

    def __init__(self) -> None:
        self.client = H2Connection(H2Configuration(client_side=True, header_encoding=None))
        self.server = Http2Connection(1000)
        self.client.initiate_connection()
        self.server.initiate_connection()
        self.talk()

    def talk(self) -> list[object]:
        """Hand over what each has to say. Returns what the client has heard."""
        heard: list[object] = []
        for _ in range(2):
            self.server.receive_data(self.client.data_to_send())
            heard += self.client.receive_data(self.server.take_outgoing_data())
        return heard

    def call(self) -> list[object]:
        id_ = self.client.get_next_available_stream_id()
        self.client.send_headers(id_, REQUEST, end_stream=True)
        self.talk()
        self.server.queue_headers(id_, START)
        self.server.queue_data(id_, b"answer")
        self.server.queue_headers(id_, DONE, end_stream=True)
        return self.talk()


def test_responses_stay_valid_after_client_changes_header_table_size() -> None:
    caller = Caller()
    for size in (4096, 0, 4096, 100):
        caller.client.update_settings({SettingCodes.HEADER_TABLE_SIZE: size})
        caller.talk()
        for _ in range(2):
            begun, data, trailers, end = caller.call()
            assert isinstance(begun, ResponseReceived)
            assert begun.headers == START.headers
            assert isinstance(data, DataReceived)
            assert data.data == b"answer"
            assert isinstance(trailers, TrailersReceived)
            assert trailers.headers == DONE.headers
            assert isinstance(end, StreamEnded)


@pytest.mark.slow
def test_closed_streams_are_pruned_and_flow_control_window_is_tracked() -> None:
    caller = Caller()
    for _ in range(3 * CLOSED_STREAMS_BEFORE_CLEANUP):
        caller.call()
    assert len(caller.server.streams) <= CLOSED_STREAMS_BEFORE_CLEANUP + 1

    assert caller.server.local_settings.max_concurrent_streams == STREAMS_MAX
    window = caller.server.outbound_flow_control_window
    caller.call()
    assert caller.server.outbound_flow_control_window == window - len(b"answer")
