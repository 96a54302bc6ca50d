"""Runs the frameworks' own test suites against Copycat, as an independent check.

`make judges` installs their dependencies and runs this file. The tests come from the PyPI source archives of the
installed releases. Only the name of the backend is changed. Tests that do not apply are listed below, with the reasons.
The Celery and kombu suites also run against three servers, whose leader is killed every ten seconds.
"""

import asyncio
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from textwrap import dedent
from threading import Event

import pytest

from copycat.testing.processes import LocalCluster, clean_environment, free_ports

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not find_spec("pytest_rerunfailures"), reason="what they need is not installed: make judges"),
]

KILL_SECONDS = 10.0

KOMBU = """
    import os
    import socket

    import kombu
    import pytest

    import copycat.celery
    from t.integration.common import BaseExchangeTypes, BaseMessage, BasePriority, BaseTimeToLive, BasicFunctionality

    @pytest.fixture
    def connection():
        return kombu.Connection(os.environ["TEST_BROKER"])

    @pytest.fixture
    def invalid_connection():
        with socket.socket() as deaf:
            deaf.bind(("127.0.0.1", 0))
            url = f"copycat://127.0.0.1:{deaf.getsockname()[1]}"
            yield kombu.Connection(url, transport_options={"open": {"timeout": 0.2}})

    class TestBasic(BasicFunctionality): ...
    class TestExchanges(BaseExchangeTypes): ...
    class TestTimes(BaseTimeToLive): ...
    class TestPriorities(BasePriority): ...
    class TestMessages(BaseMessage): ...
"""
KOMBU_NOT = {
    "(TestPriorities and test_publish)": "expects several messages of one drain_events(), unlike Redis",
    "(TestPriorities and buffer)": "the queue of a single connection has no priorities",
}

LIMITS = """
    import tempfile

    import pytest
    import redis.cluster
    import redis.sentinel

    import copycat.limits
    import tests.utils

    STORAGE = pytest.param(f"copycat://{tempfile.mkdtemp()}/data", {}, None, id="copycat")
    for name in ("all_storage", "moving_window_storage", "sliding_window_counter_storage"):
        setattr(tests.utils, name, pytest.mark.parametrize("uri, args, fixture", [STORAGE]))

    @pytest.fixture(autouse=True)
    def _empty():
        copycat.limits.CopycatStorage(STORAGE.values[0]).reset()
"""

DJANGO_CACHE = """
    import tempfile

    from django.test import TestCase, override_settings

    from .tests import BaseCacheTests, caches_setting_for_tests

    def place(**options):
        location = f"{tempfile.mkdtemp()}/data"
        return caches_setting_for_tests(BACKEND="copycat.django.Cache", LOCATION=location, OPTIONS=options)

    @override_settings(CACHES=place())
    class CopycatTests(BaseCacheTests, TestCase):
        def tearDown(self):
            from django.core.cache import cache
            cache.clear()

        def without_max_entries(self):
            self.skipTest("MAX_ENTRIES has no effect, as with Redis: a cache has a limit of bytes")

        test_cull = test_zero_cull = test_cull_delete_when_store_empty = without_max_entries

    @override_settings(CACHES=place(LIVE_COPY=True))
    class LiveCopyTests(CopycatTests): ...
"""
DJANGO_SESSIONS = """
    import tempfile

    from django.test import SimpleTestCase, override_settings

    from copycat.django import SessionStore
    from .tests import SessionTestsMixin

    @override_settings(COPYCAT=f"{tempfile.mkdtemp()}/data")
    class CopycatTests(SessionTestsMixin, SimpleTestCase):
        backend = SessionStore
"""

CHANNELS = """
    import sys
    import tempfile
    from types import ModuleType

    import copycat.channels

    PLACE = f"{tempfile.mkdtemp()}/data"

    class RedisPubSubChannelLayer(copycat.channels.Layer):
        def __init__(self, hosts):
            super().__init__(PLACE)

    package, layer, utils = (ModuleType(f"channels_redis{name}") for name in ("", ".pubsub", ".utils"))
    package.__path__ = []
    layer.RedisPubSubChannelLayer = RedisPubSubChannelLayer
    utils._close_redis = None
    sys.modules.update({each.__name__: each for each in (package, layer, utils)})
"""
CHANNELS_NOT = {
    "test_loop_instance_channel_layer_reference": "looks into the layer for Redis",
    "test_multi_event_loop_garbage_collection": "looks into the layer for Redis",
    "test_serialize": "looks at bytes as Redis gets them",
    "test_deserialize": "looks at bytes as Redis gets them",
    "test_auto_reconnect": "closes a connection to Redis",
}

CELERY = """
    import copycat.celery
    from celery.app.backends import BACKEND_ALIASES

    class Backend(copycat.celery.Backend):
        def __init__(self, app, url=None, **options):
            super().__init__(app, url=url.replace("redis-notes", "copycat"), **options)

    BACKEND_ALIASES["redis-notes"] = "on_copycat:Backend"
"""
"""The tests whose tasks write down in Redis that they were done run only with a backend that has its name."""
CELERY_NOT = {
    "test_scheduled": "a task for later waits in the queue, where `inspect scheduled` does not see it",
    "test_revoked_by_headers_complex_canvas": "fails on Redis, too",
    "test_report_with_multiserver_result_backend": "names other backends, on other hosts",
    "test_trace_log_arguments": "fails on Redis, too",
    "test_task_redis_result_backend": "looks at channels of Redis's backend",
    "test_replaced_task_nesting_level_0": "expects that no worker has the task before delay() returns",
}
CANVAS_NOT = {
    "test_chord_header_id_duplicated": "sends an object with a message, which only RabbitMQ's client leaves out",
    "test_add_to_chord": "Task.add_to_chord works with Redis only",
    "test_add_chord_to_chord": "Task.add_to_chord works with Redis only",
    "test_chord_on_error": "looks for what Redis's backend stores of a chord",
    "test_nested_chord_header_link_error": "fails with Celery's own results in files, too",
    "(test_chord and test_generator)": "the header is known when the chord begins; with Redis, tasks are sent earlier",
    "(test_error_propagates_from_chord and not test_error_propagates_from_chord2)": "fails on Redis, too",
}


def source(package: str, cache: Path, *, release: str | None = None) -> Path:
    """The source archive of a package, unpacked; by default of the release that is installed."""
    try:
        wanted = release or version(package)
    except PackageNotFoundError:
        pytest.skip(f"{package} is not installed: make judges")
    options = ("--no-deps", "--no-binary", ":all:", "--dest", str(cache), "--quiet", "--disable-pip-version-check")
    subprocess.run([sys.executable, "-m", "pip", "download", *options, f"{package}=={wanted}"], check=True)
    (archive,) = cache.glob("*.tar.gz")
    with tarfile.open(archive) as files:
        files.extractall(cache, filter="data")
    return next(each for each in cache.iterdir() if each.is_dir())


def judged(folder: Path, *arguments: str, without: Iterable[str] = (), **environment: str) -> int:
    """Run tests there, which must pass, some of them at the third try: they sleep and look at clocks. Returns how many.

    without: those that do not apply.
    """
    options = ("-q", "-W", "ignore", "-p", "no:cacheprovider", "-p", "no:copycat", "-c", os.devnull, "--rootdir", ".")
    chosen = ("--reruns", "2", "-k", " and ".join(f"not {name}" for name in without))
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *chosen, "-o", "asyncio_mode=auto", *arguments],
        cwd=folder,
        env={**clean_environment(), "PYTHONPATH": str(folder), **environment},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]
    print(done.stdout.splitlines()[-1])  # noqa: T201  # for `-s`
    return int(done.stdout.split(" passed")[0].split()[-1])


@pytest.fixture(params=["directory", "servers"])
def where(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """What follows `copycat://`."""
    directory = tmp_path_factory.mktemp("where")
    if request.param == "directory":
        yield f"{directory}/data"
        return
    cluster, is_over = LocalCluster(directory), Event()

    def kill_leaders() -> int:
        kills = 0
        while not is_over.wait(KILL_SECONDS):
            leader = asyncio.run(cluster.wait_for_leader())["leader"]
            cluster.kill([leader])
            cluster.start([leader])
            kills += 1
        return kills

    cluster.start()
    try:
        asyncio.run(cluster.wait_for_leader())
        with ThreadPoolExecutor(1) as thread:
            killing = thread.submit(kill_leaders)
            yield ",".join(member.address for member in cluster.members.values())
            is_over.set()
        print(killing.result(), "leaders were killed")  # noqa: T201  # for `-s`
        assert killing.result() > 0
    finally:
        cluster.kill()


def test_upstream_kombu_integration_tests_pass_on_copycat(tmp_path: Path, where: str) -> None:
    folder = source("kombu", tmp_path)
    (folder / "t" / "integration" / "test_copycat.py").write_text(dedent(KOMBU), encoding="utf-8")

    arguments = "--noconftest", "t/integration/test_copycat.py"

    assert judged(folder, *arguments, without=KOMBU_NOT, TEST_BROKER=f"copycat://{where}") >= 26


@pytest.fixture
def notebook(tmp_path: Path) -> Iterator[str]:
    """The port of a Redis in which tests of Celery write down what was done."""
    program = shutil.which("redis-server")
    if program is None:
        pytest.skip("redis-server is not installed, in which tests of Celery write down what was done")
    (port,) = free_ports(1)
    command = [program, "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.DEVNULL) as process:
        yield str(port)
        process.kill()


@pytest.mark.parametrize(
    ("suites", "without", "least"),
    [
        pytest.param(("inspect", "tasks"), CELERY_NOT, 50, id="tasks"),
        pytest.param(("canvas",), CANVAS_NOT, 200, marks=pytest.mark.timeout(3600), id="canvas"),
    ],
)
def test_upstream_celery_integration_tests_pass_on_copycat(
    suites: Iterable[str],
    without: Iterable[str],
    least: int,
    tmp_path: Path,
    notebook: str,
    where: str,
) -> None:
    if find_spec("pydantic") is None:
        pytest.skip("what Celery's tests need is not installed: make judges")
    folder = source("celery", tmp_path)
    (folder / "on_copycat.py").write_text(dedent(CELERY), encoding="utf-8")
    places = {"TEST_BROKER": f"copycat://{where}", "TEST_BACKEND": f"redis-notes://{where}"}
    notes = {"REDIS_HOST": "127.0.0.1", "REDIS_PORT": notebook}
    plugins = ("-p", "celery.contrib.pytest", "-p", "copycat.celery", "-p", "on_copycat", "--timeout", "300")
    files = [f"t/integration/test_{suite}.py" for suite in suites]

    options = (*plugins, "-o", "python_classes=test_*")
    passed = judged(folder, *options, *files, without=without, **places, **notes)

    assert passed >= least


def test_upstream_limits_strategy_tests_pass_on_copycat(tmp_path: Path) -> None:
    if any(find_spec(name) is None for name in ("redis", "pymemcache", "pytest_lazy_fixtures")):
        pytest.skip("what the tests of limits need is not installed: make judges")
    folder = source("limits", tmp_path)
    (folder / "on_copycat.py").write_text(dedent(LIMITS), encoding="utf-8")

    assert judged(folder, "--noconftest", "-p", "on_copycat", "tests/test_strategy.py") >= 18


def test_upstream_django_cache_and_session_tests_pass_on_copycat(tmp_path: Path) -> None:
    tests = source("Django", tmp_path) / "tests"
    for folder, program in (("cache", DJANGO_CACHE), ("sessions_tests", DJANGO_SESSIONS)):
        (tests / folder / "test_copycat.py").write_text(dedent(program), encoding="utf-8")
    command = ["runtests.py", "--parallel", "1", "cache.test_copycat", "sessions_tests.test_copycat"]

    done = subprocess.run([sys.executable, *command], cwd=tests, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr[-5000:]
    assert "OK (skipped=6)" in done.stderr


def test_upstream_channels_redis_pubsub_tests_pass_on_copycat(tmp_path: Path) -> None:
    if find_spec("async_timeout") is None or find_spec("channels") is None:
        pytest.skip("what the tests of channels-redis need is not installed: make judges")
    folder = source("channels-redis", tmp_path, release="4.3.0")
    (folder / "tests" / "conftest.py").write_text(dedent(CHANNELS), encoding="utf-8")

    assert judged(folder, "tests/test_pubsub.py", "--timeout", "60", without=CHANNELS_NOT) >= 12
