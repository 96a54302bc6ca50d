"""Tests that the messages of exports, imports and `copycat status` lead an operator to the right step."""

import asyncio
import io
import json
from argparse import Namespace

import pytest

import copycat
from copycat.access import Right
from copycat.atomic import DistributedAtomicValue
from copycat.backups import BACKUP_STATUS_PATH
from copycat.cli.export import format_summary
from copycat.cli.import_ import ImportProgress
from copycat.cli.main import main
from copycat.errors import ConnectError, ResourceError
from copycat.portable import export_state, import_state, importing
from copycat.raft.inquiry import summary
from copycat.raft.protocol.members import Change
from copycat.testing.processes import free_ports
from copycat.testing.simulator.cluster import simulate

pytestmark = pytest.mark.slow

QUEUE = {"type": "copycat.queue"}, {"item": "hello"}
MAP = {"type": "copycat.map"}, {"key": "ann", "value": 41}


def export_of(path, declaration, entry):
    lines = [{"copycat": "export", "format": 1}, {"resource": path, **declaration}, {"resource": path, **entry}]
    return "\n".join(map(json.dumps, [*lines, {"end": "export", "resources": 1, "entries": 1}])).encode()


async def test_summary_names_rules_but_the_file_does_not(tmp_path):
    options = Namespace(json=False, output=None)
    async with copycat.open() as cc:
        assert "not exported" not in format_summary(await export_state(cc, tmp_path / "before"), options)
        await cc.access.grant("ann", "mail", Right.READ, prepare=True)
        await cc.access.set_quota(path="mail", entries=100)
        text = format_summary(await export_state(cc, tmp_path / "after"), options)
    assert "\nnot exported: permissions, quotas." in text
    before, after = (json.loads((tmp_path / name).read_text().splitlines()[0]) for name in ("before", "after"))
    assert before["left_out"] == after["left_out"]


@pytest.mark.parametrize("options", [{}, {"merge": True}, {"replace": True}])
async def test_record_of_backups_is_neither_exported_nor_imported(tmp_path, options):
    async with copycat.open() as cc:
        record = await cc.create(BACKUP_STATUS_PATH, DistributedAtomicValue)
        await record.set("ours")
        assert (await export_state(cc, tmp_path / "file")).resources == 0
        earlier = export_of(BACKUP_STATUS_PATH, {"type": "copycat.value"}, {"value": "theirs"})
        await import_state(cc, io.BytesIO(earlier), **options)
        assert await record.get() == "ours"


@pytest.mark.long
@pytest.mark.parametrize("error", [KeyboardInterrupt, ConnectError])
@pytest.mark.parametrize(
    ("resource", "flags", "advice"),
    [
        (MAP, [], "harmless"),
        (MAP, ["--merge"], "harmless"),
        (QUEUE, [], "with --replace"),
        (QUEUE, ["--replace"], "harmless"),
        (QUEUE, ["--merge"], "queues 'mail' from the file, or they are added twice"),
    ],
)
def test_interrupted_import_says_how_to_continue(tmp_path, monkeypatch, capfd, resource, flags, advice, error):
    def interrupt(_progress, _written):
        raise error("gone")

    monkeypatch.setattr(importing, "PROGRESS_INTERVAL_ENTRIES", 1)
    monkeypatch.setattr(ImportProgress, "update", interrupt)
    (tmp_path / "file").write_bytes(export_of("mail", *resource))
    (tmp_path / "data").mkdir()
    assert main(["import", str(tmp_path / "file"), str(tmp_path / "data"), *flags]) in (3, 130)
    said = capfd.readouterr().err
    assert advice in said
    assert ("--replace" in said) == ("--replace" in advice)


async def test_refusal_says_that_a_merge_repeats_items():
    file = io.BytesIO(export_of("mail", *QUEUE))
    async with copycat.open() as cc:
        await import_state(cc, file)
        with pytest.raises(ResourceError, match="--merge adds all items to the queues 'mail'"):
            await import_state(cc, file)


@pytest.mark.parametrize(
    ("running", "without_vote", "learners", "is_lost"),
    [("abc", "bc", "", True), ("bc", "bc", "", True), ("ab", "b", "", False), ("bc", "bc", "bc", False)],
)
def test_status_names_the_runbook_only_if_no_election_can_succeed(running, without_vote, learners, is_lost):
    common = {"term": 1, "leader": None, "members": dict.fromkeys("abc"), "passive": [*learners]}
    answers = {
        name: {"id": name, "role": "passive" if name in without_vote else "follower", **common} for name in running
    }
    assert ("Majority lost" in summary(answers)["why_no_leader"]) == is_lost


def test_restart_with_an_outdated_list_does_not_invite_the_removed_member(caplog):
    async def scenario(cluster):
        await cluster.elected()
        cluster.membership.request_unchecked_change(Change.REMOVE, "c")
        await asyncio.sleep(3)
        cluster.crash("a")
        cluster.start("a")
        await asyncio.sleep(1)

    simulate(scenario)
    assert "the member list given is not the cluster's own, which counts: c was removed" in caplog.messages


@pytest.mark.long
async def test_refusals_name_the_missing_certificate_and_the_smallest_right(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    main(["certificates", "--members", "a,b,c", "--users", "saver"])
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))
    hosts = {
        name: copycat.open(name, id=name, members=members, shared=True, tls=f"certificates/{name}.pem")
        for name in "abc"
    }

    async def say(command):
        await asyncio.to_thread(main, command.split())
        return "".join(capfd.readouterr())

    async with copycat.open_all(*hosts.values()):
        said = await say(f"status {next(name for name, cc in hosts.items() if cc.leader != name)}/")
        assert "unreachable" not in said
        assert "it runs, but shows its status only with --tls" in said
        await say(f"access on --members {members} --tls certificates/admin.pem")
        assert "the right `backup`" in await say(f"backup {members} file --tls certificates/saver.pem")
