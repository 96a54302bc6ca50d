"""A session that a thread begins, uses and ends without an event loop.

A program that opens, makes some calls and ends needs longer to load and start a loop than for all its calls. So its
thread dials a server itself, has the session register, and gets a `Loan` of it.

A visit knows only the usual case, like every loan. For anything else the loop starts, and continues with the same
session as after a lost connection: it dials again, and sends again what is unanswered. If the visit cannot even begin,
the loop does that, with the same nonce, and it is the loop that explains why no server answers.

Source: protocol §5.
"""

import logging
from collections.abc import Callable, Mapping
from random import SystemRandom
from time import monotonic
from typing import TYPE_CHECKING, Final

from copycat.errors import CopycatError
from copycat.io.transport.tap import OwnLine
from copycat.raft.client.in_flight import HELLO, LentSession, SessionBegun, SessionOver
from copycat.raft.client.loan import Loan
from copycat.raft.client.options import RaftClientOptions
from copycat.raft.client.session import KEEP_ALIVES_PER_TIMEOUT, ClientSession
from copycat.raft.protocol.members import PROTOCOL_VERSIONS, Hello, agree_version, decode_hello

if TYPE_CHECKING:
    from copycat.io.transport.transport import Transport

_log = logging.getLogger(__name__)

BEGIN_SECONDS, BEGIN_SHARE = 0.3, 0.1
"""So long a visit may take to begin, and at most this share of the timeout. A server that is well needs far less."""

VISIT_SECONDS = 1.0
"""A program that stays for longer gets its loop: for keep-alives, and to notice at once when its server is lost."""

LEAVE_SECONDS: Final = 1.0

Dial = Callable[[float], OwnLine]
"""Dials one server, until this time of `time.monotonic`. Raises OSError or CopycatError."""


class Visit:
    """The first session of a client, until its loop starts or it has left.

    loan: while threads may call. address, hello: of the server. began: when, by `time.monotonic`.
    transport: for the loop, if the visit had to make one.
    """

    def __init__(self, options: RaftClientOptions, name: str) -> None:
        self.session = ClientSession(timeout_ms=round(options.session_timeout * 1000), random=SystemRandom(), name=name)
        self.loan: Loan | None = None
        self.address = ""
        self.hello: Hello | None = None
        self.transport: Transport | None = None
        self.began = monotonic()
        self.is_open = self.has_left = False
        self._until = self.began + min(BEGIN_SECONDS, BEGIN_SHARE * (options.timeout or BEGIN_SECONDS / BEGIN_SHARE))
        self.line: OwnLine

    @property
    def ends_at(self) -> float:
        """The latest time for the loop to start, by `time.monotonic`: well before the first keep-alive is due."""
        return self.began + min(VISIT_SECONDS, self.session.keep_alive.timeout / (2 * KEEP_ALIVES_PER_TIMEOUT))

    def begin(self, dials: Mapping[str, Dial], is_right: Callable[[Hello], bool]) -> bool:
        """Register with the first server that answers, if its hello `is_right`. Returns whether threads may call.

        dials: by address.
        """
        for address, dial in dials.items():
            try:
                self.address, self.line = address, dial(self._until)
            except (OSError, CopycatError) as error:
                _log.debug("a server cannot be dialled without an event loop: %r", error)
                continue
            try:
                self._register(is_right)
            except (OSError, CopycatError) as error:
                _log.debug("no session begins without an event loop: %r", error)
            finally:
                if self.loan is None:
                    self.line.close()
                    self.session.suspend()
            break
        return self.loan is not None

    def _register(self, is_right: Callable[[Hello], bool]) -> None:
        answer, frames = self.line.greet(HELLO, self._until)
        hello = decode_hello(answer)
        agree_version(PROTOCOL_VERSIONS, hello.versions)
        if is_right(hello) and self._talk(frames, self._until) is SessionBegun:
            self.hello = hello  # the loop continues with the session from here on
            if (lent := self.session.lend()) is not None:
                self.loan, self.is_open = Loan(lent, self.line), True

    def _talk(self, frames: list[bytes], until: float) -> type | None:
        """Give the session what arrives, and send what it has, until it reports something or its server knows no
        leader. Returns the class of the first report. Raises OSError, CopycatError."""
        session = self.session
        while True:
            reports = [report for frame in frames for report in session.receive(frame, monotonic())]
            if reports or (frames and not session.is_ready):
                return type(reports[0]) if reports else None
            for frame in session.take_frames(monotonic()):
                self.line.write(frame)
            frames = self.line.receive(until)

    def leave(self, lent: LentSession | None) -> None:
        """End the session, and wait a little for the answer. lent: from `Loan.keep`; None: it times out."""
        self.loan, self.is_open, session = None, False, self.session
        try:
            if lent is not None:
                session.take_back(lent)
                session.leave()
                self.has_left = self._talk([], monotonic() + LEAVE_SECONDS) is SessionOver
        except (OSError, CopycatError) as error:
            _log.debug("the end of the session is not confirmed: %r", error)
        finally:
            self.line.cut("the client was closed")
            if lent is not None:  # else a thread may still look at it
                self.line.close()
