"""The snapshots of one log: taken here, or received from a leader. Two of them are kept.

A snapshot is written under a temporary name, synced and renamed, and its directory is synced. So one with its final
name is whole, or was damaged later. If the newest is damaged, the one before it serves as well, with the log after it.
So the log is discarded only up to the end of the *older* snapshot, and a snapshot is removed only when two newer ones
are durable.

This module shares nothing with the log and its flushes. One thread may write a snapshot and another receive one while a
third flushes the log.

Source: protocol §1.8; reliability §4 "Recovery table".
"""

import errno
import logging
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from copycat.errors import ConfigurationError, CorruptionError, ForeignDirectoryError, LogError, ProtocolError, check
from copycat.io.storage.base import LogBase
from copycat.io.storage.disk import Disk, File
from copycat.io.storage.snapshot_file import (
    FILE_BYTES_MIN,
    SnapshotEncoder,
    SnapshotFile,
    SnapshotHeader,
    open_snapshot,
    parse_snapshot_file_name,
    snapshot_file_name,
)

_log = logging.getLogger(__name__)

KEPT = 2
SYNC_BYTES = 8 << 20  # synced bit by bit: a flush of the log beside it must not wait for gigabytes on their way
WRITTEN_SUFFIX = ".tmp"
RECEIVED_SUFFIX = ".received"
BAD_SUFFIX = ".bad"
DIVERGED_SUFFIX = ".diverged"
PART_SUFFIX = ".part"  # of a backup


class Snapshots:
    """The snapshots of the log `name` in a directory that exists and is locked. Opened with `Snapshots.open`."""

    def __init__(self, disk: Disk, directory: str, name: str, cluster_id: bytes, spare_bytes: int = 0) -> None:
        self.directory = directory
        self.name = name
        self.cluster_id = cluster_id  # may be set once the cluster is formed
        self._disk = disk
        self._spare_bytes = spare_bytes
        self._kept: list[SnapshotFile] = []  # newest first; replaced, never changed
        self._bad: dict[str, str] = {}  # path of one with a damaged header, and what is wrong with it
        self._lock = threading.Lock()  # held while files get or lose their names
        self._writer: SnapshotWriter | None = None
        self._reception: IncomingFile | None = None

    @classmethod
    def open(
        cls, disk: Disk, directory: str, *, name: str = "copycat", cluster_id: bytes = b"", spare_bytes: int = 0
    ) -> "Snapshots":
        """Find the snapshots by their headers, and remove what was left unfinished.

        Args:
            spare_bytes: the room on the disk that none of them takes: the log needs it more. Raises:
                ForeignDirectoryError for another cluster's snapshot or an unknown format version; OSError.
        """
        snapshots = cls(disk, directory, name, cluster_id, spare_bytes)
        snapshots._find()
        return snapshots

    @property
    def files(self) -> tuple[SnapshotFile, ...]:
        """Those kept, oldest first. Only their headers are known to be sound."""
        return tuple(reversed(self._kept))

    @property
    def bases(self) -> tuple[LogBase, ...]:
        """The ends of those kept, oldest first."""
        return tuple(file.header.base for file in reversed(self._kept))

    @property
    def indices(self) -> tuple[int, ...]:
        """The last indices of those kept, oldest first."""
        return tuple(file.header.index for file in reversed(self._kept))

    @property
    def newest_size(self) -> int:
        """The size of the newest file kept, in bytes; 0 without one."""
        kept = self._kept
        return kept[0].size if kept else 0

    @property
    def discardable_index(self) -> int:
        """All of the log up to here is covered twice and may be discarded; 0 while there are not two snapshots."""
        kept = self._kept
        return kept[KEPT - 1].header.index if len(kept) >= KEPT else 0

    def newest(self, read: Callable[[SnapshotFile], object] = SnapshotFile.verify) -> SnapshotFile | None:
        """The newest snapshot, all of it verified; None if there is none.

        One that has rotted is set aside with a warning, and the one before it is taken; older ones than the two that
        are kept then are removed. Raises: CorruptionError if there are some and none is sound, which leaves them; and
        what `read` raises of a sound one.

        Args:
            read: reads all its chunks, so that one pass is enough. What came of one that has rotted is of no use.
        """
        bad = dict(self._bad)
        for file in self._kept:
            try:
                _read_sound(file, read)
            except CorruptionError as error:
                bad[file.path] = str(error)
                continue
            if bad:
                self._set_aside(bad, file)
            with self._lock:
                self._prune()
            return file
        if bad:
            raise CorruptionError(
                f"{self.directory}: no snapshot is sound: {'; '.join(bad.values())}. A member of several is given one "
                "by its leader; a single one needs a backup (`copycat restore`)"
            )
        return None

    def set_aside(self) -> None:
        """Put all away, none of which is sound, so that those to come need not be newer."""
        bad = {**{file.path: "it is not sound" for file in self._kept}, **self._bad}
        self._set_aside(bad, None)

    def begin(self, header: SnapshotHeader) -> "SnapshotWriter":
        """A writer for a snapshot of this member's own; one at a time.

        Raises: LogError if there is a newer one already.
        """
        check(self._writer is None or self._writer.ended, "one snapshot is written at a time")
        self._require_newest(header.index)
        writer = SnapshotWriter(self, header, self._aside(header.index, header.term, WRITTEN_SUFFIX))
        self._writer = writer
        return writer

    def receive(self, index: int, term: int, size: int) -> "IncomingFile":
        """Take in the file of a snapshot that a leader announces, of `size` bytes; the reception before it ends.

        Raises: LogError if there is a newer one already; ProtocolError if nothing can be that small; OSError if the
        disk has no room for all of it.
        """
        if index < 1 or term < 1 or size < FILE_BYTES_MIN:
            raise ProtocolError(f"a peer announced a snapshot at index {index} of term {term} with {size} bytes")
        if self._reception is not None:
            self._reception.abort()
        self._require_newest(index)
        self.require_room(size)
        self._reception = IncomingFile(self, index, term, size, self._aside(index, term, RECEIVED_SUFFIX))
        return self._reception

    def require_room(self, size: int) -> None:
        """Raises: OSError if so much more would take what is to be spared."""
        try:
            free = self._disk.free_space(self.directory)
        except OSError:
            return  # it cannot tell, and is asked to write instead
        if free < size + self._spare_bytes:
            raise OSError(
                errno.ENOSPC,
                f"a snapshot finds no room for {size} bytes more: {free} are free on the disk, of which it spares "
                f"{self._spare_bytes}",
                self.directory,
            )

    def evidence_path(self, header: SnapshotHeader) -> str:
        """Return the path to which `put_aside` puts a state."""
        return self._path(header.index, header.term) + DIVERGED_SUFFIX

    def put_aside(self, header: SnapshotHeader, chunks: Iterable[bytes]) -> None:
        """Write a whole state for a person to look at; no start will believe in it. Raises: OSError, and what `chunks`
        raises, and then there is no such file."""
        encoder = SnapshotEncoder(header)
        written = self._aside(header.index, header.term, DIVERGED_SUFFIX + WRITTEN_SUFFIX)
        try:
            for chunk in chunks:
                written.append(encoder.chunk(chunk))
            written.append(encoder.end())
            written.finish()
            self._disk.rename(written.path, self.evidence_path(header))
            self._disk.sync_directory(self.directory)
        except BaseException:
            written.remove()
            raise

    def publish(self, aside: "Aside", header: SnapshotHeader) -> SnapshotFile:
        """Give a file that is whole and synced its name, durably, then remove what is older than the two newest.

        Raises: LogError, with the file removed, if two newer ones were completed meanwhile; OSError.
        """
        path = self._path(header.index, header.term)
        with self._lock:
            others = [file for file in self._kept if file.header.index != header.index]
            if sum(file.header.index > header.index for file in others) >= KEPT:
                aside.remove()
                raise LogError(f"{path}: {KEPT} newer snapshots were completed before this one")
            same = [file.path for file in self._kept if file.header.index == header.index]
            check(same in ([], [path]), "an index that is covered by snapshots has one term", path, same)
            self._disk.rename(aside.path, path)
            self._disk.sync_directory(self.directory)
            self._bad.pop(path, None)
            published = SnapshotFile(self._disk, path, header, aside.size)
            self._kept = sorted([*others, published], key=lambda file: file.header.index, reverse=True)
            self._prune()
            return published

    def _find(self) -> None:
        self._disk.sync_directory(self.directory)  # a name that only the cache knows must not be counted on
        kept: list[SnapshotFile] = []
        for file_name in self._disk.list(self.directory):
            path = f"{self.directory}/{file_name}"
            for suffix in (DIVERGED_SUFFIX + WRITTEN_SUFFIX, WRITTEN_SUFFIX, RECEIVED_SUFFIX):
                if parse_snapshot_file_name(self.name, file_name.removesuffix(suffix)) and file_name.endswith(suffix):
                    self._disk.remove(path)
            parsed = parse_snapshot_file_name(self.name, file_name)
            if parsed is None:
                continue
            try:
                kept.append(self._open(path, parsed))
            except CorruptionError as error:
                self._bad[path] = str(error)
        self._kept = sorted(kept, key=lambda file: file.header.index, reverse=True)

    def _open(self, path: str, named: tuple[int, int]) -> SnapshotFile:
        file = open_snapshot(self._disk, path)
        if (file.header.index, file.header.term) != named:
            raise CorruptionError(f"{path} at byte 0: the header is that of index {file.header.index}")
        theirs = file.header.cluster_id
        if self.cluster_id and theirs and theirs != self.cluster_id:
            raise ForeignDirectoryError(
                f"{path} belongs to cluster {theirs.hex()}, this member to {self.cluster_id.hex()}; "
                "choose another directory"
            )
        return file

    def open_received(self, aside: "Aside", index: int, term: int) -> SnapshotFile:
        """The file received, all of it verified. Raises: ProtocolError if it is not sound or not what was announced."""
        try:
            file = self._open(aside.path, (index, term))
            file.verify()
        except (CorruptionError, ForeignDirectoryError) as error:
            raise ProtocolError(f"a peer sent a snapshot that is not what it announced: {error}") from error
        return file

    def _set_aside(self, bad: dict[str, str], good: SnapshotFile | None) -> None:
        """Put away those that are bad, now that there is a sound one, or that it is known that there is none."""
        used = good.path if good is not None else "none"
        for path, what in bad.items():
            _log.warning(
                "a snapshot has rotted and was set aside as %s; %s is used instead: %s",
                path + BAD_SUFFIX,
                used,
                what,
                extra={"path": path, "used": used},
            )
        with self._lock:
            for path in bad:
                self._disk.rename(path, path + BAD_SUFFIX)
            self._disk.sync_directory(self.directory)
            self._bad.clear()
            self._kept = [file for file in self._kept if file.path not in bad]

    def _prune(self) -> None:
        """Remove all but the two newest, oldest first."""
        surplus = self._kept[KEPT:]
        self._kept = self._kept[:KEPT]
        for file in reversed(surplus):
            self._disk.remove(file.path)
        if surplus:
            self._disk.sync_directory(self.directory)

    def _require_newest(self, index: int) -> None:
        kept = self._kept
        if kept and kept[0].header.index > index:
            raise LogError(f"{kept[0].path} is newer than a snapshot at index {index}")

    def _path(self, index: int, term: int) -> str:
        return f"{self.directory}/{snapshot_file_name(self.name, index, term)}"

    def _aside(self, index: int, term: int, suffix: str) -> "Aside":
        return Aside(self._disk, self._path(index, term) + suffix, self.require_room)


def find_newest(disk: Disk, directory: str, name: str = "copycat") -> SnapshotFile | None:
    """Find the newest snapshot of a directory that another process may have locked; None: there is none.

    Raises: as `open_snapshot`; FileNotFoundError if it is removed just now.
    """
    found = [(parse_snapshot_file_name(name, each), each) for each in disk.list(directory)]
    newest = max(((parsed, each) for parsed, each in found if parsed is not None), default=None)
    return None if newest is None else open_snapshot(disk, f"{directory}/{newest[1]}")


def _read_sound(file: SnapshotFile, read: Callable[[SnapshotFile], object]) -> None:
    """Raises: CorruptionError of a file that has rotted, whatever `read` made of it; and what that raises."""
    try:
        read(file)
    except CorruptionError:
        raise
    except Exception:
        file.verify()
        raise


class _Unfinished:
    """A file on its way to be a snapshot. Used on one thread at a time."""

    def __init__(self, snapshots: Snapshots, aside: "Aside") -> None:
        self.ended = False
        self._snapshots = snapshots
        self._aside = aside

    def abort(self) -> None:
        """Leave nothing of it. May be called at any time, also after it has ended."""
        if not self.ended:
            self.ended = True
            self._aside.remove()

    def _require_going(self) -> None:
        if self.ended:
            raise LogError(f"{self._aside.path}: the snapshot was finished or given up")

    @contextmanager
    def _or_nothing(self) -> Iterator[None]:
        """Leave nothing of it if this fails."""
        self._require_going()
        try:
            yield
        except BaseException:
            self.abort()
            raise


class SnapshotWriter(_Unfinished):
    """Writes one snapshot. Whatever it raises, the file aside is gone and no snapshot was touched.

    An OSError of a sync means what it means everywhere: the disk has failed, end the process.
    """

    def __init__(self, snapshots: Snapshots, header: SnapshotHeader, aside: "Aside") -> None:
        super().__init__(snapshots, aside)
        self._header = header
        self._encoder = SnapshotEncoder(header)

    def write(self, *chunks: bytes) -> None:
        """Add chunks of 1 byte to 1 MiB. Raises: OSError, LogError once it has ended."""
        with self._or_nothing():
            self._aside.append(self._encoder.chunk(*chunks))

    def finish(self) -> SnapshotFile:
        """Make it durable under its name. Raises: OSError; LogError if newer ones were completed meanwhile."""
        with self._or_nothing():
            self._aside.append(self._encoder.end())
            self._aside.finish()
            found = self._snapshots.publish(self._aside, self._header)
        self.ended = True
        return found


class IncomingFile(_Unfinished):
    """Takes in the file of a snapshot from a leader, in order.

    Whatever it raises but for a wrong offset, it has ended, the file aside is gone and no snapshot was touched.
    """

    def __init__(self, snapshots: Snapshots, index: int, term: int, size: int, aside: "Aside") -> None:
        super().__init__(snapshots, aside)
        self.index = index
        self.term = term
        self.size = size

    @property
    def offset(self) -> int:
        """The number of bytes that have come, which is where the next must begin."""
        return self._aside.size

    def write(self, offset: int, data: bytes) -> int:
        """Add what was sent from `offset` on; returns the next offset.

        Raises: ProtocolError if that is not where the last ended, which changes nothing, or if it is more than was
        announced; OSError; LogError once it has ended.
        """
        self._require_going()
        if offset != self.offset:
            raise ProtocolError(f"a peer sent a snapshot from byte {offset} on, wanted was {self.offset}")
        with self._or_nothing():
            if len(data) > self.size - offset:
                raise ProtocolError(f"a peer sent more of a snapshot than the {self.size} bytes it announced")
            self._aside.append(data)
        return self.offset

    def finish(self) -> SnapshotFile:
        """Verify all of it and make it durable under its name.

        Raises: ProtocolError if it is not sound or not what was announced; OSError; LogError if newer ones were
        completed meanwhile, or it has ended.
        """
        with self._or_nothing():
            if self.offset != self.size:
                raise ProtocolError(f"a peer sent {self.offset} of the {self.size} bytes of a snapshot")
            self._aside.finish()
            received = self._snapshots.open_received(self._aside, self.index, self.term)
            found = self._snapshots.publish(self._aside, received.header)
        self.ended = True
        return found


class Aside:
    """A file that is written from its start to its end under a name that no opening believes in.

    Args:
        require_room: raises OSError when the disk has none for so many bytes more.
    """

    def __init__(self, disk: Disk, path: str, require_room: Callable[[int], None] = lambda _size: None) -> None:
        self.path = path
        self._require_room = require_room
        self.size = 0
        self._disk = disk
        self._file: File | None = None
        self._synced = 0

    def append(self, data: bytes) -> None:
        self._require_room(len(data))
        if self._file is None:
            check(self.size == 0, "a file aside is written once", self.path)
            if self._disk.exists(self.path):
                self._disk.remove(self.path)
            self._file = self._disk.open(self.path, create=True)
        self._file.write_at(self.size, data)
        self.size += len(data)
        if self.size - self._synced >= SYNC_BYTES:
            self._file.sync()
            self._synced = self.size

    def finish(self) -> None:
        """Make what was written durable, and close it."""
        check(self._file is not None, "a file aside has something to be finished", self.path)
        if self._file is not None:
            self._file.sync()
            self._close()

    def remove(self) -> None:
        """Close and remove it, if it is there."""
        self._close()
        if self._disk.exists(self.path):
            self._disk.remove(self.path)

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


class BackupFile:
    """Becomes the backup at `path`, a new file unless `force`. Written aside, too, so one with this name is whole.

    Used on one thread at a time. Source: protocol §8.7.

    Raises: ConfigurationError if there is such a file, or no directory for it.
    """

    def __init__(self, disk: Disk, path: str, *, force: bool) -> None:
        self.path = path
        self._disk = disk
        self._force = force
        self._directory = os.path.dirname(path) or "."
        self._require_free()
        self._aside = Aside(disk, path + PART_SUFFIX)

    @property
    def size(self) -> int:
        """The bytes written so far."""
        return self._aside.size

    def append(self, data: bytes) -> None:
        """Write after what was written. Raises: OSError."""
        self._aside.append(data)

    def finish(self, index: int) -> SnapshotFile:
        """Verify the whole, which must be of this index, and give it its name, durably.

        Raises: CorruptionError; ConfigurationError if there is such a file by now; OSError.
        """
        self._aside.finish()
        file = open_snapshot(self._disk, self._aside.path)
        file.verify()
        if file.header.index != index:
            raise CorruptionError(f"{self._aside.path}: index {file.header.index} came, index {index} was announced")
        self._require_free()
        self._disk.rename(self._aside.path, self.path)
        self._disk.sync_directory(self._directory)
        return SnapshotFile(self._disk, self.path, file.header, file.size)

    def remove(self) -> None:
        """Leave nothing of it; harmless when it was finished."""
        self._aside.remove()

    def _require_free(self) -> None:
        if os.path.isdir(self.path):
            raise ConfigurationError(f"{self.path} is a directory: name the file to write")
        if not self._disk.exists(self._directory):
            raise ConfigurationError(f"there is no directory {self._directory}: make it first")
        if not self._force and self._disk.exists(self.path):
            raise ConfigurationError(f"{self.path} is there already: choose another name, or give force=True")
