"""Tests that a member retains everything that it could have acknowledged after a crash at any disk operation.

The workload creates a directory, stores the member's identity, forms a cluster, votes, appends blocks across several
segments, replaces the end of the log after a conflict, and appends more blocks. For every n, the machine loses power
before the n-th operation, and only part of the unsynced data survives. The next start also crashes at a random point.
The third start runs undisturbed.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from copycat.io.storage import Block
from copycat.io.storage.log import Log
from copycat.io.storage.storage import MEBIBYTE, Storage
from copycat.raft.protocol.members import Hello, Member
from copycat.raft.server.identity import Identity, cluster_id_of
from copycat.raft.server.storage.directory import Directory
from copycat.testing.simulator.disk import FaultyDisk, PowerFailure
from tests.io.storage.helpers import all_blocks, append

pytestmark = pytest.mark.long

A, B = Member("a", "h", 1), Member("b", "h", 2)
LARGE = MEBIBYTE // 3  # three of these fill a segment


@dataclass
class Acknowledgements:
    """What the member could acknowledge, and what it was about to.

    vote, next_vote: term and vote that are durable, and those that may be. log: blocks that are durable; kept: how many
    of them nothing was asked to remove. contents: every content the log may have been made to have since.
    """

    incarnation: bytes = b""
    cluster_id: bytes = b""
    vote: tuple[int, str] = (0, "")
    next_vote: tuple[int, str] = (0, "")
    log: list[Block] = field(default_factory=list)
    kept: int = 0
    contents: list[list[Block]] = field(default_factory=lambda: [[]])


def live(disk: FaultyDisk, told: Acknowledgements) -> None:
    """The member's life, from wherever its disk left it."""
    directory = Directory(Storage("data", disk=disk, max_segment_size=MEBIBYTE), A, [A, B], random.Random(1))
    try:
        identity = directory.open()
        check_identity(identity, directory, told)
        form(identity, directory, told)
        _, log = directory.open_log(directory.open_snapshots())
        assert isinstance(log, Log)
        check_log(log, told)
        term = told.vote[0] + 1
        vote(directory, told, term, "a")
        for number in range(4):
            write(log, told, bytes([number]) * LARGE, term)
        prewrite(log)
        vote(directory, told, term + 1, "b")
        replace(log, told, term + 1)
        write(log, told, b"small", term + 1)
        log.close()
    finally:
        directory.close()


def form(identity: Identity, directory: Directory, told: Acknowledgements) -> None:
    told.incarnation = identity.incarnation
    if not identity.is_formed:
        ready = cluster_id_of({"a": identity.incarnation, "b": b"b" * 16})
        identity.hellos_before_formation = [
            Hello(role="member", member_id="b", incarnation=b"b" * 16, would_form=ready)
        ]
        assert identity.form_cluster_if_all_agree()
        directory.save_formed_cluster(identity)
    told.cluster_id = identity.cluster_id


def vote(directory: Directory, told: Acknowledgements, term: int, name: str) -> None:
    told.next_vote = term, name
    directory.save_vote(term, name, 0)
    told.vote = term, name


def write(log: Log, told: Acknowledgements, body: bytes, term: int) -> None:
    append(log, body, term=term)
    flush(log, told)


def replace(log: Log, told: Acknowledgements, term: int) -> None:
    """The last two blocks, by one of a later leader."""
    told.kept = len(told.log) - 2
    log.truncate_after(told.log[told.kept - 1].last_index if told.kept else 0)
    append(log, b"another", term=term)
    flush(log, told)


def flush(log: Log, told: Acknowledgements) -> None:
    told.contents.append(all_blocks(log))
    job = log.take_flush_job()
    assert job is not None
    job.run()
    log.complete_flush(job)
    told.log = told.contents[-1]
    told.kept, told.contents = len(told.log), [told.log]


def prewrite(log: Log) -> None:
    job = log.take_preallocation_job()
    if job is not None:
        job.run()
        log.complete_preallocation(job)


def check_identity(identity: Identity, directory: Directory, told: Acknowledgements) -> None:
    if told.incarnation:
        assert identity.incarnation == told.incarnation, "the member has forgotten who it is"
    if told.cluster_id:
        assert identity.cluster_id == told.cluster_id, "the member has forgotten its cluster"
    metadata = directory._metadata
    assert metadata is not None
    found = metadata.term, metadata.vote
    assert found in (told.vote, told.next_vote), "the member has forgotten its vote"
    told.vote = told.next_vote = found


def check_log(log: Log, told: Acknowledgements) -> None:
    found = all_blocks(log)
    assert not log.is_faulty, "a crash was taken for damage"
    assert found[: told.kept] == told.log[: told.kept], "what was durable is gone"
    assert any(found == each[: len(found)] for each in told.contents), "the log is nothing it ever was"
    told.log, told.kept, told.contents = found, len(found), [found]


def crash(
    disk: FaultyDisk, told: Acknowledgements, stop_after: int, chooser: random.Random, kept: float | None
) -> bool:
    """Live until that operation, then lose power. Returns whether it came so far."""
    disk.stop_after = stop_after
    try:
        live(disk, told)
    except PowerFailure:
        disk.crash(chooser, kept=kept)
        return True
    disk.end_process()
    return False


def operations_of_a_life() -> int:
    disk = FaultyDisk()
    live(disk, Acknowledgements())
    return disk.operations


def lives(kept: float | None) -> Iterator[tuple[int, random.Random]]:
    for number in range(operations_of_a_life()):
        yield number, random.Random(f"{number}/{kept}")


@pytest.mark.nightly_after(2)
@pytest.mark.slow
@pytest.mark.parametrize("kept", [0.0, 1.0, None], ids=["nothing unsynced is kept", "all is", "some is"])
def test_acknowledged_state_survives_power_loss_at_any_disk_operation(kept: float | None) -> None:
    for stop_after, chooser in lives(kept):
        disk, told = FaultyDisk(), Acknowledgements()
        assert crash(disk, told, stop_after, chooser, kept), f"operation {stop_after} of another life"
        crash(disk, told, chooser.randrange(60), chooser, kept)
        live(disk, told)


def test_crash_workload_covers_every_type_of_disk_operation() -> None:
    disk = FaultyDisk()
    kinds: list[str] = []
    disk.delay = kinds.append
    live(disk, Acknowledgements())

    assert {kind: kinds.count(kind) >= least for kind, least in (("write", 15), ("sync", 15), ("open", 10))} == {
        "write": True,
        "sync": True,
        "open": True,
    }
    assert {"rename", "sync_directory"} <= set(kinds)
    assert len([name for name in disk.list("data") if name.endswith(".log")]) >= 2
