"""Tests of locks on single bytes, within a process and between processes."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

from copycat.io.storage.disk import OsDisk

PROBE = """
import os, sys
from copycat.util import system
descriptor = system.open_file(sys.argv[1], os.O_RDWR)
print([offset for offset in (7, 8) if not system.try_lock_byte(descriptor, offset)])
"""


def test_users_of_one_process_exclude_each_other(tmp_path: Path) -> None:
    path = str(tmp_path / "holders")
    with closing(OsDisk().open_byte_locks(path)) as first, closing(OsDisk().open_byte_locks(path)) as second:
        assert first.try_lock(7)
        assert not second.try_lock(7)
        first.unlock(7)
        assert second.try_lock(7)
        second.unlock(7)


def test_lock_survives_when_another_user_of_its_process_closes_the_file(tmp_path: Path) -> None:
    path = str(tmp_path / "holders")
    with closing(OsDisk().open_byte_locks(path)) as first:
        assert first.try_lock(7)
        with closing(OsDisk().open_byte_locks(path)) as second:
            assert second.try_lock(8)
            second.unlock(8)
        assert subprocess.check_output([sys.executable, "-c", PROBE, path], text=True).strip() == "[7]"
        first.unlock(7)


def test_garbage_collection_releases_only_the_locks_of_its_user(tmp_path: Path) -> None:
    """Otherwise a Copycat that was dropped with its event loop would keep its locks until the process exits."""
    path = str(tmp_path / "holders")
    with closing(OsDisk().open_byte_locks(path)) as kept:
        dropped = OsDisk().open_byte_locks(path)
        assert kept.try_lock(7)
        assert dropped.try_lock(8)
        del dropped
        assert subprocess.check_output([sys.executable, "-c", PROBE, path], text=True).strip() == "[7]"
        kept.unlock(7)
