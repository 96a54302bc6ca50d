"""`copycat certificates`: what it writes, and what it refuses to do."""

import json
import os
import re
import stat
import sys
from pathlib import Path

import pytest

from copycat.cli.authority import read_certificate_host
from copycat.cli.main import main
from copycat.io.transport.tls import Credentials
from tests.platforms import WINDOWS

MEMBERS = ("--members", "a,b,c")


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COPYCAT_MEMBERS", "x=10.0.0.1:5001")  # of servers: of no concern here
    return tmp_path / "certificates"


def make(*arguments: str) -> int:
    """The exit status."""
    try:
        return main(["certificates", *arguments])
    except SystemExit as exit:
        return int(exit.code or 0)


@pytest.mark.slow
def test_each_member_and_user_gets_a_certificate_file_with_mode_600(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert make("--members", "a=10.0.0.1:5001,b", "--users", "orders", "--json") == 0

    told = json.loads(capsys.readouterr().out)["files"]
    assert told == {
        str(Path("certificates/a.pem")): "member a",
        str(Path("certificates/b.pem")): "member b",
        str(Path("certificates/orders.pem")): "user orders",
        str(Path("certificates/admin.pem")): "user admin",
    }
    for file, whose in told.items():
        role, name = whose.split()
        assert str(Credentials(file).contexts.principal) == f"{role} {name!r}"
    if not WINDOWS:  # which has ACLs instead
        assert {stat.S_IMODE(file.stat().st_mode) for file in directory.iterdir()} == {0o600}
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700


def test_command_announces_when_it_creates_a_new_ca(capsys: pytest.CaptureFixture[str]) -> None:
    for arguments, is_new in (MEMBERS, True), (("--members", "d"), False):
        assert make(*arguments) == 0
        assert ("The CA in certificates is new" in capsys.readouterr().out) is is_new


def test_hint_for_a_replacement_certificate_uses_the_original_member_id(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert make(*MEMBERS) == 0
    assert make("--members", "b.2,10.0.0.2") == 0
    told = capsys.readouterr().out
    assert "copycat server --id b --renew --tls b.2.pem ..." in told
    assert "copycat server --id 10.0.0.2 --tls 10.0.0.2.pem ..." in told


def test_existing_certificate_is_overwritten_only_with_renew(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert make(*MEMBERS) == 0
    before = {file: file.read_bytes() for file in directory.iterdir()}

    assert make("--members", "d,b") == 1
    assert f"certificates{os.sep}b.pem already exists: leave it out, or give --renew" in capsys.readouterr().err
    assert make("--members", "a,d", "--renew") == 1
    assert f"certificates{os.sep}d.pem does not exist: leave out --renew" in capsys.readouterr().err
    assert {file: file.read_bytes() for file in directory.iterdir()} == before

    assert make("--members", "b", "--renew") == 0
    assert {file.name for file, text in before.items() if file.read_bytes() != text} == {"b.pem"}
    assert make("--users", "late") == 0
    assert str(Credentials(directory / "late.pem").contexts.principal) == "user 'late'"


@pytest.mark.slow
def test_member_certificate_contains_the_host_and_keeps_the_host_on_renewal(directory: Path) -> None:
    assert make("--members", "a=10.0.0.1:5001,b=[::1]:5001,c=c.example:5001,d") == 0
    assert make("--members", "a,b,c=new.example:5001,d", "--renew") == 0

    hosts = {name: read_certificate_host(directory / f"{name}.pem") for name in "abcd"}
    assert hosts == {"a": "10.0.0.1", "b": "::1", "c": "new.example", "d": ""}
    assert str(Credentials(directory / "a.pem").contexts.principal) == "member 'a'"


def test_replacement_certificate_inherits_the_host_unless_a_new_host_is_given(directory: Path) -> None:
    assert make("--members", "a=10.0.0.1:5001,b=10.0.0.2:5001,c") == 0
    assert make("--members", "a.2,b.2=10.0.0.9:5001,c.2,d.2") == 0

    assert [read_certificate_host(directory / f"{name}.2.pem") for name in "abcd"] == ["10.0.0.1", "10.0.0.9", "", ""]


def test_host_is_idna_encoded_and_an_invalid_host_writes_no_files(directory: Path) -> None:
    assert make("--members", f"a={'ü' * 70}.example:5001") == 1
    assert not directory.exists()

    assert make("--members", "a=bücher.example:5001") == 0
    assert read_certificate_host(directory / "a.pem") == "xn--bcher-kva.example"
    assert (directory / "admin.pem").exists()


def test_damaged_certificate_is_reported_before_any_certificate_is_renewed(
    directory: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert make(*MEMBERS) == 0
    (directory / "b.pem").write_text("nothing of a certificate")
    before = {file: file.read_bytes() for file in directory.iterdir()}

    assert make("--members", "a,b", "--renew") == 1
    assert (
        f"certificates{os.sep}b.pem is damaged: remove it, and create it again without --renew"
        in capsys.readouterr().err
    )
    assert {file: file.read_bytes() for file in directory.iterdir()} == before


def test_failure_to_create_the_directory_is_reported(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory.write_text("a file")
    assert make(*MEMBERS, "--directory", "certificates/new") == 1
    reason = ".+" if WINDOWS else "Not a directory"
    assert re.search(rf"certificates.new cannot be created: {reason}; name another", capsys.readouterr().err)


@pytest.mark.parametrize("arguments", [("--users", "orders"), (*MEMBERS, "--renew")], ids=["users alone", "renewal"])
def test_command_refuses_to_create_a_new_ca_by_accident(
    directory: Path, arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    assert make(*arguments) == 1
    assert (
        "there is no CA in certificates: run this where you created the other certificates" in capsys.readouterr().err
    )
    assert not directory.exists()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ((), "name the members or users that need a certificate"),
        (("--members", "a,../b"), "'../b' is invalid"),
        (("--members", "a,b", "--users", "b"), "b is a member and a user"),
    ],
)
def test_invalid_member_or_user_name_is_a_usage_error(
    arguments: tuple[str, ...], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert make(*arguments) == 2
    assert words in capsys.readouterr().err


def test_invalid_or_unreadable_ca_is_reported(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert make(*MEMBERS) == 0
    for file, text, words in (
        ("ca.key", "nothing", "certificates has no usable CA"),
        ("ca.key", (directory / "a.pem").read_text(), "certificates: ca.key is not the key of ca.crt"),
        ("ca.crt", None, "ca.crt cannot be read: No such file"),
    ):
        (directory / file).unlink()
        if text is not None:
            (directory / file).write_text(text)
        assert make("--users", "orders") == 1
        assert words in capsys.readouterr().err


def test_missing_cryptography_package_prints_an_install_hint(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in [name for name in sys.modules if name.startswith("cryptography")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.delitem(sys.modules, "copycat.cli.authority", raising=False)
    monkeypatch.setitem(sys.modules, "cryptography", None)

    assert make(*MEMBERS) == 1
    assert "needs the package cryptography: install Copycat with its extra [certificates]" in capsys.readouterr().err
