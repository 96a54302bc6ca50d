"""Situations in which all commands behave alike. A new command or action gets its cells without an edit here."""

# ruff: noqa: B023  # a cell calls its checks at once

import json
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from copycat.cli.main import NAMES
from tests.cli.grid.rows import find_cluster_rows
from tests.cli.grid.support import HUNG_SECONDS, Cluster, finish, remove_leftovers
from tests.support.waiting import block_until

pytestmark = [pytest.mark.long, pytest.mark.nightly, pytest.mark.process, pytest.mark.posix]

ROWS_THAT_ADD = {"put", "import", "lock", "grant", "access off", "access watch", "access on", "quota set"}


def test_every_command_has_help_and_refuses_an_unknown_flag(grid):
    for name in NAMES:
        result = grid.run(name, "--help")
        grid.cell("help", result, 0, ("usage", "usage" in result.out))
        grid.cell("mistyped", grid.run(name, "--no-such-flag"), 2)


def test_no_command_creates_a_mistyped_directory(grid):
    for words in find_cluster_rows("tpyos/").values():
        grid.cell("mistyped directory", grid.run(*words), 2, ("it is not created", not Path("tpyos").exists()))


def test_only_a_command_that_adds_something_begins_an_empty_folder(grid):
    for name in find_cluster_rows(""):
        folder = Path(name.replace(" ", "-"))
        folder.mkdir()
        result = grid.run(*find_cluster_rows(str(folder))[name])
        if name in ROWS_THAT_ADD:
            grid.cell("empty folder", result, 0, ("it has data", os.listdir(folder)))
        else:
            grid.cell("empty folder", result, (1, 2, 3), ("it stays empty", not os.listdir(folder)))


@pytest.mark.parametrize(("survivors", "status_of_status"), [(0, 3), (1, 1)], ids=["nothing listens", "no quorum"])
def test_every_command_reports_an_outage_and_keeps_old_files(grid, survivors, status_of_status):
    cluster = Cluster(grid, "servers")
    leader = cluster.ready()
    for name in sorted("abc", key=lambda each: each == leader)[survivors:]:
        cluster.kill(name)
    block_until(lambda: grid.run("status", cluster.members, "--timeout", 1).status == status_of_status)
    old = Path("small.jsonl").read_text()
    rows = find_cluster_rows(cluster.members, "--timeout=1", "--json")
    del rows["console"], rows["status"]  # the console waits for the cluster
    lock = grid.start(*rows.pop("lock"))  # it tries to connect for 30 s, whatever its --timeout
    with ThreadPoolExecutor(3) as pool:
        for result in pool.map(lambda words: grid.run(*words), rows.values()):
            grid.cell(
                "outage",
                result,
                3,
                ("stdout is empty", not result.out),
                ("stderr ends with JSON", lambda: json.loads(result.err.splitlines()[-1])["refused"] is False),
                ("the old file is whole", Path("small.jsonl").read_text() == old),
            )
    grid.cell("outage", finish(lock), 125, ("the program has not run", not Path("ran").exists()))
    assert not remove_leftovers()


@pytest.mark.parametrize(("number", "statuses"), [(signal.SIGINT, (130, -2)), (signal.SIGTERM, (143, -15))])
def test_signal_ends_every_command_that_waits_for_a_server(grid, number, statuses):
    for name in find_cluster_rows(""):
        with socket.create_server(("127.0.0.1", 0)) as silent:
            silent.settimeout(HUNG_SECONDS)
            process = grid.start(*find_cluster_rows(f"127.0.0.1:{silent.getsockname()[1]}", "--timeout=100")[name])
            with silent.accept()[0]:
                process.send_signal(number)
                result = finish(process)
        grid.cell("signal", result, 0 if name == "console" else statuses, ("no leftovers", not remove_leftovers()))
