"""The fixtures that give a test its own Copycat, in pytest runs of their own."""

import os
import sys
from pathlib import Path

import pytest

from tests.forked import run

ASYNC_TESTS = """
import asyncio
import pytest
import copycat
from copycat.collections import DistributedMap
from copycat.resource import StateMachine, command

opened = []

class Echo(StateMachine):
    @command
    def echo(self, text: str) -> str:
        return text

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.mark.{runner}
@pytest.mark.copycat(resources=[Echo])
@pytest.mark.parametrize("number", range(2))
async def test_it(number, copycat_async, copycat_blocking, copycat_url):
    opened.extend([copycat_async, copycat_blocking])
    assert await (await copycat_async.create("a", DistributedMap)).insert("key", number)
    assert await asyncio.to_thread(copycat_blocking.exists, "a")
    async with copycat.open(copycat_url) as cc:
        assert await (await cc.create("echo", Echo)).echo("a") == "a"

def test_all_are_closed():
    assert [each.state.name for each in opened] == ["CLOSED"] * 4
"""

PLUGIN_TESTS = """
from pathlib import Path
import celery, django, limits, pytest
from django.conf import settings
import copycat.celery, copycat.limits

REAL = Path(__file__).parent / "real"
UNUSED = Path(__file__).parent / "unused"
settings.configure(
    SECRET_KEY="a",
    CACHES={"default": {"BACKEND": "copycat.django.Cache", "LOCATION": REAL, "OPTIONS": {"SOCKET_TIMEOUT": 60}}},
    COPYCAT=UNUSED,
    COPYCAT_SOCKET_TIMEOUT=60,
)
django.setup()
from django.core.cache import cache
from copycat.channels import Layer
from copycat.django.sessions import SessionStore

layer = Layer(location=REAL, socket_timeout=60)
storage = limits.storage.storage_from_string(f"copycat://{UNUSED}", socket_timeout=60)
limiter = limits.strategies.FixedWindowRateLimiter(storage)
app = celery.Celery(broker=f"copycat://{REAL}", backend=f"copycat://{REAL}")
app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"socket_timeout": 60}

def queued():
    with app.connection() as connection:
        return connection.default_channel.queue_declare("celery", passive=True).message_count

async def test_without_the_fixture():
    cache.set("key", "real")
    app.send_task("real")
    await layer.send("jobs", {"type": "real"})

@pytest.mark.parametrize("number", range(2))
async def test_with_the_fixture(number, copycat_async):
    assert cache.add("key", number)
    assert limiter.hit(limits.parse("1/day"))
    SessionStore().create()
    assert app.AsyncResult("id").state == "PENDING"
    app.backend.mark_as_done("id", 1)
    app.send_task("task")
    assert queued() == 1
    await layer.send("jobs", {"type": "test"})
    assert await layer.receive("jobs") == {"type": "test"}
    assert await copycat_async.exists("celery/queue/celery")

def test_configured_locations_are_unchanged():
    assert (cache.get("key"), queued(), UNUSED.exists()) == ("real", 1, False)
"""


def run_pytest(directory: Path, text: str, *arguments: str) -> str:
    (directory / "test_it.py").write_text(text, encoding="utf-8")
    done = run(
        [sys.executable, "-m", "pytest", "-q", "--tb=short", "--assert=plain", "-p", "copycat_pytest", *arguments],
        cwd=directory,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return str(done.stdout)


@pytest.mark.long
@pytest.mark.parametrize("runner", ["asyncio", "anyio"])
def test_each_test_gets_an_empty_copycat_that_is_closed_afterwards(runner: str, tmp_path: Path) -> None:
    plugins = ("-p", "pytest_asyncio.plugin", "-p", "anyio.pytest_plugin")

    assert "3 passed" in run_pytest(tmp_path, ASYNC_TESTS.format(runner=runner), *plugins)


@pytest.mark.long
def test_async_fixture_opens_on_the_event_loop_of_its_test(tmp_path: Path) -> None:
    text = """
import pytest
from copycat.collections import DistributedMap

MARKS = [pytest.mark.asyncio(loop_scope=each) for each in ("session", "package", "module", "class", "function")]

class TestScopes:
    @pytest.mark.parametrize("_", [pytest.param(0, marks=each) for each in [*MARKS, pytest.mark.asyncio]])
    async def test_it(self, _, copycat_async):
        assert await (await copycat_async.create("a", DistributedMap)).insert("key", 1)
"""
    defaults = ("-o", "asyncio_default_test_loop_scope=module", "-o", "asyncio_default_fixture_loop_scope=session")

    assert "6 passed" in run_pytest(tmp_path, text, "-p", "pytest_asyncio.plugin", *defaults)


@pytest.mark.long
def test_other_suites_run_with_an_old_pytest_asyncio_and_see_no_foreign_async_fixture(tmp_path: Path) -> None:
    (tmp_path / "pytest_asyncio").mkdir()
    for name in ("__init__.py", "plugin.py"):  # before 0.17, the plugin had no decorator for fixtures
        (tmp_path / "pytest_asyncio" / name).touch()
    text = """
import pytest

def test_it(request):
    with pytest.raises(pytest.FixtureLookupError):
        request.getfixturevalue("_copycat_on_anyio")
"""

    assert "1 passed" in run_pytest(tmp_path, text, "-p", "pytest_asyncio.plugin", "-W", "error")


@pytest.mark.long
def test_plugins_use_the_copycat_of_the_test_and_then_their_own_again(tmp_path: Path) -> None:
    assert "4 passed" in run_pytest(tmp_path, PLUGIN_TESTS, "-p", "pytest_asyncio.plugin", "-o", "asyncio_mode=auto")
