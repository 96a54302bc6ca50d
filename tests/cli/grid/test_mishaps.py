"""Mistyped arguments, unusual text, unwritable output and signals."""

# ruff: noqa: B023  # a cell calls its checks at once

import json
import os
import signal
from pathlib import Path
from uuid import UUID, uuid4

import pytest

from copycat import blocking
from tests.cli.grid.support import finish, map_lines, remove_leftovers, seed, write_export
from tests.support.waiting import becomes_true

pytestmark = [pytest.mark.long, pytest.mark.nightly, pytest.mark.process, pytest.mark.posix]


TICKETS = """
from copycat.resource import StateMachine, command


class Tickets(StateMachine):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold
"""


def test_mistyped_command_fails_and_changes_nothing(grid):
    with blocking.open("typos", shared=True) as cc:
        seed(cc)
        grid.run("grant", "ann", "read", "users", "--prepare", "--members", "typos")
        grid.run("quota", "set", "--path", "users", "--entries", 99, "--members", "typos")
        grid.run("backup", "typos", "typos.backup")
        paths = cc.paths()

        def refused(column, *words, statuses=1):
            result = grid.run(*words)
            made = sorted(set(cc.paths()) - set(paths))
            grid.cell(
                column,
                result,
                statuses,
                (f"it creates nothing, but made {made}", not made),
                ("it says why", result.err.strip()),
            )
            for each in made:
                cc.delete(each)

        before = grid.read_state("typos")
        for words in (
            ["get", "usres"],
            ["get", "users", "anm"],
            ["put", "limt", "5"],
            ["remove", "usres", "ann"],
            ["remove", "users", "anm"],
            ["remove", "tags", "rde"],
            ["remove", "cache", "j"],
            ["remove", "mail", "order 8"],
            ["remove", "mail", "3"],
            ["watch", "usres"],
            ["queue", "mial"],
            ["queue", "mail", "--revive", "9"],
            ["jobs", "--run", "biling"],
            ["release", "dor"],
            ["revoke", "anm", "read", "users"],
            ["revoke", "ann", "read", "usres"],
            ["revoke", "ann", "read"],
            ["quota", "remove", "--path", "usres"],
            ["quota", "remove", "--user", "users"],
            ["export", "--names", "usres"],
            ["export", "--type", "mpa"],
            ["import", "smal.jsonl"],
            ["backup", "nowhere/x.backup"],
            ["export", "--output", "nowhere/x.jsonl"],
            ["put", "new", "k", "null"],
            ["put", "users", "k", "1", "--guard", "dor:1"],
            ["put", "new", "k", "1", "--guard", "door:1"],
            ["user", "revoke", "ann", "4G"],
        ):
            refused("mistyped", *words, "--members", "typos")
        refused("mistyped", "grant", "ann", "raed", "--members", "typos", statuses=2)
        for words in (
            ["get", "door"],
            ["get", "news"],
            ["get", "limit", "k"],
            ["get", "door", "--default", "1"],
            ["put", "users", "1"],
            ["put", "limit", "k", "1"],
            ["put", "mail", "k", "1"],
            ["put", "door", "1"],
            ["put", "visits", "x"],
            ["remove", "users"],
            ["remove", "visits"],
            ["remove", "limit", "k"],
            ["remove", "door"],
            ["watch", "mail"],
            ["queue", "users"],
            ["release", "users"],
            ["jobs", "--run", "users"],
            ["import", write_export("clash.jsonl", [*map_lines("a", 1), *map_lines("tags", 1)]), "--replace"],
            ["import", "typos.backup"],
        ):
            refused("wrong type", *words, "--members", "typos")
        refused("wrong type", "lock", "users", "--members", "typos", "--", "true", statuses=125)
        refused("wrong type", "lock", "door", "--limit", "2", "--members", "typos", "--", "true", statuses=125)
        refused("mistyped", "lock", "door", "--members", "typos", "--", "./nihgtly.sh", statuses=127)
        result = grid.run("resources", "typos")
        grid.cell("mistyped", result, 0, ("no mistake has changed the data", before == grid.read_state("typos")))

    Path("tickets.py").write_text(TICKETS)
    for words in (
        ["inspect", "tpyos"],
        ["replay", "tpyos", "--resources", "tickets:Tickets"],
        ["repair", "tpyos", "--to", "x.backup"],
        ["restore", "tpyos", "--data", "tpyos2"],
        ["export", "--backup", "tpyos"],
        ["restore", "small.jsonl", "--data", "tpyos2"],
        ["inspect", "small.jsonl"],
        ["certificates", "--users", "x", "--directory", "tpyos"],
    ):
        grid.cell(
            "mistyped directory",
            grid.run(*words),
            1,
            ("nothing is created", lambda: not [*Path().glob("tpyos*"), *Path().glob("x.backup*")]),
        )


def test_offline_commands_work_and_refuse_to_overwrite(grid):
    Path("tickets.py").write_text(TICKETS)
    with blocking.open("off") as cc:
        seed(cc)
    grid.run("backup", "off", "off.backup")
    for words in (
        ["inspect", "off"],
        ["inspect", "off", "--records"],
        ["inspect", "off", "--at", "end", "--resource", "users"],
        ["inspect", "off.backup"],
        ["replay", "off", "--resources", "tickets:Tickets"],
        ["restore", "off.backup", "--check"],
        ["repair", "off", "--to", "repaired.backup"],
        ["restore", "off.backup", "--data", "restored"],
        ["certificates", "--members", "a", "--directory", "ca"],
    ):
        result = grid.run(*words, "--json")
        grid.cell("works", result, 0, ("JSON", result.lines))
        if words[0] in ("repair", "certificates"):
            grid.cell("works, twice", grid.run(*words), 1)
    grid.cell(
        "works, twice",
        grid.run("restore", "off.backup", "--data", "restored"),
        (0, 1),
        ("the data is equal", lambda: grid.read_state("off") == grid.read_state("restored")),
    )
    grid.cell("works, twice", grid.run("restore", "off.backup", "--data", "off"), 1)
    grid.cell("mistyped", grid.run("inspect", "off", "--at", "end", "--resource", "usres"), 1)
    whole = Path("off.backup").read_bytes()
    for words in (["restore", "-", "--data", "cut"], ["export", "--backup", "-"]):
        grid.cell(
            "cut-off file",
            grid.run(*words, data=whole[:-20]),
            1,
            ("nothing is left", lambda: not Path("cut").exists() and not remove_leftovers()),
        )
    for shell in ("bash", "zsh", "fish"):
        result = grid.run("completion", shell)
        grid.cell("works", result, 0, ("it names the commands", "resources" in result.out))
    result = grid.run("simulate", "--seed", 1, "--seconds", 2)
    grid.cell(
        "works",
        result,
        (0, 1),
        ("1 only for low coverage", result.status == 0 or "coverage" in result.out + result.err),
    )
    for name in ("demo", "bench", "chaos", "simulate"):
        grid.cell("mistyped", grid.run(name, "--seconds", "x"), 2)


def test_command_fails_without_a_traceback_if_its_output_cannot_be_written(grid):
    with blocking.open("out", shared=True) as cc:
        seed(cc)
        grid.run("backup", "out", "out.backup")
        here = ["--members", "out"]
        commands = [
            ["get", "users", *here],
            ["put", "users", "x", "1", *here],
            ["resources", *here],
            ["queue", "mail", *here],
            ["locks", *here],
            ["jobs", *here],
            ["status", *here],
            ["access", "show", *here],
            ["quota", *here],
            ["export", *here],
            ["backup", "-", *here],
            ["import", "small.jsonl", *here],
            ["inspect", "out.backup"],
            ["restore", "out.backup", "--check"],
            ["completion", "bash"],
            ["version"],
        ]
        for words in commands:
            reader, writer = os.pipe()
            os.close(reader)
            grid.cell(
                "closed pipe",
                grid.run(*words, stdout=writer),
                (1, 141, -13),
                ("no leftovers", lambda: not remove_leftovers()),
            )
            os.close(writer)
            if os.path.exists("/dev/full"):
                with open("/dev/full", "wb") as full:
                    result = grid.run(*words, stdout=full)
                grid.cell("full stdout", result, 1, ("it says why", "space" in result.err))


def test_unusual_keys_reach_programs_unchanged(grid):
    odd = [
        "two words",
        "line\nbreak",
        "-dash",
        "--json",
        "ключ é 鍵",
        "007",
        "42",
        "",
        " padded ",
        "a\tb",
        "null",
        "1.10",
    ]
    with blocking.open("texts", shared=True) as cc:
        words, numbers = (
            cc.create("words", blocking.DistributedMap[str, str]),
            cc.create("numbers", blocking.DistributedMap[int, int]),
        )
        tags, mail = cc.create("tags", blocking.DistributedSet[str]), cc.create("mail", blocking.DistributedQueue[str])
        words.put("first", "x")
        numbers.put(1, 1)
        for column, env, some in (("odd text", {}, odd), ("LANG=C", {"LC_ALL": "C", "LANG": "C"}, odd[4:5])):

            def go(name, path, *rest, flags=()):
                return grid.run(name, "--members", "texts", *flags, path, *(["--", *rest] if rest else []), env=env)

            for text in some:
                grid.cell(
                    column,
                    go("put", "words", text, text, flags=["--text"]),
                    0,
                    ("Python reads it", lambda: words.get(text) == text),
                )
                words.put(text, text + "!")
                result = go("get", "words", text)
                grid.cell(column, result, 0, ("the shell reads it", result.out == text + "!\n"))
                grid.cell(column, go("remove", "words", text), 0, ("it is gone", lambda: words.get(text) is None))
            for text in some[2:8] or some:
                grid.cell(
                    column,
                    go("put", "tags", text, flags=["--text"]),
                    0,
                    ("Python finds it", lambda: tags.contains(text)),
                )
                mail.put("x", id=text)
                grid.cell(column, go("remove", "mail", text), 0, ("cancelled", lambda: mail.size() == 0))
            for text in some:
                words.put(text, "v")
            result = go("get", "words", flags=["--json"])
            grid.cell(column, result, 0, ("all keys", lambda: set(some) <= {each["key"] for each in result.lines()}))
            result = go("get", "words")
            grid.cell(column, result, 0, ("a line for each key", lambda: result.out.count("\n") == words.size()))
            result = grid.run("export", "texts", env=env)
            grid.cell(
                column, result, 0, ("all keys", lambda: set(some) <= {each.get("key") for each in result.lines()})
            )
        ids, known, new = cc.create("ids", blocking.DistributedSet[UUID]), uuid4(), uuid4()
        ids.add(known)
        result = grid.run("put", "ids", json.dumps({"$uuid": str(new)}), "--members", "texts")
        grid.cell("typed keys", result, 0, ("Python finds it", lambda: ids.remove(new)))
        result = grid.run("put", "ids", new, "--members", "texts")
        grid.cell(
            "typed keys",
            result,
            (0, 1, 2),
            ("success only if Python finds it", lambda: (result.status == 0) == ids.contains(new)),
        )
        result = grid.run("put", "numbers", "007", "7", "--members", "texts")
        grid.cell("typed keys", result, (0, 1, 2), ("Python can still list the map", lambda: dict(numbers.items())))
        cc.create("zero", blocking.DistributedCounter).set(0, ttl=1000)
        result = grid.run("export", "texts")
        grid.cell(
            "lifetimes",
            result,
            0,
            (
                "only the counter may expire",
                lambda: {each["resource"] for each in result.lines() if "ttl_ms" in each} <= {"zero"},
            ),
        )
        words.put("-dash", "v")
        result = grid.run("get", "--members", "texts", "--", "words", "-dash")
        grid.cell("odd text", result, 0, ("-- may stand before all arguments", result.out == "v\n"))
        grid.cell(
            "odd text",
            grid.run("put", "numbers", "42", "7", "--members", "texts"),
            0,
            ("a number", lambda: numbers.get(42) == 7),
        )
        result = grid.run("put", "words", "file", "-", "--text", "--members", "texts", data="é\r\n2\n".encode())
        grid.cell("odd text", result, 0, ("unchanged", lambda: words.get("file") == "é\r\n2\n"))
        grid.cell("odd text", grid.run("put", "words", "file", "-", "--members", "texts", data=b"\xff\xfe"), 1)
        grid.cell(
            "odd text",
            grid.run("put", "é b/c", "k", "1", "--members", "texts"),
            0,
            ("Python finds it", lambda: cc.get("é b/c", blocking.DistributedMap).get("k") == 1),
        )


def test_interrupted_command_leaves_data_whole_and_says_how_to_continue(grid):
    write_export("big.jsonl", map_lines("big", 10000, "v" * 1900))
    with blocking.open("big", shared=True) as cc:
        grid.cell("works", grid.run("import", "big.jsonl", "big"), 0)
        grid.run("backup", "big", "big.backup")
        door = cc.create("door", blocking.DistributedLock)
        for column, number, statuses in (
            ("Ctrl-C", signal.SIGINT, (130, -2)),
            ("SIGTERM", signal.SIGTERM, (130, 143, -15)),
        ):

            def interrupt(words, when):
                process = grid.start(*words)
                becomes_true(lambda: process.poll() is not None or when())
                is_midway = process.poll() is None
                process.send_signal(number)
                return finish(process), (0, *statuses) if not is_midway else statuses

            for words, name in (
                (["backup", "big", "kept", "--force"], "kept"),
                (["export", "big", "--output", "kept", "--force"], "kept"),
            ):
                Path(name).write_text("old")
                result, allowed = interrupt(words, Path(f"{name}.part").exists)
                is_old = Path(name).read_bytes() == b"old"
                left = remove_leftovers()
                grid.cell(
                    column,
                    result,
                    allowed if is_old else (0, *allowed),
                    ("the file is old or whole", is_old or Path(name).stat().st_size > 18e6),
                    (f"no copy of the data is left, but there is {left}", not left),
                )
            name = f"items{number}"
            write_export(
                "items.jsonl",
                [{"resource": name, "type": "copycat.queue"}, *({"resource": name, "item": n} for n in range(30000))],
            )
            items = cc.create(name, blocking.DistributedQueue[int])
            result, allowed = interrupt(["import", "items.jsonl", "big"], items.size)
            grid.cell(
                column, result, allowed, ("it says how to continue", result.status == 0 or "--replace" in result.err)
            )
            cc.delete(name)
            target = Path(f"restored{number}")
            words = ["restore", "big.backup", "--data", target]
            result, allowed = interrupt(words, lambda: any(target.rglob("*")))
            grid.cell(
                column,
                result,
                (0, *allowed),
                (
                    "a second run completes it",
                    lambda: (
                        grid.run(*words).status == 0 and grid.run("get", "big", "k7", "--members", target).status == 0
                    ),
                ),
            )
            remove_leftovers()
            marker = Path(f"running{number}")
            result, _ = interrupt(
                ["lock", "door", "--members", "big", "--", "sh", "-c", f"touch {marker}; exec sleep 30"], marker.exists
            )
            grid.cell(
                column,
                result,
                -number,
                (
                    "the lock is free",
                    lambda: grid.run("lock", "door", "--members", "big", "--timeout", 0, "--", "true").status == 0,
                ),
            )
            with door.hold():
                result, _ = interrupt(
                    ["lock", "door", "--members", "big", "--", "touch", "ran"],
                    lambda: grid.run("locks", "big", "--json").lines()[0]["waiting"],
                )
            grid.cell(column, result, -number, ("the program has not run", not Path("ran").exists()))
            folder = Path(f"every{number}")
            result, _ = interrupt(["backup", "big", folder, "--every", "1h"], lambda: any(folder.glob("*")))
            grid.cell(column, result, 0, ("no partial file", not [*folder.glob("*.part")]))
