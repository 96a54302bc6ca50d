"""A listener that takes TLS and plain frames on one port, for bytes without a socket."""

import asyncio
import atexit
import ssl
import tempfile
from pathlib import Path
from typing import Any

from copycat.io.transport.connection import FramedConnection
from copycat.io.transport.group import ConnectionGroup, Limits
from copycat.io.transport.tls import Credentials, HandshakeLimiter, ServerTlsLayer
from tests.support.certificates import Certificates


class RecordingTransport(asyncio.Transport):
    """Keeps what it is given."""

    def __init__(self) -> None:
        super().__init__()
        self.said = b""
        self.is_over = False

    def write(self, data: Any) -> None:
        self.said += data

    def close(self) -> None:
        self.is_over = True

    abort = close

    def is_closing(self) -> bool:
        return self.is_over

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    resume_reading = pause_reading


class Listener:
    """Hears one caller after another."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        atexit.register(self._loop.close)
        with tempfile.TemporaryDirectory() as directory:
            self._contexts = Credentials(Certificates(Path(directory)).member("a")).contexts
        self.client_hello = self._begin()
        self._group = self._loop.run_until_complete(self._make_group())

    async def _make_group(self) -> ConnectionGroup:
        return ConnectionGroup(Limits())

    def _begin(self) -> bytes:
        """What a caller with TLS says first."""
        outgoing = ssl.MemoryBIO()
        try:
            self._contexts.client_context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
        except ssl.SSLWantReadError:
            pass
        return outgoing.read()

    def answer(self, data: bytes) -> bytes | None:
        """What is said to a caller who says this, and no more; None for nothing."""
        return self._loop.run_until_complete(self._answer(data))

    async def _answer(self, data: bytes) -> bytes | None:
        told = RecordingTransport()
        above = FramedConnection(self._group, lambda *_: None, accept=lambda hello, _: b"it is a")
        layer = ServerTlsLayer(above, lambda: self._contexts.server_context, HandshakeLimiter(), uses_principals=True)
        layer.connection_made(told)
        layer.data_received(data)
        layer.connection_lost(None)
        return told.said or None
