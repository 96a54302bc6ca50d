"""Term, vote and identity: the few bytes that a member must never forget.

Two files hold the same record, with a checksum. A save writes and syncs one, then the other, so a crash can tear one at
most. It always writes the bad or older copy *first*, because otherwise there could be a moment without any good copy.
Each file is created by renaming, so a bad file is never an unfinished first save.

Overwriting needs no space on most file systems, so votes can be written to a full disk. Where it does, or where no file
can be opened, the same save is repeated later.

Source: protocol §1.4, §10.5; reliability §4 "Metadata".
"""

import struct
import zlib
from contextlib import closing
from typing import Protocol

import msgspec

from copycat.errors import CorruptionError, ForeignDirectoryError, LogError, check
from copycat.io.msgpack import UNREADABLE
from copycat.io.storage.disk import Disk, failure, passes
from copycat.io.storage.locks import DATA_FILE

MAGIC = b"COPYCATM"
FORMAT_VERSION = 1
FORMAT_WITH_LEVELS = 2  # while any is in force, so that a release without levels does not start
FILE_NAMES = (DATA_FILE, "metadata-b")
PAYLOAD_BYTES_MAX = 1 << 20  # hundreds of members; only keeps a rotten length from asking for gigabytes

_HEADER = struct.Struct("<8sII")  # magic, version, payload length; then payload, then crc32 over both
_CHECKSUM = struct.Struct("<I")


class Levels(msgspec.Struct, frozen=True, omit_defaults=True):
    """By name, but for those at 1: the levels `in_force`, and `tried`, to which a member that is alone could go at its
    latest start.

    Attributes:
        tried_since_ms: when, by the wall clock, the first start in a row was that could, 0 when all could; None, which
            an earlier release leaves of it, when that is not known.
    """

    in_force: dict[str, int] = {}
    tried: dict[str, int] = {}
    tried_since_ms: int | None = None


class Metadata(msgspec.Struct, frozen=True):
    """The facts that a member persists apart from its log.

    `vote` is "" for none in `term`; `cluster_id` is b"" until the cluster is formed, and then `incarnations` names
    every member's; `members` are text forms, `passive` those without a vote; `sequence` counts saves and is set by the
    store. `begins_with` is the digest of the state that a restored member began with, b"" for one that began with
    nothing. `diverged_at` is the index at which its state was found not to be that of the others, 0 for none. `lives`:
    the number and the mark of the latest start of each member that is known here, this one's own among them.
    `outdated`: this is an older copy, which has no vote until it is refilled. `awaits_vote`: it has joined, and has not
    been given the vote yet that it is to have. `levels` is unset, and not written, where there
    is nothing to say of them. `lease_ms`: for so long it may have promised not to vote when it stops; unset for the
    usual setting. `acknowledged`: of each other member a term, the index up to which it had everything on disk then, by
    its own word, and whether it voted for this one; as of a while ago, and unset where there is nothing to say.
    `earlier_starts`: starts before those in `lives`, by member; unset if there are none. Releases up to 0.9 drop this
    field when they save.
    """

    term: int
    vote: str
    member_id: str
    incarnation: bytes
    cluster_id: bytes = b""
    members: list[str] = []
    incarnations: dict[str, bytes] = {}
    sequence: int = 0
    begins_with: bytes = b""
    passive: list[str] = []
    diverged_at: int = 0
    lives: dict[str, tuple[int, bytes]] = {}
    outdated: bool = False
    awaits_vote: bool = False
    levels: Levels | msgspec.UnsetType = msgspec.UNSET
    lease_ms: int | msgspec.UnsetType = msgspec.UNSET
    acknowledged: dict[str, tuple[int, int, bool]] | msgspec.UnsetType = msgspec.UNSET
    earlier_starts: dict[str, tuple[tuple[int, bytes], ...]] | msgspec.UnsetType = msgspec.UNSET


class MetadataKeeper(Protocol):
    """The keeper of metadata: on disk, or for `StorageLevel.MEMORY` nowhere."""

    def load(self) -> Metadata | None: ...
    def save(self, metadata: Metadata) -> Metadata: ...


class MetadataStore:
    """The two metadata files of one data directory, which exists. Not safe on two threads at once."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._paths = [f"{directory}/{name}" for name in FILE_NAMES]
        self._sequences = [0, 0]  # 0: missing or bad, so written first
        self._loaded = False
        self._failed = False

    def load(self) -> Metadata | None:
        """The newest sound copy, written to both files again; None if nothing was ever saved.

        Written again, because after a failed sync a restarted process reads from the cache what no later sync
        will bring to the disk; a vote must not rest on that.
        Raises: CorruptionError if files exist and none is sound; ForeignDirectoryError on an unknown version.
        """
        found = read_copies(self._disk, self._directory)
        copies = [found.get(path) for path in self._paths]
        self._sequences = [0 if copy is None else copy.sequence for copy in copies]
        sound = [copy for copy in copies if copy is not None]
        if found and not sound:
            raise CorruptionError(
                f"{self._directory}: no copy of the metadata is sound, so this member's vote is forgotten; "
                "remove the member and join again under a new id with an empty directory; of a single one, save what "
                "its log holds with `copycat repair`"
            )
        self._loaded = True
        if not sound:
            return None
        newest = max(sound, key=lambda copy: copy.sequence)
        self._write_both(newest)
        return newest

    def save(self, metadata: Metadata) -> Metadata:
        """Make `metadata` durable and return it with its sequence number; call `load` first.

        Raises: OSError. If that is trouble that passes, it may be called again. Otherwise the store refuses everything
        from then on: a failed sync is never retried.
        """
        check(self._loaded, "metadata is loaded before it is saved")
        check(len(metadata.incarnation) == 16, "an incarnation has 16 bytes", metadata.incarnation)
        if self._failed:
            raise LogError(f"{self._directory}: an earlier save of the metadata failed")
        saved = msgspec.structs.replace(metadata, sequence=max(self._sequences) + 1)
        self._write_both(saved)
        return saved

    def _write_both(self, metadata: Metadata) -> None:
        record = _encode(metadata)
        for position in sorted((0, 1), key=self._sequences.__getitem__):
            try:
                self._write(self._paths[position], record)
            except BaseException as error:
                self._sequences[position] = 0  # so the next save begins with this one
                self._failed = not passes(error)
                raise
            self._sequences[position] = metadata.sequence

    def _write(self, path: str, record: bytes) -> None:
        born = self._disk.exists(path)
        target = path if born else path + ".tmp"
        with closing(self._disk.open(target, create=not born)) as file:
            file.write_at(0, record)
            try:
                file.sync()
            except OSError as error:
                raise failure(error, "a sync", target) from error
        if not born:
            self._disk.rename(target, path)
            self._disk.sync_directory(self._directory)


def read_copies(disk: Disk, directory: str) -> dict[str, Metadata | None]:
    """The copies that are there, by path; None for one that is bad. Raises: ForeignDirectoryError, OSError."""
    copies: dict[str, Metadata | None] = {}
    for name in FILE_NAMES:
        path = f"{directory}/{name}"
        if not disk.exists(path):
            continue
        with closing(disk.open(path)) as file:
            data = file.read(0, min(file.size(), _HEADER.size + PAYLOAD_BYTES_MAX + _CHECKSUM.size))
        copies[path] = _decode(data, path)
    return copies


class MemoryMetadataStore:
    """Metadata that dies with the process, for `StorageLevel.MEMORY`."""

    def __init__(self) -> None:
        self._metadata: Metadata | None = None

    def load(self) -> Metadata | None:
        return self._metadata

    def save(self, metadata: Metadata) -> Metadata:
        sequence = 1 if self._metadata is None else self._metadata.sequence + 1
        self._metadata = msgspec.structs.replace(metadata, sequence=sequence)
        return self._metadata


def _encode(metadata: Metadata) -> bytes:
    # By name, because of more than 15 fields msgspec begins the map in a longer way, also if some are unset.
    fields = {name: getattr(metadata, name) for name in metadata.__struct_fields__}
    payload = msgspec.msgpack.encode({name: value for name, value in fields.items() if value is not msgspec.UNSET})
    check(len(payload) <= PAYLOAD_BYTES_MAX, "metadata is small", len(payload))
    version = FORMAT_WITH_LEVELS if metadata.levels and metadata.levels.in_force else FORMAT_VERSION
    checked = _HEADER.pack(MAGIC, version, len(payload)) + payload
    return checked + _CHECKSUM.pack(zlib.crc32(checked))


def _decode(data: bytes, path: str) -> Metadata | None:
    """The record in `data`, or None if it is bad. Raises: ForeignDirectoryError."""
    if len(data) < _HEADER.size:
        return None
    magic, version, payload_bytes = _HEADER.unpack_from(data)
    end = _HEADER.size + payload_bytes
    if magic != MAGIC or payload_bytes > PAYLOAD_BYTES_MAX or end + _CHECKSUM.size > len(data):
        return None
    if zlib.crc32(data[:end]) != _CHECKSUM.unpack_from(data, end)[0]:
        return None
    if version not in (FORMAT_VERSION, FORMAT_WITH_LEVELS):
        raise ForeignDirectoryError(
            f"{path}: format version {version}; this release knows {FORMAT_WITH_LEVELS}: "
            "start the release that wrote it"
        )
    try:
        return msgspec.msgpack.decode(data[_HEADER.size : end], type=Metadata)
    except UNREADABLE:
        return None
