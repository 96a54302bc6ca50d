"""The fixtures that give a test its own Copycat, in pytest runs of their own."""

import os
import sys
from pathlib import Path

import pytest

from copycat.testing.processes import free_ports
from tests.support.forked import run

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

SUPERVISOR_TESTS = """
import tempfile, threading, time
from pathlib import Path
import pytest, pytest_asyncio
from anyio.from_thread import start_blocking_portal
import copycat
from copycat import blocking
from copycat.coordination import DistributedQueue
from copycat.io.transport import TcpTransport
from copycat.resource import StateMachine, command

REAL = Path(__file__).parent / "real"  # in the system's temporary directory, like this whole project
UNUSED = Path(tempfile.gettempdir()) / "unused"
MEMBER = {"id": "a", "members": "a=127.0.0.1:PORT,b=127.0.0.1:OTHER", "transport": TcpTransport(insecure=True)}
shipped = []

class Echo(StateMachine):
    @command
    def echo(self, text: str) -> str:
        return text

def work(cc):
    cc.create("orders", blocking.DistributedQueue[str]).run(lambda job: shipped.append(job.item))

async def async_work(cc):
    async def ship(job):
        shipped.append(job.item)
    await (await cc.create("orders", DistributedQueue[str])).run(ship)

def ship_through(cc, order, path="orders"):
    shipped.clear()
    cc.create(path, blocking.DistributedQueue[str]).put(order)
    deadline = time.monotonic() + 30
    while not shipped and time.monotonic() < deadline:
        time.sleep(0.01)
    assert shipped == [order]

@pytest.mark.parametrize(("target", "options", "path"), [
    (UNUSED, {}, "orders"),
    (UNUSED / "data", MEMBER | {"namespace": "shop"}, "shop/orders"),
    ("copycat://127.0.0.1:PORT/shop", {}, "shop/orders"),
])
def test_configured_place_is_replaced(target, options, path, copycat_blocking):
    with blocking.Supervisor(target, work=work, **options):
        ship_through(copycat_blocking, "test", path)
    assert not UNUSED.exists()

async def test_classes_and_timeout_are_kept(copycat_async):
    async with copycat.Supervisor(UNUSED, resources=[Echo], timeout=25) as supervisor:
        echo = await (await supervisor.opened(30)).create("echo", Echo)
        assert (await echo.echo("a"), echo.default_timeout) == ("a", 25)
        assert await copycat_async.exists("echo")

def test_own_places_are_kept(copycat_blocking, tmp_path):
    from conftest import EARLY
    with tempfile.TemporaryDirectory() as directory:
        for target in [tmp_path / "data"], [f"copycat://{directory}"], [EARLY], []:
            with blocking.Supervisor(*target) as supervisor:
                supervisor.opened(30).create("own", blocking.DistributedCounter)
    assert not copycat_blocking.exists("own")

left_running = blocking.Supervisor(UNUSED, work=work)

@pytest.mark.parametrize("is_first", [True, False])
def test_supervisor_that_a_test_leaves_running(is_first, copycat_blocking):
    if is_first:
        left_running.start()
    ship_through(left_running.opened(30), "test")
    assert copycat_blocking.exists("orders")

@pytest.fixture(scope="class", params=["blocking", "loop of another thread"])
def supervisor(request):
    with start_blocking_portal() as portal, (
        blocking.Supervisor(REAL, shared=True, work=work) if request.param == "blocking"
        else portal.wrap_async_context_manager(copycat.Supervisor(REAL, shared=True, work=async_work))
    ):
        yield

class TestWiderFixtures:
    @pytest.mark.parametrize("number", range(2))
    def test_isolated(self, supervisor, number, copycat_blocking):
        with blocking.open(REAL, shared=True) as real:
            orders = real.create("orders", blocking.DistributedQueue[str])
            orders.put("real")
            ship_through(copycat_blocking, "test")
            assert orders.size() == number + 1

    def test_not_isolated(self, supervisor):
        with blocking.open(REAL, shared=True) as real:
            deadline = time.monotonic() + 30
            while real.create("orders", blocking.DistributedQueue[str]).size() and time.monotonic() < deadline:
                time.sleep(0.01)
        assert shipped == ["test", "real", "real"]

@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def on_own_loop():
    async with copycat.Supervisor(REAL) as supervisor:
        yield supervisor
        assert (await supervisor.opened(30)).state == "CONNECTED"  # after a test has paused it

def test_nothing_is_left():
    assert not UNUSED.exists()
    assert [each.name for each in threading.enumerate() if each.name.startswith("copycat-blocking")] == []

@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("number", range(2))
async def test_supervisor_on_the_loop_of_the_tests(on_own_loop, number, copycat_async):
    assert await (await on_own_loop.opened(30)).paths() == []
    await copycat_async.create("orders", DistributedQueue[str])
    assert await (await on_own_loop.opened()).paths() == ["orders"]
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


@pytest.mark.long
def test_supervisors_use_the_copycat_of_the_test_unless_it_names_its_own_directory(tmp_path, monkeypatch):
    port, other = free_ports(2)
    text = SUPERVISOR_TESTS.replace("PORT", str(port)).replace("OTHER", str(other))
    (project := tmp_path / "project").mkdir()
    (other_root := tmp_path / "other").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    conftest = f"import tempfile\nEARLY = tempfile.mkdtemp()\ntempfile.tempdir = {str(other_root)!r}"
    (project / "conftest.py").write_text(conftest, encoding="utf-8")

    assert "16 passed" in run_pytest(project, text, "-p", "pytest_asyncio.plugin", "-o", "asyncio_mode=auto")
