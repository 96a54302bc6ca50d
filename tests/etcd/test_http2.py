"""Tests that the optimized HTTP/2 code behaves like the `h2` library from a client's point of view."""

from random import Random

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, StreamEnded, TrailersReceived
from h2.settings import SettingCodes
from hpack import Decoder, Encoder

from copycat.etcd.http2 import CLOSED_MAX, STREAMS_MAX, Http2Connection, KnownHeaders, RememberingDecoder

REQUEST = [(":method", "POST"), (":scheme", "http"), (":authority", "a"), (":path", "/etcdserverpb.KV/Put")]
START = KnownHeaders([(b":status", b"200"), (b"content-type", b"application/grpc")])
DONE = KnownHeaders([(b"grpc-status", b"0")])


def test_headers_that_come_again_mean_what_they_meant() -> None:
    random = Random(1)
    remembers, reads = RememberingDecoder(1 << 16), Decoder()
    encoder = Encoder()
    for number in range(2000):
        if number % 400 == 0:
            encoder.header_table_size = (4096, 0, 60, 100, 4096)[number // 400]
        headers = [(b"a", b"1"), (b"timeout", b"%d" % (random.random() ** 8 * 50)), (b"b", b"2" * 30)]
        block = encoder.encode(headers)
        assert list(remembers.decode(block, raw=True)) == list(reads.decode(block, raw=True)) == headers
    assert remembers._known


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
            heard += self.client.receive_data(self.server.take_all())
        return heard

    def call(self) -> list[object]:
        id_ = self.client.get_next_available_stream_id()
        self.client.send_headers(id_, REQUEST, end_stream=True)
        self.talk()
        self.server.send_headers_of(id_, START)
        self.server.send_part(id_, b"answer")
        self.server.send_headers_of(id_, DONE, ends=True)
        return self.talk()


def test_an_answer_is_whole_also_after_the_client_wants_a_smaller_table() -> None:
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


def test_streams_that_have_ended_are_forgotten_and_those_that_have_not_are_counted() -> None:
    caller = Caller()
    for _ in range(3 * CLOSED_MAX):
        caller.call()
    assert len(caller.server.streams) <= CLOSED_MAX + 1

    assert caller.server.local_settings.max_concurrent_streams == STREAMS_MAX
    window = caller.server.outbound_flow_control_window
    caller.call()
    assert caller.server.outbound_flow_control_window == window - len(b"answer")
