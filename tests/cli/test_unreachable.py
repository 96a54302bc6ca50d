"""Tests of the error messages that commands print for unreachable servers."""

import re
from pathlib import Path

import pytest

from copycat.cli.command import EXIT_UNAVAILABLE
from copycat.cli.main import main
from tests.support.command_line import one_member

ADVICE = re.compile(r"(Check the addresses, or r|R)un: copycat status .*")


@pytest.mark.parametrize(
    "command",
    [
        "get users ann --members {server}",
        "put users ann 41 --members {server}",
        "locks --members {server}",
        "status {server}",
        "status a={server}",
        "member remove b --members {server}",
        "member transfer --members {server}",
        "grant orders read --members {server}",
        "backup {server} {directory}/new.backup",
        "export {server} --output {directory}/new.jsonl",
        "import {directory}/old.jsonl {server}",
        "bench --members {server}",
    ],
)
def test_error_names_the_unreachable_address_and_the_reason_exactly_once(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "old.jsonl").write_text("{}\n", encoding="utf-8")
    server = one_member().removeprefix("a=")
    given = command.format(server=server, directory=tmp_path).split()
    patience = [] if given[0] == "bench" else ["--timeout", "0.3"]

    assert main([*given, *patience]) == EXIT_UNAVAILABLE

    said = capsys.readouterr()
    told = ADVICE.sub("", said.out + said.err)
    assert not re.search(r"\b(\w+): \1:", told)
    assert (told.count(server), told.count("connection refused")) == (1, 1), told
