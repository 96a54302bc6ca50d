"""Tests of the error messages that commands print for unreachable servers."""

import re
from pathlib import Path

import pytest

from copycat.cli.command import NO_ANSWER
from copycat.cli.main import main
from tests.cli.support import one_member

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
def test_an_address_is_named_once_with_the_reason(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "old.jsonl").write_text("{}\n", encoding="utf-8")
    server = one_member().removeprefix("a=")
    given = command.format(server=server, directory=tmp_path).split()
    patience = [] if given[0] == "bench" else ["--timeout", "0.3"]

    assert main([*given, *patience]) == NO_ANSWER

    said = capsys.readouterr()
    told = ADVICE.sub("", said.out + said.err)
    assert not re.search(r"\b(\w+): \1:", told)
    assert (told.count(server), told.count("connection refused")) == (1, 1), told
