"""Fetches a backup: the leader's newest snapshot, with everything that was acknowledged before the request.

The client asks for each piece when it has written the last, so neither side holds more than one. It writes to a
temporary name, and renames the file when it is whole, synced and verified.

Only a leader hands out backups, because only it knows what was acknowledged. Other members name the leader. If the
leader steps down meanwhile, its file remains valid. If the connection is lost before the end, the client starts again
with any leader, because each member has its own snapshots.

Source: protocol §8.7, §10.9.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from msgspec import Struct

from copycat.errors import (
    NOT_ALLOWED,
    AuthenticationError,
    ConnectError,
    CopycatError,
    NoLeaderError,
    PermissionDeniedError,
    ProtocolError,
    StorageError,
)
from copycat.io.storage.disk import Disk, OsDisk
from copycat.io.storage.snapshots import BackupFile
from copycat.io.transport.transport import Connection, Transport, reason_of
from copycat.raft.client.in_flight import HELLO
from copycat.raft.protocol.members import decode_hello
from copycat.raft.protocol.wire import (
    HEADER_BACKUP,
    HEADER_BACKUP_PIECE,
    HEADER_BACKUP_READ,
    HEADER_BACKUP_READY,
    HEADER_BACKUP_REFUSED,
    Reason,
    Tag,
    decode_notice,
    unpack,
)
from copycat.util.address import Address
from copycat.util.loop_thread import on_own_thread
from copycat.util.tasks import shielded

PIECE_BYTES = 256 << 10
BEGINNINGS_MAX = 5  # of the transfer; a cluster that changes its leader more often has other troubles
PAUSE_SECONDS = 0.1
GREETING_SECONDS = 2.0  # a server says who leads as soon as it is connected to, once its cluster has formed

RunJob = Callable[[Callable[[], object]], Awaitable[None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Backup:
    """A backup that was taken: where it is, the last index it holds, its size in bytes, and of which cluster."""

    path: str
    index: int
    size: int
    cluster_id: bytes


class _LostError(Exception):
    """This server is of no use, or no longer: try another. `is_begun`: pieces had come."""

    def __init__(self, reason: str, *, is_begun: bool = False) -> None:
        super().__init__(reason)
        self.is_begun = is_begun


async def fetch_backup(
    transport: Transport,
    addresses: Sequence[str],
    path: str | Path,
    *,
    force: bool = False,
    timeout: float = 30.0,
    disk: Disk | None = None,
    run_job: RunJob | None = None,
) -> Backup:
    """Write a backup of the cluster at these addresses to `path`, which is a new file unless `force`.

    Raises: ConfigurationError if there is such a file already; NoLeaderError or ConnectError, with what was tried, when
    no leader was found or it was lost again and again; AuthenticationError, at once, when no server takes this client,
    and one will not by its certificate; StorageError when the leader cannot take a snapshot, or the file
    cannot be written; CorruptionError when what came is not sound. Nothing is left of it then; nor when cancelled, or
    else all of it, if that came too late.

    Args:
        timeout: in seconds, how long to look for a leader, and to wait for each answer of it.
        run_job: runs a call that writes to the disk; by default on a thread.
    """
    known = list(dict.fromkeys(addresses))
    disk = disk if disk is not None else OsDisk()
    return await _Fetcher(transport, known, str(path), force, timeout, disk, run_job or _beside).run()


class _Fetcher(Struct):
    """One backup, from whichever servers it takes."""

    transport: Transport
    addresses: list[str]
    path: str
    force: bool
    timeout: float
    disk: Disk
    run_job: RunJob
    tried: dict[str, str] = {}
    members: dict[str, str] = {}  # id to address, of those that answered at one
    leader: str | None = None  # the address of the leader last heard of

    async def run(self) -> Backup:
        BackupFile(self.disk, self.path, force=self.force)  # raises now if the file cannot be written
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.timeout
        beginnings = 0
        while True:
            refusal: AuthenticationError | None = None  # of this round
            asked = set[str]()  # in this round
            for address in self._in_order():
                asked.add(address)
                try:
                    return await self._fetch(address)
                except _LostError as lost:
                    self.tried[address] = str(lost)
                    if isinstance(lost.__cause__, AuthenticationError):
                        refusal = lost.__cause__
                    if lost.is_begun:
                        beginnings += 1
                        deadline = loop.time() + self.timeout
                    if self.leader is not None and self.leader not in asked:
                        break  # it is known who leads; but members may reach it where this client does not
            if refusal is not None and not self.members:
                raise refusal  # time mends no certificate
            if beginnings >= BEGINNINGS_MAX or loop.time() >= deadline:
                raise self._error(beginnings)
            await asyncio.sleep(PAUSE_SECONDS)

    def _in_order(self) -> list[str]:
        known = [self.leader] if self.leader is not None else []
        self.leader = None
        return list(dict.fromkeys([*known, *self.addresses]))

    def _error(self, beginnings: int) -> CopycatError:
        tried = "; ".join(f"{address}: {reason}" for address, reason in self.tried.items())
        advice = f"Run: copycat status {','.join(self.addresses)}"
        if beginnings:
            return ConnectError(f"the backup began {beginnings} times and was cut off. {tried}. {advice}")
        if self.members:
            return NoLeaderError(f"no leader gave a backup within {self.timeout:g} s. {tried}. {advice}")
        return ConnectError(f"no server answered within {self.timeout:g} s. {tried}. {advice}", tried=self.tried)

    async def _fetch(self, address: str) -> Backup:
        """Raises _LostError where another server may do; and what ends the whole."""
        answers = _Answers(address)
        try:
            connection = await self.transport.connect(
                Address.parse(address), HELLO, answers.take, timeout=min(5.0, self.timeout)
            )
        except CopycatError as error:
            raise _LostError(reason_of(error, address)) from error
        try:
            connection.on_close.append(answers.lost)
            if connection.is_closed:
                answers.lost(connection, None)
            hello = decode_hello(connection.peer_hello)
            self.members[hello.member_id] = address
            index, size = await self._begin(connection, answers, hello.member_id)
            return await self._transfer(connection, answers, index, size, hello.cluster_id)
        except ProtocolError as error:
            raise _LostError(reason_of(error, address)) from error
        finally:
            connection.close()

    async def _begin(self, connection: Connection, answers: "_Answers", member: str) -> tuple[int, int]:
        """Ask, and wait until the snapshot is there: its index and size."""
        term = 0
        while True:
            frame = await answers.next(self.timeout if term else min(GREETING_SECONDS, self.timeout))
            if frame[0] == Tag.LEADER:
                heard = self._hear(frame, member)
                if heard > term:  # what was asked in an earlier term is forgotten
                    term = heard
                    answers.request += 1
                    connection.send(HEADER_BACKUP.pack(Tag.BACKUP, answers.request))
            elif frame[0] == Tag.BACKUP_REFUSED:
                raise _refused(frame)
            elif frame[0] == Tag.BACKUP_READY:
                _, request, index, size = unpack(HEADER_BACKUP_READY, frame)
                if request == answers.request:
                    return index, size

    def _hear(self, frame: bytes, member: str) -> int:
        """The term in which this member leads. Raises _LostError when that is another."""
        notice = decode_notice(frame)
        leader = notice.leader
        if not leader:
            raise _LostError(f"{member} knows of no leader")
        if leader != member:
            self.leader = self.members.get(leader, notice.members.get(leader) or None)
            raise _LostError(f"{member} does not lead, but {leader}")
        return notice.term

    async def _transfer(
        self, connection: Connection, answers: "_Answers", index: int, size: int, cluster_id: bytes
    ) -> Backup:
        """Ask for piece after piece, and write them."""
        file = BackupFile(self.disk, self.path, force=self.force)
        try:
            while file.size < size:
                length = min(PIECE_BYTES, size - file.size)
                connection.send(HEADER_BACKUP_READ.pack(Tag.BACKUP_READ, answers.request, file.size, length))
                data = await self._piece(answers, file.size, length)
                await self.run_job(partial(file.append, data))
            await self.run_job(partial(file.finish, index))
        except (_LostError, ProtocolError) as lost:
            await self.run_job(file.remove)
            raise _LostError(str(lost), is_begun=True) from None
        except OSError as error:
            await self.run_job(file.remove)
            raise StorageError(f"{self.path} cannot be written: {error.strerror or error}; nothing is left") from error
        except BaseException:
            file.remove()  # no thread writes to it any more
            raise
        return Backup(path=self.path, index=index, size=size, cluster_id=cluster_id)

    async def _piece(self, answers: "_Answers", offset: int, length: int) -> bytes:
        while True:
            frame = await answers.next(self.timeout)
            if frame[0] == Tag.BACKUP_REFUSED:
                raise _refused(frame)
            if frame[0] == Tag.BACKUP_PIECE:
                _, _, begins = unpack(HEADER_BACKUP_PIECE, frame)
                data = frame[HEADER_BACKUP_PIECE.size :]
                if begins != offset or len(data) != length:
                    raise ProtocolError(f"{len(data)} bytes from {begins} on came, {length} from {offset} on were due")
                return data


async def _beside(job: Callable[[], object]) -> None:
    """Run on a thread; when cancelled, wait until it has ended: a file must not be closed while it is written."""
    future = on_own_thread(job, "copycat-backup")
    try:
        await shielded(future)
    except asyncio.CancelledError:
        await asyncio.wait([future])
        raise


class _Answers:
    """The frames of one connection, in order, and its end."""

    def __init__(self, address: str) -> None:
        self.request = 0  # the newest that was sent
        self._address = address
        self._frames: asyncio.Queue[bytes | _LostError] = asyncio.Queue()

    def take(self, _connection: Connection, frames: list[bytes]) -> None:
        for frame in frames:
            if frame:
                self._frames.put_nowait(frame)

    def lost(self, _connection: Connection, error: Exception | None) -> None:
        self._frames.put_nowait(_LostError(reason_of(error, self._address) if error else "closed the connection"))

    async def next(self, timeout: float) -> bytes:
        """The next frame. Raises _LostError, also when none comes in time."""
        try:
            async with asyncio.timeout(timeout):
                frame = await self._frames.get()
        except TimeoutError:
            raise _LostError(f"{self._address} did not answer within {timeout:g} s") from None
        if isinstance(frame, _LostError):
            raise frame
        return frame


def _refused(frame: bytes) -> Exception:
    _, _, reason = unpack(HEADER_BACKUP_REFUSED, frame)
    detail = frame[HEADER_BACKUP_REFUSED.size :].decode(errors="replace")
    if detail.startswith(NOT_ALLOWED):
        return PermissionDeniedError(detail)
    if reason == Reason.UNAVAILABLE:
        return StorageError(f"the leader cannot take a backup: {detail}")
    return _LostError(detail)
