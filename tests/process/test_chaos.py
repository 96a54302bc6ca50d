"""End-to-end tests of `copycat chaos`, from its arguments to its verdict on Copycat's guarantees."""

import json
import re
from pathlib import Path

import pytest

from copycat.testing.history import read
from tests.support.command_line import copycat, finish, servers_in, start
from tests.support.waiting import block_until

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.slow, pytest.mark.long]


@pytest.mark.nightly
def test_short_chaos_run_passes_and_writes_history_verdict_and_timeline(tmp_path: Path) -> None:
    out = tmp_path / "out"

    done = copycat(
        "chaos", "--seconds", "3", "--faults", "kill,pause,network", "--clients", "3", "--json", "--out", str(out)
    )

    assert done.returncode == 0, done.stdout + done.stderr
    verdict = json.loads(done.stdout)
    assert verdict["ok"], verdict
    assert verdict["problems"] == []
    assert all(check["ok"] and check["checked"] > 0 for check in verdict["checks"]), verdict["checks"]
    assert verdict["checks"][-1]["name"] == "members: equal"
    came = {name.partition(":")[0] for name in verdict["faults"]}
    assert came
    assert came <= {"kill", "pause", "network"}
    history = read(out / "history.jsonl")
    assert history.counts()["ok"] == verdict["operations"]["ok"] > 100
    assert json.loads((out / "verdict.json").read_text())["operations"] == verdict["operations"]
    assert re.search("<svg.*</svg>", (out / "timeline.html").read_text(), re.DOTALL)
    assert servers_in(out) == []


def test_terminated_chaos_run_leaves_no_server_processes(tmp_path: Path) -> None:
    out = tmp_path / "out"
    process = start("chaos", "--seconds", "60", "--faults", "pause", "--clients", "1", "--out", str(out))
    try:
        block_until(lambda: len(servers_in(out)) == 3)
        process.terminate()

        assert process.wait() == 130
        assert servers_in(out) == []
    finally:
        finish(process)


@pytest.mark.parametrize(
    ("arguments", "what"),
    [
        (["--faults", "flood"], "'flood' is not one of kill, pause, partition, network, disk, clock, client"),
        (["--members", "10"], "at most 9"),
        (["--out", "/dev/null"], "/dev/null cannot be used"),
    ],
)
def test_invalid_chaos_arguments_exit_with_usage_error(arguments: list[str], what: str) -> None:
    done = copycat("chaos", *arguments)

    assert done.returncode == 2
    assert what in done.stderr
