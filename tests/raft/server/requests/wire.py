"""A connection to a client that records what the member sends."""

from copycat.raft.protocol.rights import UNKNOWN_CALLER


class Wire:
    """An origin that keeps what it is sent."""

    caller = UNKNOWN_CALLER

    def __init__(self) -> None:
        self.frames: list[bytes] = []

    def send(self, frame: bytes) -> None:
        self.frames.append(frame)

    def send_responses(self, frames: list[bytes]) -> None:
        self.frames += frames

    def flush(self) -> None:
        """What was sent is there already."""

    def take(self) -> list[bytes]:
        frames, self.frames = self.frames, []
        return frames
