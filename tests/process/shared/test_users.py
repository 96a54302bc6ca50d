"""Tests that users in one Unix group can share a directory, and that other users are denied access.

The users are numeric IDs; no accounts are created.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from copycat.shared.keeping import KEEPER_ENABLED_ENV_VAR
from tests.support.forked import Popen

pytestmark = [
    pytest.mark.posix,
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can be several users"),
]

SHOP, WEB, CELERY, STRANGER, ROOT = 54320, 54321, 54322, 54323, 0

PROGRAM = """
import io, os, sys, tempfile
from contextlib import redirect_stderr, redirect_stdout
from copycat import blocking
from copycat.blocking import DistributedCounter, DistributedLock
from copycat.cli.main import main
from copycat.shared import keeper

def open(directory=sys.argv[1], **options):
    global cc
    cc = blocking.open(directory, shared=True, session_timeout=3600, timeout=120, **options)

def count():
    return cc.create("count", DistributedCounter).add()

def lock():
    global held
    held = cc.create("lock", DistributedLock).lock()

def shell(words):
    with redirect_stderr(io.StringIO()) as said, redirect_stdout(said):
        main(words)
    return " ".join(said.getvalue().split())

with tempfile.TemporaryDirectory() as own:  # loads everything: root may have Python for itself
    import grp
    open(own), count(), lock(), shell(["status", own]), shell(["get", "map", "key", "--members", own]), cc.close()
user, *groups = map(int, sys.argv[2:])
os.setgroups(groups), os.setgid(user), os.setuid(user), os.umask(0o077)
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except Exception as error:
        print(f"{type(error).__name__}: {error}", flush=True)
"""


class User:
    """A process of that user."""

    def __init__(self, data: Path, user: int) -> None:
        command = [sys.executable, "-c", PROGRAM, str(data), str(user), *([] if user == STRANGER else [str(SHOP)])]
        self.process = Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def begin(self, code: str) -> None:
        print(code, file=self.process.stdin, flush=True)

    def do(self, code: str) -> str:
        self.begin(code)
        assert self.process.stdout is not None
        return str(self.process.stdout.readline().strip())

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


Start = Callable[[int], User]
SHARE = f"open(group={SHOP})"


@pytest.fixture
def data() -> Iterator[Path]:
    home = Path(tempfile.mkdtemp(dir="/tmp"))  # where others may go
    home.chmod(0o777)
    yield home / "data"
    shutil.rmtree(home, ignore_errors=True)  # a keeper may still write there


@pytest.fixture
def start(data: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setenv(KEEPER_ENABLED_ENV_VAR, "0")

    def start(user: int) -> User:
        started = User(data, user)
        ends.enter_context(started.process)
        ends.callback(started.kill)
        return started

    with ExitStack() as ends:
        yield start


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("maker", [WEB, ROOT, "an administrator"])
def test_users_in_same_group_take_over_from_each_other_and_release_locks(
    maker: int | str, data: Path, start: Start
) -> None:
    if isinstance(maker, str):
        data.mkdir()
        os.chown(data, ROOT, SHOP)
        data.chmod(0o770)
    holder = start(WEB if isinstance(maker, str) else maker)
    assert holder.do(f"{SHARE}, lock(), count()") == "(None, None, 1)"
    for number, (user, opening) in enumerate([(CELERY, SHARE), (WEB, "open()"), (CELERY, "open()")], 1):
        other = start(user)
        assert other.do(f"{opening}, count()") == f"(None, {2 * number})"
        holder.kill()
        assert other.do("lock(), count()") == f"(None, {2 * number + 1})"
        holder = other


@pytest.mark.long
def test_owner_can_convert_private_directory_to_group_access_while_in_use(start: Start) -> None:
    web, celery = start(WEB), start(CELERY)
    assert web.do("open(), lock(), count()") == "(None, None, 1)"
    assert "each opens it with group=, its owner first" in celery.do(SHARE)
    assert start(WEB).do(f"{SHARE}, cc.close()") == "(None, None)"
    assert celery.do(f"{SHARE}, count()") == "(None, 2)"
    web.kill()
    assert celery.do("lock(), count()") == "(None, 3)"


@pytest.mark.long
def test_keeper_of_one_user_serves_another_user_and_exits_after_last_close(data: Path, start: Start) -> None:
    celery, keeper = start(CELERY), start(WEB)
    assert celery.do(f"{SHARE}, count()") == "(None, 1)"
    keeper.begin("keeper.main(sys.argv[1])")
    while f"pid {keeper.process.pid} " not in (data / "lock").read_text():
        assert keeper.process.poll() is None
        time.sleep(0.01)
    assert celery.do("count(), cc.close()") == "(2, None)"
    assert keeper.process.wait() == 0
    assert {path.stat().st_mode & 0o067 for path in data.rglob("*")} == {0o060}


@pytest.mark.long
def test_user_outside_group_is_denied_access(data: Path, start: Start) -> None:
    assert start(WEB).do(SHARE) == "None"
    stranger = start(STRANGER)
    assert stranger.do(SHARE).startswith(f"ConfigurationError: user {STRANGER} is not in group {SHOP}")
    for opening in ("open()", f"open(group={STRANGER})"):
        assert stranger.do(opening).endswith(f"or add this user to its group, {SHOP}")
    for command in (["status", str(data)], ["get", "map", "key", "--members", str(data)]):
        assert stranger.do(f"shell({command})").endswith(f"or add this user to its group, {SHOP}")
    for name in os.listdir(data):
        assert stranger.do(f"os.stat('{data}/{name}')").startswith("PermissionError")


@pytest.mark.long
def test_group_member_is_denied_access_without_group_option(start: Start) -> None:
    assert start(WEB).do("open()") == "None"
    assert start(CELERY).do("open()").startswith("StorageError: cannot use")
