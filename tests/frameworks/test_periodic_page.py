"""The FastAPI and Django recipes of the page about periodic jobs work as printed."""

import asyncio
import sys

import pytest

from copycat.errors import ConfigurationError
from tests.forked import run
from tests.test_docs import ROOT, blocks

pytestmark = pytest.mark.long

_, FASTAPI, DJANGO = (
    each.replace("every=10", "every=0.05") for each in blocks(ROOT / "docs" / "how-to" / "run-a-periodic-job.md")
)


@pytest.fixture
def lifespan(tmp_path, monkeypatch):
    def load(source):
        exec(source, names := {})
        return names["app"].router.lifespan_context(names["app"])

    pytest.importorskip("fastapi")
    monkeypatch.chdir(tmp_path)
    return load


async def test_lifespan_runs_the_job(lifespan, capsys):
    async with asyncio.timeout(30), lifespan(FASTAPI):
        while "sending the invoices" not in capsys.readouterr().out:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("right", "wrong", "error"),
    [("0.05", "0", ConfigurationError), ("(run)", "(run, more)", TypeError), (", thread=True", "", TypeError)],
)
async def test_mistake_is_logged_and_does_not_end_the_lifespan(lifespan, right, wrong, error, caplog):
    async with asyncio.timeout(30), lifespan(FASTAPI.replace(right, wrong)):
        while "the job has stopped" not in caplog.messages:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    (record,) = (each for each in caplog.records if each.message == "the job has stopped")
    assert isinstance(record.exc_info[1], error)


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
