"""The single steps on which the procedures of the manual depend, and their messages."""

import asyncio
import io
import json
import pickle
import shutil
import sys
import traceback
from fnmatch import fnmatch

import pytest
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import released

import copycat
from copycat import blocking
from copycat.cli.shared_directory import open_shared_directory
from copycat.collections import DistributedCache, DistributedMap
from copycat.errors import ApplicationError, ConfigurationError, DecodeError, OverloadedError
from copycat.etcd.messages import DeleteRangeRequest, PutRequest
from copycat.etcd.session import StoreSession
from copycat.io.storage.storage import GITIGNORE
from copycat.io.transport.local import LocalTransport
from copycat.portable import import_state, importing
from copycat.raft import RaftConfig
from copycat.raft.protocol.levels import NEWEST_LEVEL, SERVING_LEVEL_MIN, cap_levels, non_default_levels
from copycat.resource import EventStream, StateMachine, command
from copycat.util.tasks import TaskOwner
from tests.support.forked import run

EXPORT = [
    b'{"copycat":"export","format":1.0,"index":7.0,"levels":{"copycat":22.0}}',
    b'{"resource":"m","type":"copycat.map","durable":false}',
    b'{"resource":"m","key":"k","value":2.0,"ttl_ms":900000.0}',
    b'{"end":"export","resources":1.0,"entries":1}',
]


class Journal(StateMachine):
    changes: dict[int, str]
    news = EventStream[str]()

    def __init__(self) -> None:
        self.changes = {}

    @command
    def tell(self, text: str) -> None:
        self.news.publish(text)

    @command
    def keep(self, text: str) -> None:
        self.changes[len(self.changes)] = text

    @command
    def drop(self, number: int) -> None:
        del self.changes[number]


async def levels_of(cc):
    return non_default_levels((await cc.status())["levels"])


@pytest.mark.long
async def test_level_of_the_previous_release_gives_exactly_the_levels_of_that_release():
    program = (
        "import asyncio, copycat, json\nasync def main():\n async with copycat.open() as cc:\n"
        "  print(json.dumps((await cc.status())['levels']))\nasyncio.run(main())"
    )
    output = run(
        [sys.executable, "-c", program], env=released(PREVIOUS_COMMIT).environment(), capture_output=True
    ).stdout
    theirs = non_default_levels(json.loads(output))
    async with copycat.open(level_max=theirs["copycat"]) as cc:
        assert await levels_of(cc) == theirs


@pytest.mark.slow
async def test_levels_rise_without_the_cap_and_never_fall(tmp_path):
    found = []
    for level_max in (SERVING_LEVEL_MIN, None, SERVING_LEVEL_MIN):
        async with copycat.open(tmp_path, level_max=level_max, level_after=0) as cc:
            found.append(await levels_of(cc))
    assert found[0] != found[1] == found[2] == cap_levels(found[2], NEWEST_LEVEL)
    assert cap_levels({"acme.bank": 7}, SERVING_LEVEL_MIN) == {"acme.bank": 7}


@pytest.mark.slow
async def test_command_on_a_directory_keeps_the_cap_of_its_programs(tmp_path):
    async with copycat.open(tmp_path, level_max=SERVING_LEVEL_MIN) as cc:
        before = await levels_of(cc)
    async with open_shared_directory(str(tmp_path), LocalTransport(), ()):
        pass
    async with copycat.open(tmp_path, level_max=SERVING_LEVEL_MIN) as cc:
        assert await levels_of(cc) == before


@pytest.mark.parametrize("end", [b"\n", b"\r\n", b"\r"])
async def test_import_reads_any_line_end_and_whole_floats(end, monkeypatch):
    monkeypatch.setattr(importing, "_READ_BYTES", 80)
    async with copycat.open() as cc:
        with pytest.raises(DecodeError, match=r"line 3: .*ttl_ms"):
            await import_state(cc, io.BytesIO(end.join(EXPORT).replace(b"900000.0", b"0.5")))
        assert (await import_state(cc, io.BytesIO(end.join(EXPORT)))).made_durable == []
        assert repr(await (await cc.get("m", DistributedMap)).get("k")) == "2.0"


@pytest.mark.slow
async def test_quota_counts_data_but_no_history():
    async with copycat.open(resources=[Journal]) as cc:
        await cc.access.set_quota(path="team", size_bytes=10_000)
        for kind in (DistributedMap, DistributedCache):
            entries = await cc.create(f"team/{kind.__name__}", kind)
            async with entries.mirror():
                for number in range(15):
                    await entries.put("key", f"{number:01000}")
        journal = await cc.create("team/journal", Journal)
        for _ in range(15):
            await journal.tell("x" * 1000)
        await journal.keep("x" * 5000)
        with pytest.raises(OverloadedError):
            await journal.keep("y" * 5000)


async def test_gateway_with_a_new_url_serves_a_full_store_and_announces_later(monkeypatch):
    monkeypatch.setattr("copycat.etcd.session.ANNOUNCE_RETRY_SECONDS", 0.01)
    tasks = TaskOwner("test")
    async with copycat.open() as cc, asyncio.timeout(30):
        first, second = StoreSession(cc, tasks), StoreSession(cc, tasks)
        await (await first.open(["http://127.0.0.1:1"])).put(PutRequest(b"key", bytes(5000)))
        await first.close()
        await cc.access.set_quota(path="etcd", size_bytes=1000)
        store = await second.open(["http://127.0.0.1:2"])
        changes = store.follow()
        await anext(changes)
        await changes.aclose()
        assert (await store.delete_range(DeleteRangeRequest(b"key"))).deleted == 1
        while [*(await store.urls()).urls[second.member_id]] != ["http://127.0.0.1:2"]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await tasks.close()
        await second.close()


async def test_open_passes_on_the_options_of_members():
    options = {"config": RaftConfig(election_timeout_ms=750), "check_interval": 60, "level_after": 0}
    async with copycat.open(**options) as cc:
        assert {name: getattr(cc.server._options, name) for name in options} == options
    for name, value in options.items():
        with pytest.raises(ConfigurationError, match=f"{name}= applies only to a replica"):
            copycat.open("copycat://127.0.0.1:1", **{name: value})


@pytest.mark.parametrize("module", [copycat, blocking])
@pytest.mark.parametrize("name", ["storage", "vote", "limits", "thread", "free_space_min", "snapshot_log_size"])
def test_open_shows_the_call_that_takes_an_option(module, name):
    with pytest.raises(TypeError, match=rf"write CopycatReplica\(.*{name}="):
        module.open(**{name: 1})


@pytest.mark.slow
async def test_gitignore_of_an_earlier_release_comes_to_cover_every_file(tmp_path):
    async with copycat.open(tmp_path):
        pass
    (tmp_path / ".gitignore").write_bytes(GITIGNORE.replace(b"/unsynced-*\n", b""))
    async with copycat.open(tmp_path, shared=True) as cc:
        pages = await cc.create("pages", DistributedCache, durable=False)
        while not list(tmp_path.glob("unsynced-*")):
            await pages.put("a", 1)
        patterns = [line.strip("/") for line in (tmp_path / ".gitignore").read_text("utf-8").splitlines()]
        assert [each for each in tmp_path.iterdir() if not any(fnmatch(each.name, line) for line in patterns)] == []


@pytest.mark.posix
@pytest.mark.parametrize("shared", [False, True])
async def test_directory_that_is_removed_just_before_closing_logs_no_traceback(tmp_path, caplog, shared):
    async with copycat.open(tmp_path / "data", shared=shared) as cc:
        pages = await cc.create("pages", DistributedCache, durable=False)
        for number in range(4):
            await pages.put("a", number)
        shutil.rmtree(tmp_path / "data", ignore_errors=True)
    assert "Traceback" not in caplog.text
    assert "cannot sync" not in caplog.text


async def test_error_names_the_exception():
    async with copycat.open(resources=[Journal]) as cc:
        with pytest.raises(ApplicationError) as raised:
            await (await cc.create("journal", Journal)).drop(99)
    for error in (raised.value, pickle.loads(pickle.dumps(raised.value))):
        assert (str(error), repr(error)) == ("99", "ApplicationError('99', kind='KeyError')")
        assert "raised KeyError(99)" in "".join(traceback.format_exception_only(error))


async def test_create_warns_once_that_a_resource_is_not_durable(caplog):
    async with copycat.open() as cc:
        counts = []
        for durable in (None, False, False, None, None):
            await cc.create("carts", DistributedMap, durable=durable)
            counts.append(caplog.text.count("'carts' has durable=False"))
    assert counts == [0, 0, 0, 1, 1]
