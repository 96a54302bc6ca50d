"""The FastAPI and Django recipes of the page about periodic jobs work as printed."""

import asyncio
import sys
from datetime import UTC, datetime, timedelta

import pytest

from copycat.errors import ConfigurationError
from copycat.io.storage.locks import FIRST_METADATA_FILE
from tests.examples.programs import PERIODIC_SITE, printed
from tests.support.forked import run

pytestmark = pytest.mark.long

NOON = datetime(2026, 12, 25, 12, tzinfo=UTC)
FASTAPI, DJANGO = (
    each.replace("every=10", "every=0.05")
    for each in (PERIODIC_SITE, printed("how-to/run-a-periodic-job.md", "django"))
)


@pytest.fixture
def lifespan(home):
    def load(source):
        exec(source, names := {})
        return names["app"].router.lifespan_context(names["app"])

    pytest.importorskip("starlette")
    return load


async def test_lifespan_runs_the_job(lifespan, capsys):
    async with asyncio.timeout(30), lifespan(FASTAPI):
        while "refreshing the prices" not in capsys.readouterr().out:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("right", "wrong", "error"),
    [("0.05", "0", ConfigurationError), ("(run)", "(run, more)", TypeError), (", thread=True", "", TypeError)],
)
async def test_mistake_is_logged_and_does_not_end_the_lifespan(lifespan, right, wrong, error, caplog):
    async with asyncio.timeout(30), lifespan(FASTAPI.replace(right, wrong)):
        while "work failed" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    record = next(each for each in caplog.records if "work failed" in each.message)
    assert isinstance(record.exc_info[1], error)


async def runs_of_one_start(lifespan, source, capsys, monkeypatch, now):
    """Run the program at the time `now` until its job is up to date, and return the number of runs."""
    monkeypatch.setattr("copycat.periodic.worker.PeriodicWorker._now", lambda _: now)
    output = ""
    async with asyncio.timeout(30), lifespan(source.replace("every=0.05", "every=10, first_run_now=True")):
        while str(now) not in (output := output + capsys.readouterr().out):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return output.count("refreshing")


@pytest.mark.parametrize(("setting", "runs"), [("coalesce=True", 1), ("coalesce=False", 6)])
async def test_printed_job_does_not_catch_up_after_a_minute_of_downtime(lifespan, setting, runs, capsys, monkeypatch):
    source = FASTAPI.replace("coalesce=True", setting)
    await runs_of_one_start(lifespan, source, capsys, monkeypatch, NOON)

    assert await runs_of_one_start(lifespan, source, capsys, monkeypatch, NOON + timedelta(minutes=1)) == runs


@pytest.mark.parametrize(("path", "directories"), [("~/shop-data", 1), ("data/", 2)])
async def test_printed_path_outlasts_a_new_release_folder(lifespan, home, path, directories, capsys, monkeypatch):
    for release in range(2):
        (folder := home / f"release-{release}").mkdir()
        monkeypatch.chdir(folder)
        source = FASTAPI.replace("~/shop-data", path)
        await runs_of_one_start(lifespan, source, capsys, monkeypatch, NOON + timedelta(minutes=release))

    assert len([*home.rglob(FIRST_METADATA_FILE)]) == directories


def test_job_runs_in_a_new_django_project(tmp_path):
    def python(*arguments):
        return run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, check=True).stdout

    pytest.importorskip("django")
    python("-m", "django", "startproject", "mysite", ".")
    with (tmp_path / "mysite" / "wsgi.py").open("a", encoding="utf-8") as file:
        file.write(DJANGO.replace('"/srv/shop/data"', repr(str(tmp_path / "data"))))
    python("manage.py", "migrate", "sessions")
    program = """
from mysite.wsgi import blocking
cc = blocking.open("data", shared=True)
record = cc.create("sessions/last-run", blocking.DistributedAtomicValue)
print(record.wait_for(lambda job: job and job["last_run"], timeout=30)["error"])
"""
    assert python("-c", program) == "None\n"
