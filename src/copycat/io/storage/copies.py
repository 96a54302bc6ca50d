"""Keeps a copy of a data directory inside that directory, before edited code replays its log."""

import os
import re
from contextlib import ExitStack, closing
from typing import Final

from copycat.io.storage.disk import Disk
from copycat.io.storage.metadata import FILE_NAMES
from copycat.io.storage.snapshots import WRITING_SUFFIX, Snapshots

COPIES_RETAINED: Final = 3  # going back and a second attempt may each make another copy
_PREFIX: Final = "before-edit-"
_STEP_BYTES: Final = 1 << 20


def keep_copy(disk: Disk, snapshots: Snapshots, index: int) -> str:
    """Copy the newest snapshot, the log and the metadata, and return the path of the copy. Nothing may be writing.

    Args:
        index: The first affected entry. A start that repeats the same entry again finds the copy, and keeps it.

    Raises:
        OSError: If the copy fails, or would use the space that is reserved for the log.
    """
    from shutil import rmtree  # it is slow to import

    directory = snapshots.directory
    target = os.path.join(directory, f"{_PREFIX}{index}")
    present = disk.list(directory)
    names = [os.path.basename(each.path) for each in snapshots.files[-1:]]
    names += [each for each in present if each.startswith(snapshots.name) and each.endswith(".log")]
    names += [each for each in FILE_NAMES if each in present]  # last, so that they show that the copy is complete
    if disk.exists(os.path.join(target, names[-1])):
        return target
    with ExitStack() as stack:
        sources = {name: stack.enter_context(closing(disk.open(os.path.join(directory, name)))) for name in names}
        # The member needs room for its next snapshot more than for this copy.
        snapshots.require_free_space(2 * sum(each.size() for each in sources.values()))
        disk.make_directory(target)
        for leftover in disk.list(target):
            disk.remove(os.path.join(target, leftover))
        for name, source in sources.items():
            path = os.path.join(target, name)
            with closing(disk.open(path + WRITING_SUFFIX, create=True)) as copy:
                for offset in range(0, source.size(), _STEP_BYTES):
                    copy.write_at(offset, source.read(offset, _STEP_BYTES))
                copy.sync()
            disk.rename(path + WRITING_SUFFIX, path)
            disk.sync_directory(target)
    others = {int(found[1]) for each in present if (found := re.fullmatch(rf"{_PREFIX}(\d+)", each))} - {index}
    for each in sorted(others)[: 1 - COPIES_RETAINED]:
        rmtree(os.path.join(directory, f"{_PREFIX}{each}"), ignore_errors=True)
    return target
