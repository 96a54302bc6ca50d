"""One side of a connection, which records what it receives."""

from copycat.io.transport import Connection


class Peer:
    """One side's handler and callbacks, remembering everything."""

    def __init__(self, hello: bytes = b"listener") -> None:
        self.hello = hello
        self.hellos: list[bytes] = []
        self.connections: list[Connection] = []
        self.frames: list[bytes] = []
        self.batches = 0
        self.closed: list[Exception | None] = []

    def accept(self, hello: bytes, connection: Connection) -> bytes:
        self.hellos.append(hello)
        self.watch(connection)
        return self.hello

    def watch(self, connection: Connection) -> Connection:
        self.connections.append(connection)
        connection.on_close.append(lambda _, error: self.closed.append(error))
        return connection

    def handle(self, connection: Connection, frames: list[bytes]) -> None:
        self.batches += 1
        self.frames += frames
