"""Tests that Linux and Windows keep out of each other's directories. Both are imitated in this process."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import copycat
from copycat.errors import DirectoryInUseError
from copycat.io.storage import Storage
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.storage import find_lock_holder, require_not_in_use
from copycat.raft.protocol.wire import HEADER_UNREGISTER, Tag
from copycat.shared.files import LastWillFile, LastWillRegistry
from copycat.util import system
from copycat.util.system import claims
from copycat.util.system.claims import OtherSystemError, PosixClaim, WindowsClaim

Lock = Callable[..., Storage]
PAIRS = pytest.mark.parametrize(("first", "second"), [(PosixClaim, WindowsClaim), (WindowsClaim, PosixClaim)])
CLAIM_FILES = {PosixClaim: "lock", WindowsClaim: "lock-windows"}


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def lock(data: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lock]:
    """Locks a directory as the given system, which then is this process's system. No system sees any lock."""
    monkeypatch.setattr(system, "try_lock", lambda *_, **__: True)
    monkeypatch.setattr(claims, "DECISION_POLLS_MAX", 2)
    with ExitStack() as stack:

        def lock_as(claim: type, *notes: str, directory: Path = data) -> Storage:
            monkeypatch.setattr(claims, "Claim", claim)
            storage = stack.enter_context(closing(Storage(directory)))
            storage.lock(notes)
            return storage

        yield lock_as


def contents(directory: Path) -> dict[Path, object]:
    return {
        path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes())
        for path in (directory, *directory.rglob("*"))
    }


@PAIRS
async def test_second_system_is_refused_before_it_writes(lock: Lock, data: Path, first: type, second: type) -> None:
    holder = lock(first)
    before = contents(data)
    with pytest.raises(OtherSystemError, match=rf"in use by pid {os.getpid()} .* on (Windows|Linux).*stop that"):
        lock(second)
    for shared in (False, True):
        with pytest.raises(OtherSystemError):
            await copycat.open(data, shared=shared)
    with pytest.raises(OtherSystemError):
        require_not_in_use(str(data), str(data / "lock"))
    assert (find_lock_holder(str(data / "lock")) or "").startswith(f"pid {os.getpid()} ")
    assert contents(data) == before
    holder.check_place()


@PAIRS
def test_systems_take_turns_after_orderly_closes(lock: Lock, data: Path, first: type, second: type) -> None:
    for claim in (first, second, first):
        lock(claim).close()
    assert os.listdir(data) == ["lock"]


@PAIRS
def test_claim_of_a_killed_process_ends_by_the_step_that_the_error_names(
    lock: Lock, data: Path, tmp_path: Path, first: type, second: type
) -> None:
    lock(first)
    # A kill leaves what these copies contain.
    left, other = (shutil.copytree(data, tmp_path / name, copy_function=shutil.copyfile) for name in ("left", "other"))
    with pytest.raises(OtherSystemError) as caught:
        lock(second, directory=left)
    assert str(caught.value).endswith(f"delete {left / CLAIM_FILES[first]}")
    (left / CLAIM_FILES[first]).unlink()
    lock(second, directory=left)
    lock(first, directory=other).close()  # the holder's own system needs no step
    lock(second, directory=other)


def test_windows_respects_release_0_9(lock: Lock, data: Path) -> None:
    data.mkdir()
    (data / "lock").write_text("pid 7 (app.py), started 2026-01-01 00:00:00\nlock 0011223344556677\n")
    with pytest.raises(OtherSystemError, match=r"pid 7 \(app.py\).* on Linux"):
        lock(WindowsClaim)


@PAIRS
def test_claim_outlasts_a_handover_between_the_processes_of_a_shared_directory(
    lock: Lock, data: Path, monkeypatch: pytest.MonkeyPatch, first: type, second: type
) -> None:
    monkeypatch.setattr(claims, "_is_locked", lambda _: True)
    serving = lock(first, "shared")
    (data / "clients").mkdir()
    (data / "clients" / "one").touch()
    serving.close()
    with pytest.raises(OtherSystemError, match="in use by the clients of pid"):
        lock(second)
    lock(first, "shared").close()
    (data / "clients" / "one").unlink()
    lock(second, "shared")
    (data / "clients" / "two").touch()
    lock(second, "shared")  # its own clients do not revive the other system's claim


@PAIRS
@pytest.mark.parametrize("ending", ["is killed before the handover", "closes after the handover"])
def test_last_will_of_a_client_that_has_ended_does_not_keep_the_claim(
    data: Path, monkeypatch: pytest.MonkeyPatch, first: type, second: type, ending: str
) -> None:
    monkeypatch.setattr(claims, "Claim", first)
    registry = LastWillRegistry(disk=OsDisk(), directory=f"{data}/clients", boot_id="boot")
    will = LastWillFile(registry, lambda: "one")
    frame = bytes([Tag.UNREGISTER]).ljust(HEADER_UNREGISTER.size, b"\0")
    with closing(Storage(data)) as serving:
        serving.lock(["shared"])
        will.write(frame)
        if ending.startswith("is killed"):
            will._lock.close()
    monkeypatch.setattr(claims, "Claim", second)
    with closing(Storage(data)) as other:
        if ending.startswith("closes"):
            with pytest.raises(OtherSystemError, match="the clients of"):
                other.lock()
            will.unlock()
        assert registry.read_close_session_frame(registry.paths()[0]) == frame
        other.lock()


@PAIRS
def test_holder_restores_a_deleted_claim(lock: Lock, data: Path, first: type, second: type) -> None:
    holder = lock(first)
    system.remove(str(data / CLAIM_FILES[first]))
    holder.check_place()
    with pytest.raises(OtherSystemError):
        lock(second)


@PAIRS
def test_opener_that_was_paused_after_its_first_check_gives_way(
    lock: Lock, monkeypatch: pytest.MonkeyPatch, first: type, second: type
) -> None:
    winners = []
    check = first.require_no_rival

    def check_and_pause(claim: object) -> None:
        check(claim)
        monkeypatch.setattr(first, "require_no_rival", check)
        winners.append(lock(second))

    monkeypatch.setattr(first, "require_no_rival", check_and_pause)
    with pytest.raises(OtherSystemError):
        lock(first)
    winners[0].check_place()
    with pytest.raises(OtherSystemError):
        lock(first)
    winners[0].close()
    lock(first)


def test_posix_waits_for_the_decision_of_a_windows_opener(
    lock: Lock, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data.mkdir()
    (data / "lock-windows").touch()
    with pytest.raises(OtherSystemError, match="a process that is starting on Windows"):
        lock(PosixClaim)
    monkeypatch.setattr(claims.time, "sleep", lambda _: (data / "lock-windows").unlink(missing_ok=True))
    lock(PosixClaim)


def test_refused_opener_does_not_release_the_claim_of_its_own_system(data: Path) -> None:
    with closing(Storage(data)) as holder:
        holder.lock()
        before = contents(data)
        with pytest.raises(DirectoryInUseError):
            Storage(data).lock()
        assert contents(data) == before


async def test_leftover_of_a_file_that_windows_removed_is_harmless(data: Path) -> None:
    async with copycat.open(data):
        pass
    (data / "copycat-removed-0011223344556677").write_bytes(b"part of a segment")
    async with copycat.open(data) as cc:
        assert await cc.paths() == []
