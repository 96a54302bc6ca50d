"""Tests that scripts can tell a refusal from an outage, and that the help says so."""

import json
import re
import subprocess

import pytest

from copycat.cli import shell
from copycat.cli.main import NAMES, load, main
from copycat.errors import (
    AuthenticationError,
    CommandTimeoutError,
    ConnectError,
    CopycatError,
    OverloadedError,
    PermissionDeniedError,
)
from tests.support.repository import ROOT

DOCS = ROOT / "docs"


@pytest.mark.parametrize(
    ("error", "is_refused", "outcome"),
    [
        (PermissionDeniedError, True, "not applied"),
        (AuthenticationError, True, "not applied"),
        (OverloadedError, True, "not applied"),
        (ConnectError, False, "not applied"),
        (CommandTimeoutError, False, "unknown"),
    ],
)
@pytest.mark.posix
def test_documented_script_tells_a_refusal_from_an_outage(
    error: type[CopycatError],
    is_refused: bool,
    outcome: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise error("the reason")

    monkeypatch.setattr(shell, "run_in_session", fail)
    assert main(["put", "config", "limit", "100", "--json"]) == 3
    out, stderr = capsys.readouterr()
    message, facts = stderr.splitlines()
    assert (out, message) == ("", "copycat put: the reason")
    assert json.loads(facts) == {"refused": is_refused, "outcome": outcome}

    (script,) = re.findall(r"```sh\n(.*?)```", (DOCS / "how-to/use-the-shell.md").read_text(encoding="utf-8"), re.S)
    fake = 'copycat() { echo "$STDERR" >&2; return 3; }\n'
    done = subprocess.run(["/bin/sh", "-c", fake + script], env={"STDERR": stderr}, capture_output=True, text=True)
    assert done.stdout.startswith("refused" if is_refused else "no answer")
    assert done.returncode == 1


def test_help_of_every_command_with_status_3_mentions_refusals() -> None:
    meanings = [each for name in NAMES for each in re.findall(r";\s3\s([^;.]*)", load(name).epilog)]
    assert len(meanings) > 15
    assert [each for each in meanings if "refuse" not in each] == []
