"""Each command does its job on a directory and on servers, also with permissions and during a failover."""

# ruff: noqa: B023  # a cell calls its checks at once

import json
import shlex
import signal
import time
from contextlib import nullcontext
from pathlib import Path

import pytest
from cryptography import x509

from copycat import blocking
from tests.cli.grid.support import Cluster, finish, seed, write_export
from tests.support.command_line import COPYCAT
from tests.support.waiting import becomes_true, block_until

pytestmark = [pytest.mark.long, pytest.mark.nightly, pytest.mark.process, pytest.mark.posix]


def check_every_job(grid, column, place, look, at=""):
    """Every command that takes a place does its job, prints JSON, and can be run twice. `look` opens the place."""

    def go(*words):
        return grid.run(*words, "--members", place, "--json")

    def finds(what, function):
        def check():
            with look() as cc:
                return function(cc)

        return what, check

    def users(cc):
        return cc.get("users", blocking.DistributedMap[str, int])

    def mail(cc):
        return cc.get("mail", blocking.DistributedQueue[str])

    twice, tag = f"{column}, twice", column.replace(" ", "-")
    result = go("get", at + "users", "ann")
    grid.cell(column, result, 0, ("41", lambda: result.lines()[0]["value"] == 41))
    result = go("get", at + "users", "zoe", "--default", "7")
    grid.cell(column, result, 0, ("the default", lambda: result.lines() == [{"value": 7}]))
    grid.cell(
        column, go("put", at + "users", "cy", "43"), 0, finds("it is stored", lambda cc: users(cc).get("cy") == 43)
    )
    grid.cell(column, go("remove", at + "users", "cy"), 0, finds("it is gone", lambda cc: users(cc).get("cy") is None))
    grid.cell(twice, go("delete", at + "users", "cy"), 1)
    grid.cell(
        column,
        go("put", at + "tags", "blue"),
        0,
        finds("added", lambda cc: cc.get("tags", blocking.DistributedSet[str]).contains("blue")),
    )
    grid.cell(
        column,
        go("put", at + "limit", "11"),
        0,
        finds("set", lambda cc: cc.get("limit", blocking.DistributedAtomicValue[int]).get() == 11),
    )
    grid.cell(
        column,
        go("put", at + "visits", "-4"),
        0,
        finds("set", lambda cc: cc.get("visits", blocking.DistributedCounter).get() == -4),
    )
    grid.cell(column, go("remove", at + "mail", "order 7"), 0, finds("cancelled", lambda cc: mail(cc).size() == 0))
    grid.cell(twice, go("remove", at + "mail", "order 7"), 1)
    result = go("queue", at + "mail")
    grid.cell(column, result, 0, ("two are dead", lambda: [each["state"] for each in result.lines()] == ["dead"] * 2))
    first = result.lines()[0]["id"]
    grid.cell(
        column,
        go("queue", at + "mail", "--discard", first),
        0,
        finds("one is left", lambda cc: len(list(mail(cc).dead())) == 1),
    )
    grid.cell(twice, go("queue", at + "mail", "--discard", first), 1)
    grid.cell(
        column, go("queue", at + "mail", "--revive", "all"), 0, finds("revived", lambda cc: mail(cc).peek() == "bad 2")
    )
    result = go("resources", at)
    grid.cell(
        column, result, 0, ("it is listed", lambda: {"path": at + "users", "type": "map", "size": 2} in result.lines())
    )
    result = go("locks")
    grid.cell(column, result, 0, ("it is listed", lambda: at + "door" in [each["path"] for each in result.lines()]))
    grid.cell(column, go("jobs"), 0)
    script = f'{shlex.join(COPYCAT)} put {at}users locked "$COPYCAT_TOKEN"; exit 5'
    result = grid.run("lock", at + "door", "--", "sh", "-c", script, env={"COPYCAT_MEMBERS": str(place)})
    grid.cell(column, result, 5, finds("the script has written", lambda cc: users(cc).remove("locked") > 0))
    grid.cell(column, go("release", at + "door"), 1)
    if at:
        return
    result = go("backup", f"{tag}.backup")
    grid.cell(
        column, result, 0, ("the size", lambda: result.lines()[0]["size"] == Path(f"{tag}.backup").stat().st_size)
    )
    before = Path(f"{tag}.backup").read_bytes()
    grid.cell(
        twice,
        go("backup", f"{tag}.backup"),
        1,
        ("the file is kept", lambda: before == Path(f"{tag}.backup").read_bytes()),
    )
    result = go("export", "--output", f"{tag}.jsonl")
    grid.cell(
        column, result, 0, ("JSON", result.lines), ("ann is in it", lambda: '"ann"' in Path(f"{tag}.jsonl").read_text())
    )
    grid.cell(twice, go("export", "--output", f"{tag}.jsonl"), 1)
    for each in (column, twice):
        result = go("import", "small.jsonl")
        grid.cell(
            each,
            result,
            0,
            ("JSON", result.lines),
            finds("imported", lambda cc: cc.get("small", blocking.DistributedMap).size() == 3),
        )
    result = go("import", f"{tag}.jsonl")
    grid.cell(twice, result, 1, finds("the queue has no duplicates", lambda cc: mail(cc).size() == 1))
    grid.cell(
        column,
        go("quota", "set", "--path", "q", "--entries", 5),
        0,
        finds("set", lambda cc: len(cc.access.quotas()) == 1),
    )
    grid.cell(column, go("quota", "remove", "--path", "q"), 0, finds("removed", lambda cc: not cc.access.quotas()))
    result = go("status")
    grid.cell(column, result, 3 if "idle" in column else 0, *([] if "idle" in column else [("JSON", result.lines)]))
    if "servers" in column:  # rights need a certificate there: see `permissions`
        grid.cell(column, go("grant", "ann", "read", "--prepare"), 3)
        return
    grid.cell(
        column,
        go("grant", "ann", "read,write", "users", "--prepare"),
        0,
        finds("granted", lambda cc: "ann" in cc.access.show().users),
    )
    result = go("access", "show")
    grid.cell(column, result, 0, ("it is shown", lambda: result.lines()[0]["grants"][0]["user"] == "ann"))
    grid.cell(
        column, go("revoke", "ann", "read,write", "users"), 0, finds("revoked", lambda cc: not cc.access.show().users)
    )
    grid.cell(twice, go("revoke", "ann", "read,write", "users"), 1)
    grid.cell(column, go("user", "revoke", "ann", "4F2A"), 0, finds("revoked", lambda cc: cc.access.show().revoked))
    result = go("access", "log")
    grid.cell(column, result, 0, ("it has acts", lambda: result.lines()[0]["acts"]))


def test_commands_work_on_a_directory(grid):
    with blocking.open("used", shared=True) as cc:
        seed(cc)
        check_every_job(grid, "directory in use", "used", lambda: nullcontext(cc))
        runs = []
        cc.start_periodic("billing", lambda: runs.append(1), every=86400, coalesce=False)
        becomes_true(lambda: '"waiting"' in grid.run("jobs", "used", "--json").out)
        count = len(runs)
        result = grid.run("jobs", "used", "--run", "billing", "--json")
        grid.cell(
            "directory in use",
            result,
            0,
            ("JSON", result.lines),
            ("the job runs", lambda: becomes_true(lambda: len(runs) == count + 1)),
        )
    with blocking.open("idle") as cc:
        seed(cc)
    check_every_job(grid, "idle directory", "idle", lambda: blocking.open("idle"))


def network_commands():
    """One example of every command that calls a cluster, except `lock`, `status`, `watch` and `console`."""
    return [
        ["get", "users", "ann"],
        ["get", "users", "zoe", "--default", "1"],
        ["put", "users", "moved", "1"],
        ["remove", "users", "bob"],
        ["resources"],
        ["queue", "mail"],
        ["jobs"],
        ["locks"],
        ["release", "door"],
        ["grant", "ann", "read", "--prepare"],
        ["revoke", "old", "read"],
        ["access", "show"],
        ["user", "revoke", "ann", "4F2B"],
        ["quota", "set", "--path", "moved", "--entries", "9"],
        ["backup", "old.file", "--force"],
        ["export", "--output", "old.jsonl", "--force"],
        ["import", "other.jsonl"],
        ["member", "promote", "a"],
    ]


def test_commands_work_on_servers_and_through_the_loss_of_members(grid):
    cluster = Cluster(grid, "servers")
    url = f"copycat://{cluster.members}"
    with blocking.open(url) as cc, blocking.open(url + "/orders") as orders:
        seed(cc)
        check_every_job(grid, "three servers", cluster.members, lambda: nullcontext(cc))
        seed(orders)
        check_every_job(grid, "namespace", url, lambda: nullcontext(orders), "orders/")
        for words in (["put", "users", "x", "1"], ["import", "other.jsonl"], ["export"]):
            grid.cell("namespace", grid.run(*words, "--members", url + "/orders"), 2)
        cc.create("users", blocking.DistributedMap).put("bob", 42)
    holder = grid.start(
        "lock",
        "stuck",
        "--members",
        cluster.members,
        "--session-timeout",
        3,
        "--kill-after",
        1,
        "--",
        "sh",
        "-c",
        "touch stuck; exec sleep 60",
    )
    becomes_true(Path("stuck").exists)
    grid.cell(
        "mistyped", grid.run("release", cluster.members, "stuck", 1), 1, ("it is still held", holder.poll() is None)
    )
    result = grid.run("release", cluster.members, "stuck", "--json")
    grid.cell(
        "three servers",
        result,
        0,
        ("JSON", result.lines),
        ("the holder has lost it", lambda: finish(holder).status == 125),
    )
    for words in (["remove", "d"], ["promote", "d"], ["demote", "d"], ["transfer", "d"]):
        grid.cell("mistyped", grid.run("member", *words, "--members", cluster.members, "--timeout", 3), 1)
    leader = cluster.ready()
    other = next(each for each in "abc" if each != leader)
    for column in ("three servers", "three servers, twice"):
        result = grid.run("member", "transfer", other, "--members", cluster.members, "--json")
        grid.cell(column, result, 0, ("it leads", lambda: result.lines()[0]["leader"] == other == cluster.ready()))
    result = grid.run("member", "demote", leader, "--members", cluster.members, "--json")
    grid.cell(
        "three servers",
        result,
        0,
        ("passive", lambda: result.lines()[0]["passive"] == [f"{leader}={cluster.at[leader]}"]),
    )
    result = grid.run("member", "promote", leader, "--members", cluster.members, "--json")
    grid.cell("three servers", result, 0, ("a voter", lambda: not result.lines()[0]["passive"]))
    result = grid.run("server", "--id", "a", "--members", f"a={cluster.at['a']}", "--data", "servers/a")
    grid.cell("three servers, twice", result, 1)
    grid.cell(
        "directory in use",
        grid.run("repair", "servers/a", "--to", "no.backup"),
        1,
        ("no file", lambda: not Path("no.backup").exists()),
    )
    grid.cell("directory in use", grid.run("inspect", "servers/a", "--json"), 0)
    console = grid.start("console", cluster.members, "--port", 0, "--json")
    first = console.stdout.readline()
    console.send_signal(signal.SIGINT)
    grid.cell("three servers", finish(console), 0, ("an address", lambda: json.loads(first)["url"]))

    # The leader is suspended while the commands reach it, and is then killed.
    leader = cluster.ready()
    watch = grid.start("watch", "users", "--members", cluster.members, "--json")
    lock = grid.start(
        "lock",
        "gate",
        "--members",
        cluster.members,
        "--",
        "sh",
        "-c",
        "touch held; while [ ! -e go ]; do sleep 0.1; done",
    )
    becomes_true(Path("held").exists)
    time.sleep(1)
    write_export(
        "items.jsonl",
        [{"resource": "items", "type": "copycat.queue"}, *({"resource": "items", "item": n} for n in range(20000))],
    )
    big = grid.start("import", "items.jsonl", cluster.members)
    becomes_true(lambda: grid.run("get", "items", "--members", cluster.members).out.strip() not in ("", "0"))
    cluster.processes[leader].send_signal(signal.SIGSTOP)
    first = ",".join([cluster.at[leader], *(at for each, at in cluster.at.items() if each != leader)])
    running = [grid.start(*words, "--members", first, "--timeout", 40) for words in network_commands()]
    time.sleep(1)
    cluster.kill(leader)
    for result in map(finish, running):
        grid.cell(
            "leader dies",
            result,
            1 if result.words[0] == "release" else 3 if result.words[0] in ("grant", "revoke", "access", "user") else 0,
        )
    with blocking.open(url) as cc:
        items = cc.get("items", blocking.DistributedQueue[int])
        grid.cell("leader dies", finish(big), 0, ("each item once", lambda: items.size() == 20000))
        cc.delete("items")
        users = cc.get("users", blocking.DistributedMap[str, int])
        is_written = users.get("moved") == 1 and users.get("bob") is None
    Path("go").touch()
    grid.cell("leader dies", finish(lock), 0, ("the other commands have written", is_written))
    watch.send_signal(signal.SIGINT)
    result = finish(watch)
    grid.cell(
        "leader dies",
        result,
        130,
        ("both changes, once", lambda: sorted(each["key"] for each in result.lines()) == ["bob", "moved"]),
    )
    grid.cell("leader dies", grid.run("restore", "old.file", "--check"), 0)
    grid.cell("leader dies", grid.run("status", cluster.members, "--wait", 1), 1)

    alive = [each for each in "abc" if each != leader]
    cluster.kill(alive[0])
    block_until(lambda: grid.run("status", cluster.members, "--timeout", 1).status == 1)
    for words in (["get", "users", "ann"], ["resources"], ["queue", "mail"], ["jobs"], ["locks"]):
        result = grid.run(*words, "--members", cluster.members, "--stale", "--json")
        grid.cell(
            "no quorum, stale",
            result,
            0,
            ("JSON", lambda: result.lines() is not None),
            ("it warns", "alone" in result.err),
        )
    server = cluster.processes[alive[1]]
    server.terminate()
    grid.cell("SIGTERM", finish(server), 0)
    grid.cell(
        "no quorum",
        grid.run("repair", f"servers/{alive[1]}", "--to", "one.backup"),
        1,
        ("no file", lambda: not Path("one.backup").exists()),
    )
    result = grid.run("repair", *(f"servers/{each}" for each in alive), "--to", "two.backup", "--json")
    grid.cell("no quorum", result, 0, ("no losses", lambda: result.lines()[0]["losses"] == []))


def test_rights_and_certificates_that_are_taken_away_are_refused(grid):
    assert grid.run("certificates", "--members", "a,b,c", "--users", "ann,bob", "--directory", "certs").status == 0
    cluster = Cluster(grid, "tls", tls=True)

    def go(user, *words):
        return grid.run(*words, "--members", cluster.members, "--tls", f"certs/{user}.pem", "--timeout", 5, "--json")

    def is_refused(result):
        return (
            "refused, as JSON",
            lambda: json.loads(result.err.splitlines()[-1]) == {"refused": True, "outcome": "not applied"},
        )

    for words in (
        ["put", "users", "k", "1"],
        ["grant", "ann", "read,write", "users", "--prepare"],
        ["grant", "bob", "read", "--prepare"],
        ["access", "on"],
    ):
        grid.cell("TLS", go("admin", *words), 0)
    grid.cell("TLS", go("ann", "put", "users", "k", "2"), 0)
    grid.cell("TLS", go("admin", "revoke", "ann", "write", "users"), 0)
    for words in (
        ["put", "users", "k", "3"],
        ["remove", "users", "k"],
        ["get", "hidden", "k", "--default", "1"],
        ["grant", "ann", "write"],
        ["backup", "ann.backup"],
        ["export"],
        ["import", "small.jsonl"],
        ["member", "remove", "c"],
        ["access", "off"],
        ["quota", "set", "--user", "bob", "--commands", "1"],
    ):
        result = go("ann", *words)
        grid.cell("no right", result, 3, is_refused(result))

    serial = x509.load_pem_x509_certificates(Path("certs/bob.pem").read_bytes())[0].serial_number
    result = go("admin", "user", "revoke", "bbo", f"{serial:X}")
    after = go("bob", "get", "users", "k")
    grid.cell(
        "mistyped",
        result,
        (0, 1),
        ("success only if the certificate is refused", (result.status == 0) == (after.status == 3)),
    )
    result = go("admin", "get", "users", "k")
    grid.cell("no right", result, 0, ("nothing has changed", lambda: result.lines()[0]["value"] == 2))
    grid.cell(
        "no right", grid.run("get", "users", "k", "--default", 1, "--members", cluster.members, "--timeout", 2), 3
    )
    grid.cell("mistyped", go("nobody", "get", "users", "k", "--default", "1"), (1, 2))
    leader = cluster.ready()
    cluster.processes[leader].send_signal(signal.SIGSTOP)
    first = ",".join([cluster.at[leader], *(at for each, at in cluster.at.items() if each != leader)])
    acts = (
        ["revoke", "ann", "read", "users"],
        ["grant", "cy", "read"],
        ["user", "revoke", "cy", "4F2A"],
        ["access", "log"],
    )
    running = [grid.start(*words, "--members", first, *cluster.admin) for words in acts]
    time.sleep(1)
    cluster.kill(leader)
    results = [*map(finish, running)]
    shown = go("admin", "access", "show").lines()[0]
    for result in results:
        grid.cell(
            "leader dies",
            result,
            0,
            (
                "all have taken effect",
                sorted(each["user"] for each in shown["grants"]) == ["bob", "cy"] and "4f2a" in shown["revoked"],
            ),
        )
