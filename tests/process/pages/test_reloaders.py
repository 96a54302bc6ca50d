"""The programs of "Run something on one worker only" under development servers: after an edit, the edited job runs."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from copycat import blocking
from copycat.blocking import DistributedLeaderElection
from copycat.coordination import Term, election
from copycat.errors import LeadershipLostError
from copycat.testing.processes import clean_environment
from copycat.util import waiting
from tests.support.repository import ROOT

EXAMPLES = ROOT / "examples"
RUNSERVER = """
import sys, django.conf, django.core.management
django.conf.settings.configure(ROOT_URLCONF="program", WSGI_APPLICATION="program.application", DEBUG=True)
django.core.management.execute_from_command_line(["manage.py", "runserver", "127.0.0.1:0", "--skip-checks"])
"""
SERVERS = {
    "flask": ("with_flask.py", ["program.py"]),
    "django": ("with_django.py", ["manage.py"]),
    "uvicorn": ("with_uvicorn.py", ["-m", "uvicorn", "--reload", "--port", "0", "program:app"]),
}


@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.parametrize("server", SERVERS)
def test_edited_job_runs_after_reload_and_never_in_reloader_parent(server: str, tmp_path: Path) -> None:
    pytest.importorskip(server)
    example, arguments = SERVERS[server]
    text = (EXAMPLES / example).read_text().replace("settings.configure(", "dict(")  # manage.py has them
    program = tmp_path / "program.py"
    program.write_text(text)
    (tmp_path / "manage.py").write_text(RUNSERVER)
    (tmp_path / "watchdog.py").write_text("raise ImportError")  # so werkzeug polls, which works everywhere
    lines: list[str] = []
    with subprocess.Popen(
        [sys.executable, *arguments],
        cwd=tmp_path,
        env=clean_environment() | {"PORT": "0", "HOME": str(tmp_path)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as parent:

        def kill() -> None:
            with suppress(ProcessLookupError):
                os.killpg(parent.pid, signal.SIGKILL)

        limit = threading.Timer(100, kill)
        limit.start()
        try:
            for line in parent.stdout or ():
                lines.append(line)
                if " works" in line:  # each time, because the reloader may not have seen the old file yet
                    program.write_text(text.replace("} works", "} is edited"))
                elif " is edited" in line:
                    break
        finally:
            limit.cancel()
            kill()

    output = "".join(lines)
    assert " is edited" in output
    assert f"worker {parent.pid} " not in output
    assert "resigning" not in output


@pytest.fixture
def _restore_sigterm() -> Iterator[None]:
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


@pytest.mark.usefixtures("_restore_sigterm")
def test_leader_in_reloader_parent_resigns_when_another_candidate_waits(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    autoreload = pytest.importorskip("django.utils.autoreload")
    monkeypatch.setattr(waiting, "TICK_SECONDS", 0.01)
    looks = threading.Semaphore(0)
    is_parent = election.is_reloader_parent
    monkeypatch.setattr(election, "is_reloader_parent", lambda: (is_parent(), looks.release())[0])

    with blocking.open() as cc:
        old, edited = (cc.create("job", DistributedLeaderElection) for _ in range(2))
        terms: list[Term] = []
        has_left = threading.Event()
        is_elected = threading.Event()

        def lead(term: Term) -> None:
            terms.append(term)
            is_elected.set()
            term.wait()
            has_left.set()

        def run_child(*_: object, **__: object) -> subprocess.CompletedProcess[str]:
            while looks.acquire(blocking=False):
                pass
            assert all(looks.acquire(timeout=60) for _ in range(3))
            assert not terms[0].lost
            with suppress(LeadershipLostError), edited.lead(timeout=60):  # which is in the same process here
                assert has_left.is_set()
            return subprocess.CompletedProcess([], 0)

        thread = threading.Thread(target=old.keep, args=(lead,))
        thread.start()
        assert is_elected.wait(60)
        assert not is_parent()
        monkeypatch.setattr(autoreload, "get_child_arguments", list)
        monkeypatch.setattr(autoreload.subprocess, "run", run_child)
        with pytest.raises(SystemExit):
            autoreload.run_with_reloader(print)
    thread.join()

    assert "parent process of a reloader" in caplog.text
    monkeypatch.setenv("RUN_MAIN", "true")
    assert not is_parent()


@pytest.mark.slow
def test_two_reloader_parents_back_off_from_trading_leadership(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "TICK_SECONDS", 0.001)
    monkeypatch.setattr(election, "may_have_reloader", lambda: True)
    looks = threading.Semaphore(0)
    monkeypatch.setattr(election, "is_reloader_parent", lambda: (True, looks.release())[0])
    epochs: list[int] = []

    with blocking.open() as cc:
        for _ in range(2):
            cc.create("job", DistributedLeaderElection).on_election(epochs.append)
        assert all(looks.acquire(timeout=60) for _ in range(100))

    assert 3 <= len(epochs) < 25
