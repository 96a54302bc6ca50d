"""Decides whether this process is better suited to serve a shared directory than the serving process.

The serving process describes itself in the lines of the lock file. The docstring of `holder` has the rules.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from enum import IntEnum
from typing import TYPE_CHECKING

from copycat.errors import (
    CopycatError,
    DirectoryInUseError,
)
from copycat.io.storage.disk import Disk, LockHandle
from copycat.io.storage.metadata import peek_metadata
from copycat.raft.protocol.members import STANDALONE_MEMBER, Member
from copycat.shared.files import (
    SharedDisk,
    find_prefixed_line,
)
from copycat.util.release import RELEASE

if TYPE_CHECKING:
    pass


SUCCESSOR_CLAIM_FILE = "next"

CLASS_DIGESTS_LINE_PREFIX = "runs "
"""The prefix of the line in the lock file that lists the custom state machine classes that the server can run.

Each class is listed as a digest of its name.
"""

MEMBER_CLASS_DIGESTS_LINE_PREFIX = "member runs "
"""The prefix of that line if the serving process has an address."""

CLASS_DIGESTS_MAX = 200
"""The maximum number of class digests in the lock file. Readers load only the first few kilobytes of that file."""

CLASS_COUNT_LINE_PREFIX = "classes "
"""The prefix of the line in the lock file that gives the number of custom classes, if not all of them are listed."""

KEEPER_RELEASE_LINE_PREFIX, SERVER_RELEASE_LINE_PREFIX = "keeper of release ", "server of release "
"""The prefixes of the lock-file lines that identify a dedicated serving process. Its Copycat release follows.

The first prefix is for a keeper, which is a background server process that Copycat starts automatically. The second is
for `copycat server --shared`.
"""

SUCCESSOR_GRACE_SECONDS = 2.0
"""During a takeover, how long other processes wait for the announced successor to lock the free directory.

After that, any process may lock the directory, because the successor may be paused.
"""


class ServingPriority(IntEnum):
    """The role of a process that may serve a shared directory. Other things being equal, the highest role serves it.

    Attributes:
        WORKER: A process of the user's program.
        KEEPER: A background server process that Copycat started automatically.
        SERVER: A process that runs `copycat server --shared`.
    """

    WORKER = 0
    KEEPER = 1
    SERVER = 2


class TakeoverPolicy:
    """Decides whether this process should take over a shared directory, and manages its claim to serve next.

    Args:
        names: The names of this process's custom state machine classes.
        now: Returns the current time, in seconds.
        members: The members with which this process has opened the directory.
        priority: This process's priority for serving the directory.
        release: This process's Copycat release.

    Attributes:
        listed_class_digests: The digests of this process's custom classes, as other processes read them.
        has_address: Whether other members can reach this process while it serves the directory.
    """

    def __init__(
        self,
        disk: SharedDisk,
        directory: str,
        names: Iterable[str],
        now: Callable[[], float],
        *,
        members: Sequence[Member] = (STANDALONE_MEMBER,),
        priority: ServingPriority = ServingPriority.WORKER,
        release: str = RELEASE,
    ) -> None:
        self._disk = disk
        self._path = f"{directory}/{SUCCESSOR_CLAIM_FILE}"
        self._class_digests = frozenset(map(short_digest, names))
        self.listed_class_digests = ",".join(sorted(self._class_digests)[:CLASS_DIGESTS_MAX])
        self.has_address = STANDALONE_MEMBER not in members
        self._has_peers = len(members) > 1
        self._priority = priority
        self._release = release
        self._now = now
        self._lock: LockHandle | None = None
        self._other_claim_seen_at: float | None = None

    @property
    def lock_file_lines(self) -> list[str]:
        """The lines that describe this process's classes and role in the lock file while it serves the directory."""
        prefix = MEMBER_CLASS_DIGESTS_LINE_PREFIX if self.has_address else CLASS_DIGESTS_LINE_PREFIX
        notes = [prefix + self.listed_class_digests]
        if len(self._class_digests) > CLASS_DIGESTS_MAX:
            notes.append(f"{CLASS_COUNT_LINE_PREFIX}{len(self._class_digests)}")
        role_prefix = {
            ServingPriority.KEEPER: KEEPER_RELEASE_LINE_PREFIX,
            ServingPriority.SERVER: SERVER_RELEASE_LINE_PREFIX,
        }.get(self._priority)
        return notes if role_prefix is None else [*notes, role_prefix + self._release]

    def should_take_over(self, notes: Sequence[str]) -> bool:
        """Return whether this process is better suited to serve the directory than the current serving process.

        Args:
            notes: The lines of the lock file, which describe the serving process.
        """
        theirs = find_class_digests(notes)
        if theirs is None:
            return False
        server_has_address = find_prefixed_line(notes, MEMBER_CLASS_DIGESTS_LINE_PREFIX) is not None
        # A member with peers is not restarted for new classes, because these work only once all members have them.
        if server_has_address and (self._has_peers or not self.has_address):
            return False
        their_digests = frozenset(filter(None, theirs.split(",")))
        if not their_digests <= self._class_digests:
            return False
        # The list of digests may be truncated, so only the count shows whether this process has more classes.
        count_note = find_prefixed_line(notes, CLASS_COUNT_LINE_PREFIX) or ""
        their_count = int(count_note) if count_note.isdecimal() else len(their_digests)
        if their_count != len(self._class_digests):
            return their_count < len(self._class_digests)
        if self.is_address_unused(notes):
            return True
        release = find_keeper_release(notes)
        if release is not None:
            return self._priority > ServingPriority.KEEPER or _parse_release_version(release) < _parse_release_version(
                self._release
            )
        return self._priority > ServingPriority.WORKER and not any(
            note.startswith(SERVER_RELEASE_LINE_PREFIX) for note in notes
        )

    def is_address_unused(self, notes: Sequence[str]) -> bool:
        """Return whether this process has an address, and the serving process, which wrote `notes`, has none."""
        return self.has_address and find_prefixed_line(notes, CLASS_DIGESTS_LINE_PREFIX) is not None

    def claim_succession(self) -> bool:
        """Try to reserve the role of the next serving process, by locking the file `next`.

        Return whether this process now holds that lock.
        """
        if self._lock is None:
            with suppress(OSError, CopycatError):
                self._lock = self._disk.lock(self._path)
        return self._lock is not None

    def withdraw_claim(self) -> None:
        """Remove and unlock the file `next`, if this process has locked it."""
        lock, self._lock = self._lock, None
        if lock is not None:
            with suppress(OSError):
                self._disk.remove(self._path)
            lock.close()

    def is_claimed_by_other(self) -> bool:
        """Return whether another live process has claimed to serve the directory next."""
        if self._lock is not None:
            return False
        try:
            left = self._disk.lock_without_writing(self._path)
        except DirectoryInUseError:
            return True
        except OSError:
            return False  # the common case: there is no such file
        with suppress(OSError):
            self._disk.remove(self._path)  # left by a killed process
        left.close()
        return False

    def should_wait_for_successor(self) -> bool:
        """Return whether to leave a free directory to another process that has claimed to serve it next."""
        if not self.is_claimed_by_other():
            self._other_claim_seen_at = None
            return False
        if self._other_claim_seen_at is None:
            self._other_claim_seen_at = self._now()
        return self._now() < self._other_claim_seen_at + SUCCESSOR_GRACE_SECONDS


def why_address_is_needed(disk: Disk, directory: str) -> str | None:
    """Return why a process without `members=` must not serve `directory`, or None if it may try."""
    stored = peek_metadata(disk, directory)
    if stored is None or stored.member_id != STANDALONE_MEMBER.id:
        return None  # the server itself refuses the directory of another member
    other_voters = sorted({Member.parse(text).id for text in stored.members} - {stored.member_id})
    if not other_voters:
        return None
    return (
        f"no process serves the directory, and this one has no address at which {', '.join(other_voters)} could reach "
        f"it: start the program or server that opens it as {stored.member_id}, with the list of members"
    )


def short_digest(name: str) -> str:
    """Return the eight hexadecimal digits that stand for a class name or a schema in the lock file."""
    # Imported here, because it loads OpenSSL, and most programs have no custom classes.
    from hashlib import blake2b

    return blake2b(name.encode(), digest_size=4).hexdigest()


def lacks_class(listed_digests: str | None, name: str) -> bool:
    """Return whether a process's list of class digests proves that it lacks the class `name`. None proves nothing."""
    if listed_digests is None:
        return False
    digests = listed_digests.split(",")
    digest = short_digest(name)
    may_be_cut_off = len(digests) == CLASS_DIGESTS_MAX and digest > digests[-1]
    return digest not in digests and not may_be_cut_off


def find_class_digests(notes: Sequence[str]) -> str | None:
    """Return the class digests of the serving process that wrote the lock-file lines `notes`, if it has listed them."""
    of_member = find_prefixed_line(notes, MEMBER_CLASS_DIGESTS_LINE_PREFIX)
    return find_prefixed_line(notes, CLASS_DIGESTS_LINE_PREFIX) if of_member is None else of_member


def find_keeper_release(notes: Sequence[str]) -> str | None:
    """Return the Copycat release of the keeper (background server process) that wrote the lock-file lines `notes`.

    Return None if another kind of process wrote them.
    """
    return find_prefixed_line(notes, KEEPER_RELEASE_LINE_PREFIX)


def _parse_release_version(release: str) -> tuple[list[int], int, list[int]]:
    """Return a sort key by which a pre-release, such as 1.0.0rc1, comes before its final release."""
    final, *suffix = re.split(r"(dev|a|b|rc)", release.partition("+")[0], maxsplit=1)
    stage, rest = suffix or ("final", "")
    return _parse_numbers(final), ("dev", "a", "b", "rc", "final").index(stage), _parse_numbers(rest)


def _parse_numbers(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)]
