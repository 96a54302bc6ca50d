"""Carries opaque frames between members and clients: over TCP, or within one process."""

from typing import TYPE_CHECKING

from copycat.io.transport.frame import FrameDecoder, encode_frame, encode_frames
from copycat.io.transport.transport import (
    Accept,
    Connection,
    DialError,
    FrameHandler,
    Server,
    Transport,
    TransportStatistics,
)
from copycat.util.lazy_import import load_later

if TYPE_CHECKING:
    from copycat.io.transport.local import LocalRegistry, LocalTransport
    from copycat.io.transport.tcp import NettyTransport, TcpTransport
else:  # a program loads the transport that it uses
    __getattr__ = load_later(
        __name__,
        {
            "LocalRegistry": "copycat.io.transport.local",
            "LocalTransport": "copycat.io.transport.local",
            "NettyTransport": "copycat.io.transport.tcp",
            "TcpTransport": "copycat.io.transport.tcp",
        },
    )

__all__ = [
    "Accept",
    "Connection",
    "DialError",
    "FrameDecoder",
    "FrameHandler",
    "LocalRegistry",
    "LocalTransport",
    "NettyTransport",
    "Server",
    "TcpTransport",
    "Transport",
    "TransportStatistics",
    "encode_frame",
    "encode_frames",
]


def __dir__() -> list[str]:
    return __all__
