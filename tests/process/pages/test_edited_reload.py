"""Reloads gunicorn on a shared directory after a harmful edit, as `class-edits.md` describes."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from copycat import blocking
from tests.machines.edits.edit_grid import EDITS, EXPECTED, KINDS, source
from tests.machines.edits.support import PAGE, program

pytestmark = [pytest.mark.long, pytest.mark.posix]

PATIENCE_SECONDS = 100
APPLICATION = """
import pathlib, shop
from copycat import blocking

cc = blocking.open("data", shared=True, resources=[shop.Shop])
handle = cc.create("shop", shop.Shop)
if not handle.touch():
    handle.buy(*shop.arguments())
pathlib.Path("ready").touch()

def app(environ, start_response): ...
"""


@pytest.mark.nightly
def test_reload_with_a_harmful_edit_fails_with_advice_and_keeps_the_data(tmp_path):
    pytest.importorskip("gunicorn")
    edit = EDITS["field renamed"]
    (tmp_path / "site_app.py").write_text(APPLICATION)
    (tmp_path / "shop.py").write_text(source(KINDS["dataclass"], spelling="bare"))
    check = re.search(r"```sh\n(python -c.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)[1]
    check = check.replace("/srv/shop", str(tmp_path))
    (release := tmp_path / "release-2").mkdir()
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    options = {"cwd": tmp_path, "env": os.environ | {"PATH": path}, "stderr": subprocess.PIPE, "text": True}
    command = [
        sys.executable,
        *["-m", "gunicorn", "--bind", "unix:http", "--timeout", "100", "--pid", "gunicorn.pid", "site_app:app"],
    ]

    with subprocess.Popen(command, **options) as server:
        try:
            deadline = time.monotonic() + PATIENCE_SECONDS
            while not (tmp_path / "ready").exists() and server.poll() is None and time.monotonic() < deadline:
                time.sleep(0.05)
            for folder in (tmp_path, release):
                (folder / "shop.py").write_text(source(edit.changes, KINDS["dataclass"], spelling="bare"))
            shutil.copy(tmp_path / "gunicorn.pid", release)
            # In a new release folder, a relative path would check an empty directory, and pass.
            checked = subprocess.run(["sh", "-c", check], check=False, **options | {"cwd": release})
            assert (checked.returncode, server.poll()) == (1, None)

            server.send_signal(signal.SIGHUP)
            _, log = server.communicate(timeout=PATIENCE_SECONDS)
        finally:
            server.terminate()

    assert "Worker failed to boot" in log
    assert all('__renamed__ = {"cents": "amount"}' in each for each in (checked.stderr, log))
    corrected = program(edit.changes, edit.remedy, spelling="bare")
    with blocking.open(tmp_path / "data", shared=True, resources=[corrected.Shop]) as cc:
        assert cc.get("shop", corrected.Shop).show() == EXPECTED
