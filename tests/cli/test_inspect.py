"""`copycat inspect` on directories that a replica has written."""

import json
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec import structs

import copycat
from copycat import ConsistencyLevel, PersistenceMode
from copycat.access import Right
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.cli.inspect import format_inspection
from copycat.cli.main import main
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLock, DistributedQueue, DistributedSemaphore, DistributedTopic
from copycat.etcd.messages import PutRequest
from copycat.etcd.store import EtcdStore
from copycat.handle import Copycat
from copycat.io.storage import Storage
from copycat.io.storage.metadata import Levels
from copycat.io.transport.local import LocalTransport
from copycat.raft.protocol.levels import NEWEST_LEVEL
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.raft.protocol.state_machine import Commit, Executor, StateMachine
from copycat.raft.server.server import RaftServer
from copycat.replica import CopycatReplica

Shown = Callable[..., Any]


class Tally(StateMachine, name="test.tally"):
    """A state machine without resources, whose state is an attribute."""

    total: int

    def __init__(self) -> None:
        self.total = 0

    def configure(self, executor: Executor) -> None:
        executor.register_command(1, self._add)

    def _add(self, commit: Commit, amount: int) -> int:
        self.total += amount
        return self.total


@pytest.fixture
def shown(capsys: pytest.CaptureFixture[str]) -> Shown:
    """What `copycat inspect` says: an object, or with --records a list of them; its exit status is checked."""

    def inspect(*arguments: object, status: int = 0) -> Any:
        assert main(["inspect", *map(str, arguments), "--json"]) == status
        lines = capsys.readouterr().out.splitlines()
        return [json.loads(line) for line in lines] if "--records" in arguments else json.loads(lines[0])

    return inspect


async def fill(cc: Copycat) -> None:
    users = await cc.create("users", DistributedMap[str, Any])
    await users.put("ann", {"age": 41, "paid": Decimal("1.5")})
    await users.put("bob", b"\x00\xff", ttl=3600)
    await users.on_add(lambda _event: None)
    tags = await cc.create("tags", DistributedSet[str])
    await tags.add("red")
    limit = await cc.create("limit", DistributedAtomicValue[int])
    await limit.set(7)
    await (await cc.create("visits", DistributedCounter)).add(5)
    await cc.create("news", DistributedTopic[str])
    lock = await cc.create("lock", DistributedLock)
    await lock.lock()
    await (await cc.create("mail", DistributedQueue[str])).put("letter")
    gpus = await cc.create("gpus", DistributedSemaphore)
    store = await cc.create("etcd", EtcdStore)
    await store.set_history_length(50)
    await store.grant_lease(5, 60)
    await store.put(PutRequest(b"leader", b"\xff", lease=5))
    await gpus._acquire("hold", None, lambda grant: grant, terms=(3, 4))


async def filled(directory: Path, *, snapshot: bool = True) -> int:
    """Fill a directory; gives the index of the snapshot, 0 for none."""
    replica = CopycatReplica(
        STANDALONE_MEMBER, [STANDALONE_MEMBER], storage=Storage(directory), transport=LocalTransport()
    )
    async with replica as cc:
        await fill(cc)
        index = await replica.take_snapshot() if snapshot else 0
        users = await cc.get("users", DistributedMap[str, Any])
        await users.put("cid", 3, mode=PersistenceMode.EPHEMERAL)
        await users.get("cid", consistency=ConsistencyLevel.LINEARIZABLE)
        return index


@pytest.mark.long
async def test_inspect_reports_member_id_snapshots_and_segments_without_modifying_files(
    tmp_path: Path, shown: Shown
) -> None:
    index = await filled(tmp_path)
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}

    seen = shown(tmp_path)

    assert before == {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert seen["metadata"]["member_id"] == STANDALONE_MEMBER.id
    assert seen["configuration"] == {
        "index": 1,
        "cluster_id": seen["metadata"]["cluster_id"],
        "members": [str(STANDALONE_MEMBER)],
    }
    assert (seen["first_index"], seen["in_use_by"], seen["damages"], seen["faulty_from"]) == (1, None, [], None)
    assert [(each["index"], each["is_sound"]) for each in seen["snapshots"]] == [(index, True)]
    assert seen["last_index"] > index
    before_snapshot, after = seen["segments"]  # a snapshot begins a new one
    assert (before_snapshot["first_index"], after["last_index"]) == (1, seen["last_index"])
    assert after["first_index"] == before_snapshot["last_index"] + 1


@pytest.mark.slow
async def test_inspect_prints_human_readable_output(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    await filled(tmp_path)

    assert main(["inspect", str(tmp_path)]) == 0

    out = capsys.readouterr().out
    assert f"member {STANDALONE_MEMBER.id}, cluster " in out
    assert "all checksums are right" in out
    assert main(["inspect", str(tmp_path), "--at", "end"]) == 0
    assert "'users'    copycat.map" in capsys.readouterr().out
    assert main(["inspect", str(tmp_path), "--records", "1:2"]) == 0
    assert capsys.readouterr().out.startswith("1: INITIALIZE, term 1, log time ")
    assert main(["inspect", str(tmp_path), "--at", "end", "--resource", "limit"]) == 0
    assert '"value": 7' in capsys.readouterr().out


@pytest.mark.slow
async def test_member_that_has_not_voted_is_shown_with_a_vote_for_nobody(tmp_path: Path, shown: Shown) -> None:
    await filled(tmp_path)
    inspection = shown(tmp_path)
    inspection["metadata"]["vote"] = None

    assert ", vote for nobody, " in format_inspection(inspection)


@pytest.mark.slow
async def test_inspect_reports_a_diverged_member_and_its_quarantined_snapshot(tmp_path: Path, shown: Shown) -> None:
    index = await filled(tmp_path)
    (snapshot,) = tmp_path.glob("*.snapshot")
    aside = snapshot.with_name(snapshot.name + ".diverged")
    aside.write_bytes(snapshot.read_bytes())
    keeper = Storage(tmp_path).open_metadata()
    metadata = keeper.load()
    assert metadata is not None
    keeper.save(msgspec.structs.replace(metadata, diverged_at=index))

    seen = shown(tmp_path)

    (note,) = seen["notes"]
    assert note.startswith(f"at index {index} this member's state diverged from the other members")
    assert "see `copycat inspect FILE`" in seen["leftovers"][f"{tmp_path}/{aside.name}"]
    assert shown(aside, "--at", "end", "--resource", "limit")["state"]["value"] == 7


@pytest.mark.long
async def test_inspect_works_on_a_directory_in_use(tmp_path: Path, shown: Shown) -> None:
    async with copycat.open(tmp_path) as cc:
        await fill(cc)
        seen = shown(tmp_path)
        assert seen["in_use_by"].startswith("pid ")
        assert "in use by pid" in seen["notes"][0]
        assert seen["last_index"] > 1
        assert await cc.exists("users")


@pytest.mark.slow
async def test_inspect_shows_the_state_at_any_log_index(tmp_path: Path, shown: Shown) -> None:
    await filled(tmp_path)

    end = shown(tmp_path, "--at", "end")
    assert [each["path"] for each in end["resources"]] == [
        "users",
        "tags",
        "limit",
        "visits",
        "news",
        "lock",
        "mail",
        "gpus",
        "etcd",
    ]
    assert {each["path"] for each in end["resources"] if not each["size_bytes"]} == {"news"}  # nobody listens
    users = shown(tmp_path, "--at", "end", "--resource", "users")["state"]
    assert [(each["key"], each["value"]) for each in users["entries"]] == [
        ("ann", {"age": 41, "paid": "1.5"}),
        ("bob", {"bytes": "00ff"}),
    ]
    assert [each["key"] for each in users["lifetimes"]] == ["bob"]
    assert shown(tmp_path, "--at", "end", "--resource", "tags")["state"]["members"] == ["red"]
    assert shown(tmp_path, "--at", "end", "--resource", "limit")["state"]["value"] == 7
    assert shown(tmp_path, "--at", "end", "--resource", "visits")["state"]["number"] == 5
    (letter,) = shown(tmp_path, "--at", "end", "--resource", "mail")["state"]["items"]
    assert (letter["value"], letter["attempts"]) == ("letter", 0)
    assert shown(tmp_path, "--at", "end", "--resource", "lock")["state"]["holder"] is None
    service = shown(tmp_path, "--at", "end", "--resource", "etcd")["state"]
    assert (service["revision"], service["kept"], service["leases"][0]["ttl"]) == (2, 50, 60)
    (leader,) = service["records"]
    assert (leader["key"], leader["value"], leader["lease"]) == ("leader", {"bytes": "ff"}, 5)
    versions = {each["key"]: each["version"] for each in users["entries"]}
    early = shown(tmp_path, "--at", versions["ann"], "--resource", "users")["state"]
    assert [each["key"] for each in early["entries"]] == ["ann"]


@pytest.mark.slow
async def test_inspect_shows_sessions_and_their_locks_and_subscriptions(tmp_path: Path, shown: Shown) -> None:
    index = await filled(tmp_path)

    at = shown(tmp_path, "--at", index)
    assert len(at["sessions"]) == 1
    lock = shown(tmp_path, "--at", index, "--resource", "lock")["state"]
    assert lock["holder"]["session"] == at["sessions"][0]["id"]
    gpus = shown(tmp_path, "--at", index, "--resource", "gpus")["state"]
    assert [(each["token"], each["permits"], each["limit"]) for each in gpus["held"]] == [(gpus["token"], 3, 4)]
    audience = shown(tmp_path, "--at", index, "--resource", "users")["state"]["audience"]
    assert [each["session"] for each in audience] == [at["sessions"][0]["id"]] * len(audience)
    assert audience


@pytest.mark.long
async def test_inspect_accepts_a_single_snapshot_file(tmp_path: Path, shown: Shown) -> None:
    index = await filled(tmp_path)
    (path,) = tmp_path.glob("*.snapshot")

    seen = shown(path)
    assert [(each["index"], each["is_sound"]) for each in seen["snapshots"]] == [(index, True)]
    assert seen["configuration"]["members"] == [str(STANDALONE_MEMBER)]
    assert shown(path, "--at", index, "--resource", "limit")["state"]["value"] == 7


@pytest.mark.slow
async def test_inspect_describes_log_records_in_readable_text(tmp_path: Path, shown: Shown) -> None:
    await filled(tmp_path)
    async with copycat.open(tmp_path, session_timeout=0.3) as cc:
        await cc.access.grant("ann", "users", Right.READ, prepare=True)
        await cc.access.set_mode("on")  # when the session's next keep-alive has said whose it is

    records = shown(tmp_path, "--records")
    assert records[0]["kind"] == "INITIALIZE"
    assert records[0]["items"] == []
    items = [item for record in records for item in record["items"]]
    assert any(item.startswith("types: copycat.") for item in items)
    assert f"levels from here on: copycat {NEWEST_LEVEL}" in items
    assert any("registers, timeout" in item for item in items)
    assert any("unregisters" in item for item in items)
    assert any("commands of session" in item for item in items)
    assert "member/node-1 asks for: grant ann users 1" in items
    assert any(item.startswith("member/node-1 owns ") for item in items)
    indices = [(record["first_index"], record["last_index"]) for record in records]
    assert [first for first, _ in indices[1:]] == [last + 1 for _, last in indices[:-1]]
    some = shown(tmp_path, "--records", "2:3")
    assert some[0]["first_index"] == 2
    assert some[-1]["last_index"] >= 3


@pytest.mark.long
async def test_inspect_shows_the_active_feature_levels(
    tmp_path: Path, shown: Shown, capsys: pytest.CaptureFixture[str]
) -> None:
    await filled(tmp_path)
    assert shown(tmp_path)["metadata"]["levels"]["copycat"] == NEWEST_LEVEL
    keeper = Storage(tmp_path).open_metadata()
    metadata = keeper.load()
    assert metadata is not None
    keeper.save(structs.replace(metadata, levels=Levels({"acme.bank": 3, "copycat": 2})))

    assert shown(tmp_path)["metadata"]["levels"] == {"acme.bank": 3, "copycat": 2}
    assert main(["inspect", str(tmp_path)]) == 0
    assert "levels: acme.bank 3, copycat 2" in capsys.readouterr().out


@pytest.mark.slow
async def test_inspect_reports_corruption_with_file_and_offset_and_exits_with_1(
    tmp_path: Path, shown: Shown, capsys: pytest.CaptureFixture[str]
) -> None:
    await filled(tmp_path, snapshot=False)
    (path,) = tmp_path.glob("*.log")
    content = bytearray(path.read_bytes())
    content[4096 + 70] ^= 1
    path.write_bytes(content)

    (damage,) = shown(tmp_path, status=1)["damages"]
    assert (Path(damage["path"]), damage["offset"]) == (path, 4096)
    assert "checksum" in damage["what"]
    assert "copycat repair" in damage["advice"]
    assert main(["inspect", str(tmp_path)]) == 1
    assert f"DAMAGE {tmp_path}/{path.name} at byte 4096" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "status", "words"),
    [
        (["--at", "9999"], 1, "the state can be rebuilt at these indices: from 1 to "),
        (["--at", "0"], 1, "cannot be rebuilt"),
        (["--records", "9999"], 1, "which holds 1 to "),
        (["--at", "end", "--resource", "none"], 1, "there are: 'users', 'tags'"),
    ],
)
async def test_inspect_rejects_an_unknown_index_or_resource_with_a_hint(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], status: int, words: str
) -> None:
    await filled(tmp_path)

    assert main(["inspect", str(tmp_path), *arguments]) == status
    assert words in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--resource", "users"], "--resource requires --at"),
        (["--at", "soon"], "write an index"),
        (["--records", "x"], "write FROM or FROM:TO"),
        (["--records", "5:2"], "2 is less than 5"),
        (["--at", "end", "--machine", "a:B", "--resources", "c:D"], "either --resources or --machine"),
    ],
)
async def test_usage_error_exits_with_status_2(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], words: str
) -> None:
    await filled(tmp_path)
    with pytest.raises(SystemExit) as ended:
        main(["inspect", str(tmp_path), *arguments])
    assert ended.value.code == 2
    assert words in capsys.readouterr().err


@pytest.mark.slow
async def test_inspect_of_a_non_snapshot_file_points_to_its_data_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await filled(tmp_path)
    files = [file for file in tmp_path.iterdir() if file.suffix != ".snapshot"]
    assert len(files) > 3
    for file in files:
        assert main(["inspect", str(file)]) == 1
        assert f"{file} belongs to a data directory: inspect {tmp_path} instead" in capsys.readouterr().err


def test_inspect_rejects_an_empty_or_missing_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["inspect", str(tmp_path)]) == 1
    assert "is not a member's data directory" in capsys.readouterr().err
    assert main(["inspect", str(tmp_path / "none")]) == 1
    assert "neither a data directory nor a file" in capsys.readouterr().err


@pytest.mark.slow
async def test_machine_flag_selects_the_class_of_a_custom_state_machine(
    tmp_path: Path, shown: Shown, capsys: pytest.CaptureFixture[str]
) -> None:
    server = RaftServer(
        STANDALONE_MEMBER, [STANDALONE_MEMBER], Tally, storage=Storage(tmp_path), transport=LocalTransport()
    )
    async with server:
        index = await server.take_snapshot()

    name = f"{__name__}:Tally"
    assert shown(tmp_path, "--at", index, "--machine", name, "--resource", "")["state"] == {"total": 0}
    assert main(["inspect", str(tmp_path), "--at", "end"]) == 1
    assert "test.tally" in capsys.readouterr().err
    assert main(["inspect", str(tmp_path), "--at", "end", "--machine", f"{__name__}:Path"]) == 1
    assert "is not a StateMachine class" in capsys.readouterr().err
