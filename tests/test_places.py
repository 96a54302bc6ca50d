"""One text names one place, wherever it is written: in programs, frameworks' settings, commands and servers.

Two places would be two locks of one name.
"""

import os
from pathlib import Path
from urllib.parse import quote

import pytest

from copycat import Storage
from copycat.cli.servers import parse_cluster_location, parse_member_addresses
from copycat.errors import ConfigurationError
from copycat.plugins import Location
from copycat.util.place import DataDirectory, Servers, parse_directory, parse_location
from tests.support.places import (
    DATA,
    FOR_ALL,
    FOR_URLS,
    Place,
    celery_app,
    place_of_members_variable,
    read_setting,
)

pytest.importorskip("copycat.celery")
pytest.importorskip("copycat.limits")


# -- directories -------------------------------------------------------------------------------------------------------

NAMES = ["data", "my data", "100%", "a%20b", "one;two", "a?b", "a#b", "данные", "データ", "émile", "بيانات"]


def spellings(path: str, home: Path) -> dict[str, str]:
    """Each text for a directory below `home`."""
    relative = path.removeprefix(f"{home}/")
    return {
        "path": path,
        "slash": f"{path}/",
        "newline": f"{path}\n",
        "from Windows": f"\ufeff{path}\r\n",
        "spaces": f"  {path} ",
        "home": f"~/{relative}",
        "URL": f"copycat://{quote(path)}",
        "URL, newline": f"copycat://{quote(path)}\n",
    }


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("is_there", [False, True], ids=["new", "there"])
def test_directory_spellings_resolve_identically_at_every_entry_point(
    name: str, is_there: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    path = tmp_path / name
    if is_there:
        path.mkdir()

    for spelling, text in spellings(str(path), tmp_path).items():
        readers = {**FOR_ALL, **(FOR_URLS if "://" in text else {})}
        readers |= {"COPYCAT_MEMBERS": place_of_members_variable} if is_there else {}
        found = {reader: read(text, monkeypatch) for reader, read in readers.items()}
        for kind, file in (("COPYCAT_DATA", None), ("copycat.toml", tmp_path / "copycat.toml")):
            found[kind] = (str(Path(read_setting(DATA, text, monkeypatch, file=file))),)
        assert found == dict.fromkeys(found, (str(path),)), spelling


def test_relative_path_is_accepted_by_open_but_rejected_in_framework_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for text in ("data", "./data", "data\n"):
        assert Path(parse_directory(text)) == Path("data")
        with pytest.raises(ConfigurationError, match="in its own working directory: write an absolute path"):
            Location(text, setting="WHERE")


@pytest.mark.parametrize(
    ("text", "name", "usual"),
    [
        ("~/data", "~/data", "home/data"),
        pytest.param("data\n", "data\n", "data", marks=pytest.mark.posix),  # Windows has no such names
        pytest.param("data ", "data ", "data", marks=pytest.mark.posix),
    ],
)
def test_legacy_directory_with_literal_name_is_used_unless_ambiguous(
    text: str, name: str, usual: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).mkdir(parents=True)

    found = parse_directory(text)
    assert Path(found) == tmp_path / name
    assert parse_directory(found) == found  # also where it is read again

    (tmp_path / usual).mkdir(parents=True)
    with pytest.raises(ConfigurationError, match="several directories match it: write ") as refused:
        parse_directory(text)
    one, other = (eval(each) for each in str(refused.value).partition(": write ")[2].split(" or "))
    assert {Path(parse_directory(one)), Path(parse_directory(other))} == {tmp_path / name, tmp_path / usual}


@pytest.mark.parametrize(
    "text", [":memory:", ":memory:\n", "file::memory:?cache=shared", "copycat://:memory:", "copycat:///:memory:"]
)
def test_name_of_a_database_in_memory_is_refused_everywhere(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    readers = [*FOR_ALL.values(), place_of_members_variable, lambda text, _: read_setting(DATA, text, monkeypatch)]
    readers.append(lambda text, _: Storage(text.strip()))
    for read in [*readers, *(FOR_URLS.values() if text == "copycat:///:memory:" else ())]:
        with pytest.raises(Exception, match=r"call copycat\.open\(\) without an argument"):
            read(text, monkeypatch)


@pytest.mark.posix
@pytest.mark.parametrize("text", [":memory:", "file::memory:?cache=shared", "copycat:///:memory:"])
def test_refusal_of_a_database_in_memory_says_how_to_name_such_a_directory(text: str) -> None:
    with pytest.raises(ConfigurationError) as refused:
        parse_location(text)
    directory = str(refused.value).rpartition("write ")[2].strip("'")
    assert parse_location(directory) == DataDirectory(directory)
    assert Path(directory) == Path(text.removeprefix("copycat://"))


def test_unescaped_url_path_resolves_to_existing_directory(tmp_path: Path) -> None:
    """`f"copycat://{DATA}"` does not escape its path, and CI systems create folders such as `job%2Fmain`."""
    (tmp_path / "job%2Fmain").mkdir()

    assert parse_directory(f"copycat://{tmp_path}/job%2Fmain/data") == f"{tmp_path}/job%2Fmain/data"


@pytest.mark.posix
def test_drive_letters_have_no_meaning_on_posix() -> None:
    assert parse_location("copycat:///C:/data") == DataDirectory("/C:/data", is_shared=True)
    for text in ("copycat://C:/data", "copycat://C:\\data", "copycat://C%3A%5Cdata"):
        with pytest.raises(ConfigurationError, match="names no port"):
            parse_location(text)


# -- servers -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("credentials", ["secret", ":secret", "shop:secret"])
def test_url_with_credentials_is_refused_without_repeating_them(credentials: str) -> None:
    with pytest.raises(ConfigurationError, match="no user or password") as raised:
        parse_location(f"copycat://{credentials}@h1:5001/0")

    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("copycat://h1:5001", ("h1:5001",)),
        ("copycat://h1:5001/", ("h1:5001",)),
        ("copycat://h1:5001\n", ("h1:5001",)),
        ("copycat://h1:5001,h2:5001?leader", ("h1:5001", "h2:5001")),
        ("copycat://a=h1:5001,b=h2:5001", ("h1:5001", "h2:5001")),
        ("copycat://[::1]:5001", ("[::1]:5001",)),
        ("copycat://[::1]:5001,[::2]:5001", ("[::1]:5001", "[::2]:5001")),
        ("copycat://münchen.example:5001", ("münchen.example:5001",)),
        (f"copycat://{'copycat-0.' * 8}svc:5001", (f"{'copycat-0.' * 8}svc:5001",)),
        ("copycat://h1:5001/shop", ("h1:5001", "/shop")),
        ("copycat://h1:5001/my%20shop/?only", ("h1:5001", "/my shop")),
        ("copycat://h1:5001/100%25", ("h1:5001", "/100%")),
        ("copycat://h1:5001/магазин", ("h1:5001", "/магазин")),
    ],
)
def test_server_url_resolves_identically_at_every_entry_point(
    text: str, expected: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = {reader: read(text, monkeypatch) for reader, read in (FOR_ALL | FOR_URLS).items()}
    if expected[-1][0] != "/":
        found["COPYCAT_MEMBERS"] = place_of_members_variable(text, monkeypatch)
        found["COPYCAT_MEMBERS, addresses"] = place_of_members_variable(
            text.removeprefix("copycat://").partition("?")[0].rstrip("/"), monkeypatch
        )
    assert found == dict.fromkeys(found, expected)


@pytest.mark.parametrize(
    ("text", "readings"),
    [
        ("copycat://h1:5001/shop\n", ["copycat://h1:5001/shop'", "copycat://h1:5001/shop%0A"]),
        ("copycat://h1:5001/\n", ["copycat://h1:5001/'", "copycat://h1:5001/%0A"]),
        ("copycat://h1", ["copycat://h1:5001", "copycat:///srv/shop/data"]),
        ("copycat://[::1]", ["copycat://[::1]:5001", "copycat:///srv/shop/data"]),
        ("copycat://fd00::1:5001", ["[fd00::1]:5001", "[fd00::1:5001]:5001"]),
        ("copycat:///srv/data?leader", ["a directory has no options", "%3F"]),
        ("https://h1:5001", ["/srv/data", "copycat://host:5001"]),
    ],
)
def test_ambiguous_target_is_rejected_everywhere_with_both_interpretations(
    text: str, readings: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    readers = {
        **FOR_ALL,
        **(FOR_URLS if text.startswith("copycat:") else {}),
        "COPYCAT_MEMBERS": place_of_members_variable,
    }
    for reader, read in readers.items():
        if reader == "COPYCAT_MEMBERS" and text.endswith("\n"):
            continue  # a command takes the line end off every setting
        with pytest.raises(ConfigurationError) as refused:
            read(text, monkeypatch)
        assert all(each in str(refused.value) for each in readings), (reader, str(refused.value))


@pytest.mark.parametrize(
    ("text", "servers", "directory"),
    [
        ("h1:5001", "copycat://h1:5001", "h1:5001"),
        ("[::1]:5001", "copycat://[::1]:5001", "[::1]:5001"),
        ("::1", "copycat://[::1]:5001", "::1"),
        ("10.0.0.1", "copycat://10.0.0.1:5001", "10.0.0.1"),
        ("copycat:/h1:5001", "copycat://h1:5001", "copycat:/h1:5001"),
        ("copycat:/srv/data", "copycat://srv:5001", "/srv/data"),
    ],
)
def test_address_without_scheme_is_rejected_as_ambiguous(
    text: str, servers: str, directory: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for reader, read in FOR_ALL.items():
        with pytest.raises(ConfigurationError) as refused:
            read(text, monkeypatch)
        assert f"write {servers!r}, for a directory {os.path.abspath(directory)!r}" in str(refused.value), reader


def test_unescaped_semicolon_in_celery_url_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"'two' follows a ;.* write 'copycat://two' .* or %3B for"):
        celery_app(f"copycat://{tmp_path}/one;two").connection().transport  # noqa: B018  # made now


def test_cli_rejects_namespace_in_url_and_suggests_path_prefix() -> None:
    with pytest.raises(ConfigurationError, match="write 'copycat://h1:5001', and begin paths with 'shop/'"):
        parse_member_addresses("copycat://h1:5001/shop")
    assert isinstance(parse_cluster_location("copycat://h1:5001/shop"), Servers)
