"""Tests that gRPC clients receive a gRPC error that names the missing dependency when `h2` is not installed."""

import subprocess
import sys
from typing import Any

import pytest

from copycat.etcd.grpc import H2_MISSING_MESSAGE, HTTP2_PREFACE, GrpcRefusal

SETTINGS = bytes(3) + b"\x04" + bytes(5)
CALL = b"\x00\x00\x03\x01\x05\x00\x00\x00\x07\x83\x86\x84"  # POST, http, /, on stream 7
PING = b"\x00\x00\x08\x06" + bytes(5) + b"12345678"


class Transport:
    def __init__(self) -> None:
        self.written = b""
        self.is_aborted = False

    def abort(self) -> None:
        self.is_aborted = True

    def write(self, data: bytes) -> None:
        self.written += data

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return ("192.0.2.1", 4000) if name == "peername" else default


@pytest.mark.parametrize("size", [1, 5, 1000], ids=["byte by byte", "in pieces", "at once"])
def test_grpc_refusal_answers_each_call_with_unimplemented_status_and_reason(
    size: int, caplog: pytest.LogCaptureFixture
) -> None:
    transport = Transport()
    connections: set[Any] = set()
    refusal = GrpcRefusal(connections)
    refusal.connection_made(transport)  # type: ignore[arg-type]  # what it uses of one
    assert connections == {refusal}
    data = HTTP2_PREFACE + SETTINGS + CALL + PING
    for start in range(0, len(data), size):
        refusal.data_received(data[start : start + size])

    own, acknowledged, refused = transport.written[:9], transport.written[9:18], transport.written[18:]
    assert own == SETTINGS
    assert acknowledged == bytes(3) + b"\x04\x01" + bytes(4)
    assert refused[3:9] == b"\x01\x05\x00\x00\x00\x07", "headers that end stream 7"
    assert b"grpc-status\x0212" in refused
    assert H2_MISSING_MESSAGE.encode() in refused
    assert refused.endswith(b"\x00\x00\x08\x06\x01" + bytes(4) + b"12345678")
    assert not transport.is_aborted


def test_connection_is_aborted_on_oversized_frame_or_when_client_stops_reading() -> None:
    for offend in (lambda it: it.data_received(HTTP2_PREFACE + b"\xff" * 9), GrpcRefusal.pause_writing):
        transport = Transport()
        refusal = GrpcRefusal(set())
        refusal.connection_made(transport)  # type: ignore[arg-type]  # what it uses of one
        offend(refusal)
        assert transport.is_aborted


@pytest.mark.long
def test_grpc_falls_back_to_refusing_calls_when_h2_is_not_installed() -> None:
    program = """
import sys
sys.modules |= dict.fromkeys(("h2", "hpack", "hyperframe"))
import copycat.cli.etcd, copycat.web.application, copycat.web.serving
from copycat.etcd.grpc import GrpcRefusal, grpc_protocol_factory
assert isinstance(grpc_protocol_factory(None)(None, set()), GrpcRefusal)
"""
    subprocess.run([sys.executable, "-c", program], check=True)
