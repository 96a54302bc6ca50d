"""Downloads a backup: a snapshot from the leader that contains every write acknowledged before the request.

The client requests each chunk after it has written the previous chunk, so neither side buffers more than one. It writes
under a temporary name, and renames the file when it is complete, synced and verified.

Only the leader serves backups, because only the leader knows which writes were acknowledged. Other members redirect the
client to the leader. If the leader steps down during the transfer, its snapshot remains valid. If the connection is
lost, the client restarts the transfer from the beginning with the current leader, because each member has its own
snapshots.

Source: protocol §8.7, §10.9.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from msgspec import Struct

from copycat.errors import (
    NOT_ALLOWED_MESSAGE_PREFIX,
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
from copycat.io.transport.transport import Connection, Transport, connection_error_reason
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
    decode_leader_notice,
    unpack,
)
from copycat.util.address import Address
from copycat.util.tasks import shielded
from copycat.util.threads import run_in_new_thread

CHUNK_BYTES = 256 << 10
TRANSFER_ATTEMPTS_MAX = 5  # a cluster that changes its leader more often has bigger problems
RETRY_DELAY_SECONDS = 0.1
# Once its cluster has formed, a server sends a leader notice immediately after the handshake.
LEADER_NOTICE_TIMEOUT_SECONDS = 2.0

DiskJobRunner = Callable[[Callable[[], object]], Awaitable[None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Backup:
    """A completed backup: its path, the last log index that it contains, its size in bytes, and its cluster's id."""

    path: str
    index: int
    size: int
    cluster_id: bytes


class _ServerUnusableError(Exception):
    """The current server cannot provide the backup, so another server should be tried.

    Attributes:
        transfer_started: Whether the download had already started.
    """

    def __init__(self, reason: str, *, transfer_started: bool = False) -> None:
        super().__init__(reason)
        self.transfer_started = transfer_started


async def fetch_backup(
    transport: Transport,
    addresses: Sequence[str],
    path: str | Path,
    *,
    force: bool = False,
    timeout: float = 30.0,
    disk: Disk | None = None,
    run_job: DiskJobRunner | None = None,
) -> Backup:
    """Download a backup from the cluster at `addresses`, and write it to `path`.

    After an error, no file is left behind. After a cancellation, the file is either absent or complete.

    Args:
        force: Whether to replace an existing file.
        timeout: Seconds to search for a leader, and to wait for each of its responses.
        run_job: Runs a function that writes to the disk. The default runs it on a thread.

    Raises:
        ConfigurationError: If the file already exists.
        NoLeaderError: If no leader was found.
        ConnectError: If no server responds, or the transfer is interrupted repeatedly.
        AuthenticationError: Immediately, if no server accepts the client and at least one rejects its certificate.
        StorageError: If the leader cannot take a snapshot, or the file cannot be written.
        CorruptionError: If the downloaded snapshot is corrupt.
    """
    known = list(dict.fromkeys(addresses))
    disk = disk if disk is not None else OsDisk()
    return await _BackupFetcher(transport, known, str(path), force, timeout, disk, run_job or _run_in_thread).run()


class _BackupFetcher(Struct):
    """Downloads one backup, trying the servers in turn until it finds the leader."""

    transport: Transport
    addresses: list[str]
    path: str
    force: bool
    timeout: float
    disk: Disk
    run_disk_job: DiskJobRunner
    failure_by_address: dict[str, str] = {}
    address_by_member: dict[str, str] = {}  # for the members that have responded
    leader_address: str | None = None  # from the most recent leader notice

    async def run(self) -> Backup:
        BackupFile(self.disk, self.path, force=self.force)  # raises now if the file cannot be written
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.timeout
        attempts = 0
        while True:
            refusal: AuthenticationError | None = None  # in this round
            asked = set[str]()  # in this round
            for address in self._addresses_in_dial_order():
                asked.add(address)
                try:
                    return await self._fetch(address)
                except _ServerUnusableError as lost:
                    self.failure_by_address[address] = str(lost)
                    if isinstance(lost.__cause__, AuthenticationError):
                        refusal = lost.__cause__
                    if lost.transfer_started:
                        attempts += 1
                        deadline = loop.time() + self.timeout
                    if self.leader_address is not None and self.leader_address not in asked:
                        # Try the leader next, unless its advertised address has already failed in this round. This
                        # client may have to reach it at another address than the members do.
                        break
            if refusal is not None and not self.address_by_member:
                raise refusal  # retrying cannot fix a rejected certificate
            if attempts >= TRANSFER_ATTEMPTS_MAX or loop.time() >= deadline:
                raise self._build_error(attempts)
            await asyncio.sleep(RETRY_DELAY_SECONDS)

    def _addresses_in_dial_order(self) -> list[str]:
        known = [self.leader_address] if self.leader_address is not None else []
        self.leader_address = None
        return list(dict.fromkeys([*known, *self.addresses]))

    def _build_error(self, attempts: int) -> CopycatError:
        tried = "; ".join(f"{address}: {reason}" for address, reason in self.failure_by_address.items())
        advice = f"Run: copycat status {','.join(self.addresses)}"
        if attempts:
            return ConnectError(f"the backup was interrupted {attempts} times. {tried}. {advice}")
        if self.address_by_member:
            return NoLeaderError(f"no leader provided a backup within {self.timeout:g} s. {tried}. {advice}")
        return ConnectError(
            f"no server answered within {self.timeout:g} s. {tried}. {advice}", tried=self.failure_by_address
        )

    async def _fetch(self, address: str) -> Backup:
        """Download the backup from the server at `address`.

        Raises:
            _ServerUnusableError: If another server should be tried. Any other error is final.
        """
        answers = _ResponseQueue(address)
        try:
            connection = await self.transport.connect(
                Address.parse(address), HELLO, answers.on_frames, timeout=min(5.0, self.timeout)
            )
        except CopycatError as error:
            raise _ServerUnusableError(connection_error_reason(error, address)) from error
        try:
            connection.on_close.append(answers.on_close)
            if connection.is_closed:
                answers.on_close(connection, None)
            hello = decode_hello(connection.peer_hello)
            self.address_by_member[hello.member_id] = address
            index, size = await self._request_snapshot(connection, answers, hello.member_id)
            return await self._transfer(connection, answers, index, size, hello.cluster_id)
        except ProtocolError as error:
            raise _ServerUnusableError(connection_error_reason(error, address)) from error
        finally:
            connection.close()

    async def _request_snapshot(
        self, connection: Connection, answers: "_ResponseQueue", member: str
    ) -> tuple[int, int]:
        """Request a snapshot, wait until it is ready, and return its log index and size."""
        term = 0
        while True:
            frame = await answers.next_frame(self.timeout if term else min(LEADER_NOTICE_TIMEOUT_SECONDS, self.timeout))
            if frame[0] == Tag.LEADER:
                heard = self._handle_leader_notice(frame, member)
                if heard > term:  # a leader forgets the requests of earlier terms
                    term = heard
                    answers.last_request_number += 1
                    connection.send(HEADER_BACKUP.pack(Tag.BACKUP, answers.last_request_number))
            elif frame[0] == Tag.BACKUP_REFUSED:
                raise _refusal_error(frame)
            elif frame[0] == Tag.BACKUP_READY:
                _, request, index, size = unpack(HEADER_BACKUP_READY, frame)
                if request == answers.last_request_number:
                    return index, size

    def _handle_leader_notice(self, frame: bytes, member: str) -> int:
        """Return the term from a leader notice that names `member` as the leader.

        Raises:
            _ServerUnusableError: If the notice names another leader, or none.
        """
        notice = decode_leader_notice(frame)
        leader = notice.leader
        if not leader:
            raise _ServerUnusableError(f"{member} knows of no leader")
        if leader != member:
            self.leader_address = self.address_by_member.get(leader, notice.members.get(leader) or None)
            raise _ServerUnusableError(f"{member} is not the leader; {leader} is")
        return notice.term

    async def _transfer(
        self, connection: Connection, answers: "_ResponseQueue", index: int, size: int, cluster_id: bytes
    ) -> Backup:
        """Download the snapshot chunk by chunk, and write it to the backup file."""
        file = BackupFile(self.disk, self.path, force=self.force)
        try:
            while file.size < size:
                length = min(CHUNK_BYTES, size - file.size)
                connection.send(
                    HEADER_BACKUP_READ.pack(Tag.BACKUP_READ, answers.last_request_number, file.size, length)
                )
                data = await self._receive_chunk(answers, file.size, length)
                await self.run_disk_job(partial(file.append, data))
            await self.run_disk_job(partial(file.finish, index))
        except (_ServerUnusableError, ProtocolError) as lost:
            await self.run_disk_job(file.remove)
            raise _ServerUnusableError(str(lost), transfer_started=True) from None
        except OSError as error:
            await self.run_disk_job(file.remove)
            raise StorageError(
                f"{self.path} cannot be written: {error.strerror or error}; no partial file was left behind"
            ) from error
        except BaseException:
            file.remove()  # no thread writes to it any more
            raise
        return Backup(path=self.path, index=index, size=size, cluster_id=cluster_id)

    async def _receive_chunk(self, answers: "_ResponseQueue", offset: int, length: int) -> bytes:
        while True:
            frame = await answers.next_frame(self.timeout)
            if frame[0] == Tag.BACKUP_REFUSED:
                raise _refusal_error(frame)
            if frame[0] == Tag.BACKUP_PIECE:
                _, _, begins = unpack(HEADER_BACKUP_PIECE, frame)
                data = frame[HEADER_BACKUP_PIECE.size :]
                if begins != offset or len(data) != length:
                    raise ProtocolError(
                        f"received {len(data)} bytes at offset {begins}, but expected {length} at offset {offset}"
                    )
                return data


async def _run_in_thread(job: Callable[[], object]) -> None:
    """Run `job` on a thread. If cancelled, wait for it anyway, because the file must not be closed during a write."""
    future = run_in_new_thread(job, "copycat-backup")
    try:
        await shielded(future)
    except asyncio.CancelledError:
        await asyncio.wait([future])
        raise


class _ResponseQueue:
    """Queues the frames that arrive on a connection, followed by an error when the connection closes."""

    def __init__(self, address: str) -> None:
        self.last_request_number = 0
        self._address = address
        self._frames: asyncio.Queue[bytes | _ServerUnusableError] = asyncio.Queue()

    def on_frames(self, _connection: Connection, frames: list[bytes]) -> None:
        for frame in frames:
            if frame:
                self._frames.put_nowait(frame)

    def on_close(self, _connection: Connection, error: Exception | None) -> None:
        self._frames.put_nowait(
            _ServerUnusableError(connection_error_reason(error, self._address) if error else "closed the connection")
        )

    async def next_frame(self, timeout: float) -> bytes:
        """Return the next frame.

        Raises:
            _ServerUnusableError: If the connection is closed, or no frame arrives within `timeout` seconds.
        """
        try:
            async with asyncio.timeout(timeout):
                frame = await self._frames.get()
        except TimeoutError:
            raise _ServerUnusableError(f"{self._address} did not answer within {timeout:g} s") from None
        if isinstance(frame, _ServerUnusableError):
            raise frame
        return frame


def _refusal_error(frame: bytes) -> Exception:
    _, _, reason = unpack(HEADER_BACKUP_REFUSED, frame)
    detail = frame[HEADER_BACKUP_REFUSED.size :].decode(errors="replace")
    if detail.startswith(NOT_ALLOWED_MESSAGE_PREFIX):
        return PermissionDeniedError(detail)
    if reason == Reason.UNAVAILABLE:
        return StorageError(f"the leader cannot take a backup: {detail}")
    return _ServerUnusableError(detail)
