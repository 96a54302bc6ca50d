"""Members and messages for the tests of snapshot transfers."""

from tools.search.cores import decode_configuration

from copycat.raft.core.effects import Effect, SendSnapshot, StoreChunk
from copycat.raft.core.events import Applied
from copycat.raft.protocol.messages import Install, InstallResponse, SnapshotId
from tests.raft.core.member import Member, propose, ready

ABC = decode_configuration(0, b"a,b,c")

FAR = SnapshotId(index=20, term=2, chain=200, time=2_000, size=100)


def install_chunk(
    offset: int, *, term: int = 2, serial: int = 1, size: int = 40, snapshot: SnapshotId = FAR
) -> Install:
    return Install(
        term=term,
        index=snapshot.index,
        last_term=snapshot.term,
        chain=snapshot.chain,
        time=snapshot.time,
        size=snapshot.size,
        serial=serial,
        offset=offset,
        data=b"." * size,
    )


def sent_chunks(effects: list[Effect]) -> list[tuple[str, int, int, int]]:
    """Member, serial, offset and length of each piece or question."""
    return [(e.member, e.serial, e.offset, e.length) for e in effects if isinstance(e, SendSnapshot)]


def stored_chunks(effects: list[Effect]) -> list[tuple[int, int]]:
    return [(e.offset, len(e.data)) for e in effects if isinstance(e, StoreChunk)]


def leader_with_applied_log() -> Member:
    """A leader whose log, applied to its end, `b` holds too; `c` has said nothing."""
    member = ready(install_bytes_max=40)
    for number in range(3):
        propose(member, b"%d" % number)
    member.flush()
    member.answer("b")
    member.step(Applied(member.raft.commit_index))
    return member


def snapshot_id_of(member: Member, size: int = 100) -> SnapshotId:
    log = member.raft.log
    return SnapshotId(index=log.last_index, term=log.last_term, chain=log.last_checksum, time=0, size=size)


def respond(
    member: Member, serial: int, offset: int, *, index: int | None = None, term: int | None = None
) -> list[Effect]:
    return member.receive(
        "c",
        InstallResponse(
            term=member.raft.term if term is None else term,
            index=member.raft.log.base_index if index is None else index,
            serial=serial,
            offset=offset,
        ),
    )
