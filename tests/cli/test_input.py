"""What commands do with an empty folder, with files in the wrong form, with unusual arguments, and at SIGTERM."""

import gzip
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from copycat import blocking
from copycat.cli.main import main
from copycat.errors import ConfigurationError
from copycat.raft.protocol.members import parse_members, parse_servers
from tests.support.command_line import COPYCAT

KEY = "-é\x9b\u202e"


@pytest.fixture(autouse=True)
def work_in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("empty").mkdir()


@pytest.fixture
def backup() -> Path:
    with blocking.open("data") as cc:
        cc.create("users", blocking.DistributedMap[str, int]).put(KEY, 41)
    assert main(["backup", "data", "users.backup"]) == 0
    return Path("users.backup")


@pytest.mark.parametrize(
    "words", ["get users", "resources", "quota", "remove users ann", "put limit 1", "put users ann null", "import cut"]
)
def test_command_that_adds_nothing_leaves_an_empty_folder_empty(words: str) -> None:
    Path("cut").write_text('{"copycat":"export","format":1}\n')

    assert main([*words.split(), "--members", "empty"]) == 1
    assert not [*Path("empty").iterdir()]


def test_default_applies_in_an_empty_folder(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["get", "config", "limit", "--default", "100", "--members", "empty"]) == 0

    out, error = capsys.readouterr()
    assert out == "100\n"
    assert "whether its volume is mounted" in error
    assert not [*Path("empty").iterdir()]


@pytest.mark.slow
def test_put_begins_an_empty_folder_and_two_dashes_protect_its_key(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["put", "--members", "empty", "--", "users", "--json", "41"]) == 0
    assert main(["get", "--members", "empty", "--", "users", "--json"]) == 0
    assert capsys.readouterr().out == "--json: 41\n41\n"


@pytest.mark.slow
def test_two_dashes_end_an_option_whose_value_is_optional(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["put", "--members", "empty", "users", "ann", "41"]) == 0
    assert main(["inspect", "--records", "--", "empty"]) == 0
    assert "1: INITIALIZE" in capsys.readouterr().out


@pytest.mark.slow
def test_error_for_a_compressed_backup_names_the_expected_form(
    backup: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("packed").write_bytes(gzip.compress(backup.read_bytes()))
    for words in ("restore packed --data empty", "inspect packed", "export --backup packed"):
        assert main(words.split()) == 1
        said = "".join(capsys.readouterr())
        assert "gunzip -c" in said
        assert "another backup" not in said


@pytest.mark.slow
def test_export_escapes_unprintable_text_only_for_a_terminal(
    backup: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    capsys.readouterr()
    assert main(["export", "--backup", str(backup)]) == 0
    piped = capsys.readouterr().out
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert main(["export", "--backup", str(backup)]) == 0
    shown = capsys.readouterr().out

    assert KEY in piped
    assert r"-é\u009b\u202e" in shown
    assert [*map(json.loads, shown.splitlines())] == [*map(json.loads, piped.splitlines())]


@pytest.mark.parametrize("text", ["a=h:1\nb=h:2\n", "\ufeffa=h:1\r\n\r\nb=h:2\r\n", "  a=h:1,\n  b=h:2,\n"])
def test_members_may_be_listed_on_several_lines(text: str) -> None:
    assert parse_members(text) == parse_servers(text) == parse_members("a=h:1,b=h:2")


@pytest.mark.parametrize(
    "text", ["h:1 h:2", "h:1;h:2", "h:1\n#h:2", "# production\nh:1", "- h:1\n- h:2", "\udcff\udcfeh:1"]
)
def test_other_separators_comments_and_encodings_among_members_are_refused(text: str) -> None:
    with pytest.raises(ConfigurationError, match="separate members with commas or line breaks"):
        parse_servers(text)


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.posix
@pytest.mark.parametrize("on_sigint", [signal.SIG_DFL, signal.SIG_IGN], ids=["foreground", "background"])
def test_export_cleans_up_after_sigterm_and_dies_of_it(on_sigint: signal.Handlers) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(100)
        with (
            subprocess.Popen(
                [*COPYCAT, "export", f"127.0.0.1:{silent.getsockname()[1]}"],
                env={**os.environ, "TMPDIR": os.path.abspath("empty")},
                stderr=subprocess.PIPE,
                preexec_fn=lambda: signal.signal(signal.SIGINT, on_sigint),
            ) as process,
            silent.accept()[0],
        ):
            assert os.listdir("empty")
            process.terminate()
            _, error = process.communicate()

    assert (process.returncode, error, os.listdir("empty")) == (-signal.SIGTERM, b"", [])
