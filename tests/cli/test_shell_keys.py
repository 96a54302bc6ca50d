"""Tests of how the command line chooses the type of a key, and of its writes under `copycat lock`."""

import json
from uuid import UUID

import pytest

from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedLock, DistributedQueue
from tests.cli.shell import cc as cc
from tests.cli.shell import run as run

pytestmark = pytest.mark.slow

each_kind = pytest.mark.parametrize(
    ("kind", "value"), [(DistributedSet, []), (DistributedMap, ["x"]), (DistributedCache, ["x"])]
)


@each_kind
@pytest.mark.parametrize(("text", "key"), [("7", 7), ('{"$tuple": ["eu", 7]}', ("eu", 7))])
async def test_json_key_keeps_its_type_whatever_the_resource_holds(cc, run, kind, value, text, key):
    ids = await cc.create("ids", kind)
    assert (await run("put", "ids", text, *value, "--key-json"))[::2] == (0, "")
    assert [each async for each in ids] == [key]
    await run("put", "ids", '"7"', *value, "--key-json")
    for command in ("get", "remove"):
        assert (await run(command, "ids", text, "--key-json"))[::2] == (0, "")
    assert [each async for each in ids] == ["7"]


@each_kind
async def test_guess_is_text_and_is_reported_on_stderr(cc, run, kind, value):
    ids = await cc.create("ids", kind)
    status, out, error = await run("put", "ids", "7", *value)
    assert (status, out) == (0, "7: x\n" if value else "7: added\n")
    assert "7 was read as text: for a number or another type, add --key-json" in error
    assert (await run("put", "ids", "8", *value))[::2] == (0, "")
    assert {each async for each in ids} == {"7", "8"}


@pytest.mark.parametrize("text", ["ann", '"7"', "007", "null", "[7]"])
async def test_key_with_one_meaning_is_no_guess(run, text):
    assert (await run("put", "ids", text, "x"))[::2] == (0, "")


OLD_ID = UUID("0b7e1c52-0000-4000-8000-000000000001")
NEW_ID = UUID("9f3a6d10-0000-4000-8000-000000000002")


async def create_with_keys(cc, kind, *keys):
    ids = await cc.create("ids", kind)
    for key in keys:
        await (ids.add(key) if kind is DistributedSet else ids.put(key, "x"))
    return ids


@pytest.mark.parametrize(("kind", "value"), [(DistributedSet, []), (DistributedMap, ["x"])])
@pytest.mark.parametrize(
    ("existing", "text", "key"),
    [
        ([OLD_ID], str(NEW_ID), NEW_ID),
        ([OLD_ID], NEW_ID.hex.upper(), NEW_ID),
        ([OLD_ID], json.dumps({"$uuid": str(NEW_ID)}), NEW_ID),
        ([False], "true", True),
        (["ann"], str(NEW_ID), str(NEW_ID)),
        ([7, "ann"], "bob", "bob"),
        ([("eu", 1), 7], "8", 8),
        ([7], '"ann"', "ann"),
    ],
)
async def test_key_gets_the_type_of_existing_keys(cc, run, kind, value, existing, text, key):
    ids = await create_with_keys(cc, kind, *existing)
    assert (await run("put", "ids", text, *value))[::2] == (0, "")
    assert {each async for each in ids} == {*existing, key}
    for command in ("get", "remove"):
        assert (await run(command, "ids", text))[::2] == (0, "")
    assert {each async for each in ids} == {*existing}


@each_kind
@pytest.mark.parametrize(
    ("existing", "text"), [(7, "007"), (7, "true"), (7, str(NEW_ID)), (OLD_ID, "7"), (b"ann", "ann"), (("eu", 1), "7")]
)
async def test_key_of_another_type_than_all_existing_keys_is_refused(cc, run, kind, value, existing, text):
    ids = await create_with_keys(cc, kind, existing)
    status, _, error = await run("put", "ids", text, *value)
    assert status == 1
    assert "nothing was written. Pass --key-json" in error
    assert [each async for each in ids] == [existing]


@each_kind
async def test_first_uuid_is_text_and_is_reported_on_stderr(cc, run, kind, value):
    ids = await cc.create("ids", kind)
    status, _, error = await run("put", "ids", str(NEW_ID), *value)
    assert (status, [each async for each in ids]) == (0, [str(NEW_ID)])
    assert f"""for a UUID, write '{{"$uuid": "{NEW_ID}"}}' --key-json""" in error


@pytest.mark.parametrize("arguments", ["k null", "ann 1 --key-json", "k 1 --guard door:1"])
async def test_refused_put_creates_no_map(cc, run, arguments):
    await cc.create("door", DistributedLock)
    assert (await run("put", "ids", *arguments.split()))[0] == 1
    assert await cc.paths() == ["door"]


async def test_guarded_put_creates_its_map(cc, run):
    async with await cc.create("door", DistributedLock) as held:
        assert await run("put", "ids", "k", "1", "--guard", f"door:{held.token}") == (0, "k: 1\n", "")


async def test_missing_key_names_the_spelling_of_its_other_type(cc, run):
    ids = await cc.create("ids", DistributedSet)
    await ids.add("7")
    await ids.add(8)
    status, _, error = await run("remove", "ids", "7")
    assert status == 1
    assert """for text, write '"7"'""" in error
    assert (await run("remove", "ids", '"7"'))[0] == 0


async def test_key_that_is_not_json_is_refused(run):
    status, _, error = await run("put", "ids", "ann", "x", "--key-json")
    assert status == 1
    assert "leave --key-json out" in error


@pytest.mark.parametrize("arguments", ["put ids 7 --text", "get ids", "put jobs 7"])
async def test_key_json_without_a_key_is_a_usage_error(cc, run, capfd, arguments):
    ids = await cc.create("ids", DistributedSet)
    jobs = await cc.create("jobs", DistributedQueue)
    with pytest.raises(SystemExit, match="2"):
        await run(*arguments.split(), "--key-json")
    assert "--key-json needs KEY" in capfd.readouterr().err
    assert (await ids.size(), await jobs.size()) == (0, 0)


async def test_item_is_put_only_while_its_guard_is_held(cc, run, monkeypatch):
    jobs = await cc.create("jobs", DistributedQueue)
    async with await cc.create("nightly", DistributedLock) as held:
        monkeypatch.setenv("COPYCAT_GUARD", f"nightly:{held.token}")
        assert await run("put", "jobs", "report") == (0, "report: put\n", "")
    assert (await run("put", "jobs", "report"))[0] == 1
    assert await jobs.size() == 1


@pytest.mark.parametrize(("guard", "arguments"), [("nightly:9", "put ids ann"), ("ids:9", "remove ids ann")])
async def test_guard_of_another_cluster_names_the_remedy(cc, run, monkeypatch, guard, arguments):
    await cc.create("ids", DistributedSet)
    monkeypatch.setenv("COPYCAT_GUARD", guard)
    status, _, error = await run(*arguments.split())
    assert status == 1
    assert "env -u COPYCAT_GUARD" in error
