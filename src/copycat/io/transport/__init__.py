"""Transports that carry opaque frames between members and clients: over TCP, Unix sockets, or within one process."""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.io.transport.frame import FrameDecoder, encode_frame, encode_frames
    from copycat.io.transport.local import LocalRegistry, LocalTransport
    from copycat.io.transport.tcp import NettyTransport, TcpTransport
    from copycat.io.transport.transport import (
        Accept,
        Connection,
        DialError,
        FrameHandler,
        Server,
        Transport,
        TransportStatistics,
    )
else:  # see `lazy_module_getattr` for why these are not imported here
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "Accept": "copycat.io.transport.transport",
            "Connection": "copycat.io.transport.transport",
            "DialError": "copycat.io.transport.transport",
            "FrameDecoder": "copycat.io.transport.frame",
            "FrameHandler": "copycat.io.transport.transport",
            "LocalRegistry": "copycat.io.transport.local",
            "LocalTransport": "copycat.io.transport.local",
            "NettyTransport": "copycat.io.transport.tcp",
            "Server": "copycat.io.transport.transport",
            "TcpTransport": "copycat.io.transport.tcp",
            "Transport": "copycat.io.transport.transport",
            "TransportStatistics": "copycat.io.transport.transport",
            "encode_frame": "copycat.io.transport.frame",
            "encode_frames": "copycat.io.transport.frame",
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
