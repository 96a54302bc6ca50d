"""People read and write resources from the command line."""

import asyncio
import io
import json
import re
import sys
from contextlib import suppress
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path

import pytest

from copycat import coordination
from copycat.adapters.base import format_inline_value
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.cli.main import main
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedLock, DistributedQueue, DistributedSemaphore, DistributedTopic
from copycat.etcd.store import EtcdStore
from copycat.handle import Copycat
from copycat.raft.client.stale import describe_staleness
from copycat.raft.protocol.status import StaleAnswer
from copycat.util.process import process_name
from tests.cli.shell import Run, Tally, User
from tests.cli.shell import cc as cc
from tests.cli.shell import run as run

SHIPPED = {
    "DistributedAtomicValue": "copycat.atomic",
    "DistributedCounter": "copycat.atomic",
    **dict.fromkeys(("DistributedCache", "DistributedMap", "DistributedSet"), "copycat.collections"),
    **dict.fromkeys((each for each in coordination.__all__ if each.startswith("Distributed")), "copycat.coordination"),
    "EtcdStore": "copycat.etcd.store",
}


@pytest.mark.long
async def test_values_put_from_the_cli_are_readable_from_python(cc: Copycat, run: Run) -> None:
    assert await run("put", "users", "ann", "41") == (0, "ann: 41\n", "")
    assert await run("put", "users", "ann", '{"age": 42}') == (0, 'ann: {"age": 42}, before 41\n', "")
    assert await run("put", "users", "bob", "fourty one") == (0, "bob: fourty one\n", "")
    assert await run("put", "users", "eve", "1.10", "--text") == (0, "eve: 1.10\n", "")
    assert await run("put", "users", "joe", "--text", "2.0") == (0, "joe: 2.0\n", "")

    users = await cc.get("users", DistributedMap)
    assert {key: value async for key, value in users.items()} == {
        "ann": {"age": 42},
        "bob": "fourty one",
        "eve": "1.10",
        "joe": "2.0",
    }


async def test_put_accepts_each_notation_of_a_value(cc: Copycat, run: Run) -> None:
    text = f'[{{"$set": [2, 1]}}, {{"$datetime": "2027-01-01T00:00:00Z"}}, {2**70}]'
    assert (await run("put", "users", "ann", text))[::2] == (0, "")

    users = await cc.get("users", DistributedMap)
    assert await users.get("ann") == [{1, 2}, datetime(2027, 1, 1, tzinfo=UTC), 2**70]


@pytest.mark.long
async def test_get_prints_the_default_only_in_place_of_something_missing(cc: Copycat, run: Run) -> None:
    await (await cc.create("map", DistributedMap)).put("zero", 0)
    await cc.create("set", DistributedSet)
    await cc.create("cache", DistributedCache)
    await cc.create("value", DistributedAtomicValue)
    await cc.create("counter", DistributedCounter)
    await cc.create("tally", Tally)

    for missing in ("map limit", "set limit", "cache limit", "value", "nothing", "nothing limit", "map limit --stale"):
        assert (await run("get", *missing.split(), "--default", "100"))[:2] == (0, "100\n"), missing
    assert await run("get", "map", "limit", "--default", "") == (0, "\n", "")
    assert await run("get", "map", "limit", "--default", "[1]", "--json") == (0, '{"value": [1]}\n', "")
    for present in ("map zero", "counter"):
        assert await run("get", *present.split(), "--default", "100") == (0, "0\n", "")
    for mistake in ("counter limit", "tally limit", "cache", "map limit --key-json"):
        assert (await run("get", *mistake.split(), "--default", "100"))[:2] == (1, ""), mistake
    with pytest.raises(SystemExit, match="2"):
        main(["get", "map", "--prefix", "a", "--default", "100", "--members", "127.0.0.1:1"])
    assert not await cc.exists("nothing")


@pytest.mark.long
async def test_values_put_from_python_are_readable_from_the_cli(cc: Copycat, run: Run) -> None:
    users = await cc.create("users", DistributedMap)
    for key, value in {"ann": 41, "bob": "two\nlines", "al": User("al")}.items():
        await users.put(key, value)

    assert await run("get", "users", "ann") == (0, "41\n", "")
    assert await run("get", "users", "bob") == (0, "two\nlines\n", "")
    assert json.loads((await run("get", "users", "ann", "--json"))[1]).keys() == {"key", "value", "version"}
    status, out, _ = await run("get", "users")
    assert (status, out.splitlines()) == (
        0,
        ['al\t{"$registered": [7, {"name": "al"}]}', "ann\t41", 'bob\t"two\\nlines"'],
    )
    assert (await run("get", "users", "--prefix", "an"))[1] == "ann\t41\n"


@pytest.mark.long
async def test_value_of_an_unregistered_type_round_trips_through_get_and_put(cc: Copycat, run: Run) -> None:
    users = await cc.create("users", DistributedMap)
    await users.put("ann", User("ann"))
    _, shown, _ = await run("get", "users", "ann")

    assert (await run("put", "users", "bob", shown))[0] == 0
    assert await users.get("bob") == User("ann")


@pytest.mark.slow
async def test_key_argument_is_converted_to_the_type_of_the_existing_keys(cc: Copycat, run: Run) -> None:
    by_text = await cc.create("by text", DistributedMap[str, int])
    by_number = await cc.create("by number", DistributedMap[int, int])
    await by_text.put("7", 1)
    await by_number.put(7, 1)

    for path in ("by text", "by number"):
        assert await run("get", path, "7") == (0, "1\n", "")
        assert (await run("put", path, "8", "2"))[0] == 0
        assert (await run("remove", path, "7"))[1] == "7: removed, it was 1\n"
    assert [await each.contains_key(key) for each, key in ((by_text, "8"), (by_number, 8))] == [True, True]


@pytest.mark.slow
async def test_get_put_and_remove_work_on_sets_values_counters_and_queues(cc: Copycat, run: Run) -> None:
    await (await cc.create("tags", DistributedSet[str])).add("eu")
    await (await cc.create("limit", DistributedAtomicValue[int])).set(5)
    await (await cc.create("visits", DistributedCounter)).add(3)
    await (await cc.create("mail", DistributedQueue[str])).put("a letter")

    assert await run("get", "tags") == (0, "eu\n", "")
    assert await run("get", "limit") == (0, "5\n", "")
    assert await run("get", "visits") == (0, "3\n", "")
    assert await run("get", "mail") == (0, "1\n", "")
    assert await run("put", "tags", "us") == (0, "us: added\n", "")
    assert await run("put", "limit", "6") == (0, "6, before 5\n", "")
    assert await run("put", "visits", "0") == (0, "0\n", "")
    assert await run("put", "mail", "another") == (0, "another: put\n", "")
    assert await run("get", "tags", "us") == (0, "us\n", "")
    assert await run("delete", "tags", "us") == (0, "us: removed\n", "")
    assert await run("remove", "limit") == (0, "removed, it was 6\n", "")
    assert (await run("get", "tags", "us"))[0] == 1
    assert await (await cc.get("mail", DistributedQueue[str])).size() == 2


@pytest.mark.slow
async def test_put_writes_a_key_to_a_cache(cc: Copycat, run: Run) -> None:
    pages = await cc.create("pages", DistributedCache[str, int])
    assert await run("put", "pages", "home", "41") == (0, "home: 41\n", "")
    assert await pages.get("home") == 41


@pytest.mark.long
async def test_commands_on_a_missing_resource_fail_without_creating_the_resource(cc: Copycat, run: Run) -> None:
    for arguments in (("get", "users"), ("get", "users", "ann"), ("remove", "users", "ann"), ("put", "limit", "5")):
        status, out, error = await run(*arguments)
        assert (status, out) == (1, "")
        assert "there is no resource at" in error
        assert "copycat resources" in error
    assert await cc.paths() == []


@pytest.mark.slow
async def test_unsupported_operation_suggests_the_correct_command(cc: Copycat, run: Run) -> None:
    await cc.create("users", DistributedMap)
    await cc.create("limit", DistributedAtomicValue)
    await cc.create("invoices", DistributedLock)
    await cc.create("tally", Tally)
    await cc.create("etcd", EtcdStore)

    for arguments, told in {
        ("get", "users", "ann"): "'users' has no key ann",
        ("remove", "users", "ann"): "'users' has no key ann",
        ("remove", "users"): "copycat remove users KEY",
        ("remove", "invoices"): "is a lock, from which this command cannot remove anything",
        ("remove", "limit"): "'limit' has no value",
        ("get", "limit"): "'limit' has no value",
        ("get", "limit", "ann"): "is a value, which has no keys: copycat get limit",
        ("get", "invoices"): "copycat locks",
        ("get", "tally"): "has the user-defined type 'test.tally'",
        ("get", "etcd"): "with etcd's HTTP calls",  # which etcdctl does not speak
        ("put", "users", "41"): "copycat put users KEY VALUE",
        ("put", "limit", "ann", "41"): "copycat put limit VALUE",
        ("put", "users", "ann", "null"): "copycat remove",
        ("put", "users", "ann", '{"$uuid": "?"}'): "'$uuid' has an invalid value",
        ("watch", "limit"): "a map or a topic can be watched",
    }.items():
        status, out, error = await run(*arguments)
        assert (status, out) == (1, "")
        assert told in error


@pytest.mark.slow
async def test_guarded_write_applies_only_while_the_lock_is_held(cc: Copycat, run: Run) -> None:
    lock = await cc.create("invoices", DistributedLock)
    async with lock.hold() as held:
        guard = ("--guard", f"invoices:{held.token}")
        assert (await run("put", "users", "ann", "41", *guard))[0] == 0
        assert (await run("put", "users", "bob", "42", *guard))[0] == 0
        assert (await run("remove", "users", "bob", *guard))[0] == 0
    for arguments in (("put", "users", "ann", "43"), ("remove", "users", "ann")):
        status, _, error = await run(*arguments, *guard)
        assert status == 1
        assert f"not applied, because lock 'invoices' (token {held.token}) is no longer held" in error
    assert await (await cc.get("users", DistributedMap)).get("ann") == 41
    assert "which cannot be held" in (await run("put", "users", "ann", "1", "--guard", "users:1"))[2]


@pytest.mark.slow
async def test_put_reads_the_value_from_stdin(cc: Copycat, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO('["from", "a", "file"]\n'))

    assert (await run("put", "users", "ann", "-"))[0] == 0
    assert await (await cc.get("users", DistributedMap)).get("ann") == ["from", "a", "file"]


def test_text_that_stdout_cannot_encode_is_printed_as_escaped_json(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "latin-1"))
    assert [format_inline_value("Größe"), format_inline_value("✓"), format_inline_value({"✓": 1})] == [
        "Größe",
        r'"\u2713"',
        r'{"\u2713": 1}',
    ]


@pytest.mark.parametrize("arguments", [("put", "users", "ann", "-"), ("import", "-", "127.0.0.1:1")])
def test_closed_stdin_is_reported(
    arguments: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "stdin", None)
    with suppress(SystemExit):
        main([*arguments])
    assert "stdin" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.slow
async def test_resources_command_lists_paths_types_and_sizes(cc: Copycat, run: Run) -> None:
    assert (await run("resources"))[1] == "there are none yet\n"
    assert (await run("locks"))[1] == "there are none\n"
    await (await cc.create("users", DistributedMap)).put("ann", 41)
    await cc.create("tally", Tally)
    await cc.create("invoices", DistributedLock)

    _, out, _ = await run("resources")
    assert [line.split() for line in out.splitlines()] == [
        ["path", "type", "size"],
        ["invoices", "lock"],
        ["tally", "test.tally"],
        ["users", "map", "1"],
    ]
    _, out, _ = await run("resources", "u", "--json")
    assert json.loads(out) == {"path": "users", "type": "map", "size": 1}


@pytest.mark.slow
async def test_queue_command_lists_taken_waiting_and_dead_lettered_items(cc: Copycat, run: Run) -> None:
    mail = await cc.create("mail", DistributedQueue[str])
    assert await run("queue", "mail") == (0, "taken: 0\n\nwaiting: 0\n\nset aside: 0\n", "")
    for letter, delay in (("to\nnobody", 0), ("to ann", 0), ("to bob", 0), ("to carol", 3600), ("to dave", 7200)):
        await mail.put(letter, delay=delay)
    with suppress(LookupError):
        async with mail.take(attempts=1):
            raise LookupError("no\naddress")

    async with mail.take():
        _, out, _ = await run("queue", "mail", "--limit", "2")
        _, lines, _ = await run("queue", "mail", "--json")

    told = [json.loads(line) for line in lines.splitlines()]
    ids = [str(each["id"]) for each in told]
    assert [re.split(r"\s{3,}", re.sub(r"\d+ (s|min)\b", "T", line.strip())) for line in out.splitlines()] == [
        ["taken: 1"],
        ["id", "item", "attempts", "for", "by"],
        [ids[0], "to ann", "1", "T", process_name()],
        [""],
        ["waiting: 3, of which the first 2"],
        ["id", "item", "attempts", "for", "due"],
        [ids[1], "to bob", "0", "T", "now"],
        [ids[2], "to carol", "0", "T", "in T"],
        [""],
        ["set aside: 1"],
        ["id", "item", "attempts", "last error"],
        [ids[4], r'"to\nnobody"', "1", r'"LookupError: no\naddress"'],
    ]
    assert [each["state"] for each in told] == ["taken", "waiting", "waiting", "waiting", "dead"]
    assert (told[0]["worker"], told[1]["delay"], told[4]["item"]) == (process_name(), 0, "to\nnobody")
    assert (await run("resources"))[1].splitlines()[1] == "mail   queue   3, and 1 set aside"
    assert json.loads((await run("resources", "--json"))[1])["set_aside"] == 1
    await cc.create("users", DistributedMap)
    assert await run("queue", "users") == (1, "", "copycat queue: 'users' is a map, not a queue: copycat get users\n")


@pytest.mark.slow
async def test_release_refuses_unless_it_identifies_exactly_one_holder(cc: Copycat, run: Run) -> None:
    gpus = await cc.create("gpus", DistributedSemaphore)
    await cc.create("users", DistributedMap)

    async def refusal(*words: str) -> str:
        status, out, error = await run("release", *words)
        assert (status, out) == (1, "")
        return error

    assert "'users' is a map, which cannot be held" in await refusal("users")
    assert "there is no resource at 'nothing'" in await refusal("nothing")
    assert "'gpus' is not held; nothing was released" in await refusal("gpus")
    async with gpus.hold(limit=2) as first, gpus.hold(limit=2) as second:
        assert "'gpus' has 2 holders: name the token of one" in await refusal("gpus")
        assert f"is not held by token {second.token + 1}" in await refusal("gpus", str(second.token + 1))
        assert not (await cc.access.log()).acts
        assert not first.lost


@pytest.mark.slow
async def test_locks_command_lists_holders_and_waiters(cc: Copycat, run: Run) -> None:
    lock = await cc.create("invoices", DistributedLock)
    gpus = await cc.create("gpus", DistributedSemaphore)
    await cc.create("idle", DistributedLock)
    async with lock.hold() as held, gpus.hold(limit=4, permits=3), gpus.hold(limit=4):
        waiting = [lock.lock() for _ in range(5)]
        _, out, _ = await run("locks")
        rows = {line.split()[0]: line for line in out.splitlines()}
        assert f"token {held.token}" in rows["invoices"]
        assert rows["invoices"].endswith("; 2 more")
        assert rows["gpus"].count(", token ") == 2
        assert rows["idle"].split() == ["idle", "lock"]
        _, out, _ = await run("locks", "inv", "--json")
        told = json.loads(out)
        assert (told["holding"], told["waiting"], len(told["line"])) == (1, 5, 5)
        assert told["holders"][0]["token"] == held.token
        assert told["holders"][0]["name"] == process_name()
        for claim in waiting:
            claim.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("key", [[], ["ann"], ["--prefix", "an"]])
async def test_watching_a_map_prints_each_change(
    cc: Copycat, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], key: list[str]
) -> None:
    users, out = await cc.create("users", DistributedMap), io.StringIO()
    monkeypatch.setattr("sys.stdout", out)
    watching = asyncio.create_task(asyncio.to_thread(main, ["watch", "users", *key, "--members", str(tmp_path)]))
    while not out.getvalue():  # it hears of what happens once it listens
        await users.put("ann", 0)
    await users.put("ann", 41)
    await users.put("bob", 1)
    await users.remove("ann")
    while "removed" not in out.getvalue():  # noqa: ASYNC110  # of another thread
        await asyncio.sleep(0.01)
    await cc.delete("users")

    assert await watching == 1
    shown = out.getvalue().replace("ann\t0\n", "")
    assert shown == "ann\t41\n" + ("" if key else "bob\t1\n") + "ann\tremoved\n"
    assert "'users' was deleted" in capfd.readouterr().err


@pytest.mark.slow
async def test_watching_a_topic_prints_each_message(
    cc: Copycat, run: Run, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    news = await cc.create("news", DistributedTopic)
    watching = asyncio.create_task(asyncio.to_thread(main, ["watch", "news", "--members", str(tmp_path)]))
    while not await news.publish("hello"):
        pass
    await cc.delete("news")

    assert await watching == 1
    assert capfd.readouterr().out == "hello\n"


@pytest.mark.long
async def test_stale_read_prints_its_age_on_stderr(cc: Copycat, run: Run) -> None:
    users = await cc.create("users", DistributedMap)
    await users.put("ann", 41)

    for words, shown in {
        ("get", "users", "ann"): "41\n",
        ("get", "users", "--json"): '{"key": "ann", "value": 41}\n',
        ("resources",): "path    type   size\nusers   map       1\n",
        ("locks",): "there are none\n",
    }.items():
        status, out, error = await run(*words, "--stale")
        assert (status, out) == (0, shown)
        told = f"copycat {words[0]}: read from node-1 alone: changes of the last"
        assert re.fullmatch(rf"{told} \d+ s may be missing\n", error)  # 1 s, unless this host is busy
    assert (await run("get", "nothing", "--stale"))[0] == 1


@pytest.mark.long
async def test_stale_read_output_matches_a_normal_read_for_every_resource_type(cc: Copycat, run: Run) -> None:
    for name, module in SHIPPED.items():
        await cc.create(name, getattr(import_module(module), name))
    for words in (("resources",), ("locks",), *(("get", name) for name in SHIPPED)):
        status, out, _ = await run(*words)
        assert (await run(*words, "--stale"))[:2] == (status, out), words


def test_age_of_a_stale_read_is_formatted_in_readable_units() -> None:
    def told(age_ms: int | None, index: int = 7) -> str:
        return describe_staleness(StaleAnswer(index=index, written_ms=1_766_332_992_000, age_ms=age_ms, results=None))

    assert told(38_500) == "changes of the last 39 s may be missing"
    assert told(600_000) == "changes of the last 10 min may be missing"
    assert told(90_000_000) == "changes of the last 25 h may be missing"
    assert "only its newest snapshot, of 2025-12-21 16:03:12 UTC; for its latest data" in told(None)
    assert "nothing, because it has no snapshot" in told(None, index=0)
