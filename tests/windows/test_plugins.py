"""Tests of Windows paths in every setting that names a place, and of real Celery and Django processes on Windows."""

import os
import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final, Self
from urllib.parse import quote
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import psutil
import pytest
from django.test import override_settings

from copycat.django.apps import check_locations
from copycat.errors import ConfigurationError
from copycat.plugins import Location
from copycat.testing.processes import clean_environment, free_ports
from copycat.util.place import DataDirectory, Servers, parse_directory, parse_location
from copycat.util.waiting import Backoff
from tests.django.support import configure_django
from tests.support.places import DATA, FOR_ALL, FOR_URLS, celery_app, place_of_members_variable, read_setting
from tests.support.repository import ROOT

pytestmark = pytest.mark.windows

EXAMPLES: Final = ROOT / "examples"

# -- paths -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["my data", "100% #1", "данные"])
@pytest.mark.parametrize("exists", [False, True], ids=["new", "existing"])
def test_path_with_drive_names_one_directory_in_every_setting(
    name: str, exists: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    path = tmp_path / "shop" / name
    if exists:
        path.mkdir(parents=True)
    paths = [str(path), path.as_posix()]
    urls = [f"copycat://{slash}{write(each)}" for slash in ("", "/") for each in paths for write in (str, quote)]

    for text in [*paths, *urls, f"{urls[0]}\r\n", f"{path}\\", f"~\\shop\\{name}"]:
        readers = FOR_ALL | (FOR_URLS if "://" in text else {})
        readers |= (
            {"COPYCAT_MEMBERS": place_of_members_variable} if exists else {}
        )  # commands refuse a missing directory, as on Linux
        found = {reader: read(text, monkeypatch) for reader, read in readers.items()}
        found["COPYCAT_DATA"] = (str(Path(read_setting(DATA, text, monkeypatch))),)
        assert found == dict.fromkeys(found, (str(path),)), text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("copycat://c:5001", Servers("c:5001")),
        ("copycat://c:5001/shop?tls=C:\\keys\\a.pem", Servers("c:5001", "shop", tls="C:\\keys\\a.pem")),
        ("copycat://[::1]:5001", Servers("[::1]:5001")),
        ("copycat://c:/5001", DataDirectory("c:/5001", is_shared=True)),
        ("C://data", DataDirectory("C://data")),
        (r"copycat://\\?\C:\data", DataDirectory(r"\\?\C:\data", is_shared=True)),
        (r"\\host\share\data", DataDirectory(r"\\host\share\data")),
        (r"copycat://\\host\share\data", DataDirectory(r"\\host\share\data", is_shared=True)),
        (r"copycat:///\\host\share\data", DataDirectory(r"\\host\share\data", is_shared=True)),
        ("copycat:////host/share/data", DataDirectory("//host/share/data", is_shared=True)),
    ],
)
def test_drives_and_shares_are_told_apart_from_addresses(
    text: str, expected: DataDirectory | Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        for name in ("exists", "isdir"):  # which would contact the host of a UNC path
            patch.setattr(os.path, name, lambda _: False)
        found = parse_location(text)

    assert found == expected


@pytest.mark.parametrize(
    ("where", "advice"),
    [
        ("c:5001", "write 'copycat://c:5001'"),
        (Path("copycat://h1:5001"), "write 'copycat://h1:5001'"),
        (Path("copycat:///C:/data"), r"for a directory 'C:\\data'"),
        ("C:data", "write an absolute path"),
        ("copycat:///srv/data", "write an absolute path"),  # it is on the drive of the working directory
    ],
)
def test_ambiguous_setting_is_refused_with_advice(where: str | Path, advice: str) -> None:
    with pytest.raises(ConfigurationError, match=re.escape(advice)):
        Location(where, setting="WHERE")


def test_unexpanded_home_before_a_backslash_causes_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "~" / tmp_path.name).mkdir(parents=True)

    parse_directory(f"~\\{tmp_path.name}")

    assert "begins with ~, which was not expanded" in caplog.text


def test_spellings_that_differ_in_case_share_one_copycat(tmp_path: Path) -> None:
    first = Location(tmp_path / "Data", setting="FIRST")
    second = Location(f"copycat://{tmp_path.as_posix().swapcase()}/dATA", setting="SECOND")

    assert first.copycat is second.copycat
    first.copycat.close()


def test_django_check_reports_a_missing_drive() -> None:
    configure_django()
    drive = next(letter for letter in "QRSTUV" if not os.path.exists(f"{letter}:\\"))

    with override_settings(COPYCAT=f"{drive}:\\data"):
        assert [each.id for each in check_locations()] == ["copycat.E002"]


# -- processes ---------------------------------------------------------------------------------------------------------


class Program:
    """A Python process whose output goes to a file, because an unread pipe would block it."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        with NamedTemporaryFile(dir=folder, suffix=".log", delete=False) as log:
            self._log = Path(log.name)
            environment = clean_environment() | {"PYTHONUNBUFFERED": "1"}  # unlike -u, this reaches its children too
            command = [sys.executable, *arguments]
            self.process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def wait_for(self, pattern: str, count: int = 1) -> str:
        """Wait until `pattern` has matched the output `count` times, and return the last of these matches."""
        pauses = Backoff(0.05)
        while len(found := re.findall(pattern, output := self._log.read_text(errors="replace"))) < count:
            assert self.process.poll() is None, output
            pauses.sleep_blocking()
        return str(found[count - 1])


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (folder := tmp_path / "my shop é").mkdir()
    return folder


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(600)
def test_celery_beat_and_both_pools_work_and_survive_a_killed_worker(folder: Path) -> None:
    shutil.copy(EXAMPLES / "with_celery.py", folder)
    celery = partial(Program, folder, "-m", "celery", "--app", "with_celery")
    app = celery_app(f"copycat://{folder / 'data'}")
    app.conf.broker_transport_options = {"socket_timeout": 300}  # a takeover on a busy machine is no outage

    with celery("worker", "--pool", "solo", "--loglevel", "info") as solo:
        solo.wait_for("ready")  # so this worker serves the directory until it is killed
        assert app.send_task("with_celery.add", (1, 2)).get() == 3

    results = [app.send_task("with_celery.add", (number, 1)) for number in range(20)]
    with (
        celery("worker", "--pool", "threads", "--concurrency", "2") as threads,
        celery("beat", "--scheduler", "copycat.celery.Scheduler"),
    ):
        assert [result.get() for result in results] == list(range(1, 21))
        threads.wait_for(r"worker \d+ reports")


MANAGE: Final = """
import os, sys
import site_settings
from django.core.cache import cache
from django.core.management import execute_from_command_line
cache.get("visits")  # so the reloader's parent serves the directory
print("process", os.getpid())
execute_from_command_line(["manage.py", "runserver", sys.argv[1]])
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(600)
def test_django_cache_and_sessions_survive_a_reload_of_runserver(folder: Path) -> None:
    text = (EXAMPLES / "with_django_cache.py").read_text(encoding="utf-8")
    text = text.replace("ALLOWED_HOSTS=", 'SECRET_KEY="test", ALLOWED_HOSTS=')
    (settings := folder / "site_settings.py").write_text(text, encoding="utf-8")
    (folder / "manage.py").write_text(MANAGE, encoding="utf-8")
    (port,) = free_ports(1)
    browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())

    def visit() -> bytes:
        with browser.open(f"http://127.0.0.1:{port}/") as response:
            return bytes(response.read())

    with Program(folder, "manage.py", f"127.0.0.1:{port}") as parent:
        try:
            parent.wait_for("Quit the server")
            assert visit() == b"1 of 1 visits are yours\n"
            child = int(parent.wait_for(r"process (\d+)\s", count=2))

            settings.write_text(text.replace("are yours", "are still yours"), encoding="utf-8")
            pauses = Backoff(0.2)
            while psutil.pid_exists(child):
                settings.touch()  # again, because the reloader may not have seen the old file yet
                pauses.sleep_blocking()

            parent.wait_for("Quit the server", count=2)
            assert visit() == b"2 of 2 visits are still yours\n"
        finally:
            for each in psutil.Process(parent.process.pid).children(recursive=True):
                each.kill()
