"""Tests of the plug-in helpers: a location is opened once per process, and errors name the responsible setting."""

import ast
import asyncio
import os
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tools.site.interface import MODULES

import copycat
from copycat import atomic, collections
from copycat.blocking import DistributedCounter
from copycat.errors import CommandTimeoutError, ConfigurationError, ConnectError, OverloadedError
from copycat.plugins import Location, Parts, check_framework
from copycat.util.waiting import Backoff
from tests.support.repository import ROOT

FOLDER = Path(copycat.__file__).parent
PLUGINS = ("celery", "channels", "django", "limits")
OF_FRAMEWORKS = {
    *("_callbacks", "_parent_pid", "_consume_from", "_reload_current_worker", "_ready", "_pending_operations"),
    *("_cache", "_maybe_set_cache", "_maybe_reraise_parent_error", "_failed_join_report"),
    *("_success_was_stored", "_context"),
}
"""Private names of Celery, kombu and billiard, which offer no others."""
LARGE = "x" * (1 << 20)
PROJECT = ROOT / "pyproject.toml"


@pytest.mark.long
def test_location_caches_copycat_instance_and_reopens_it_after_close(place: Location) -> None:
    first = place.copycat

    assert Location(f"copycat://{place}", setting="OTHER").copycat is first
    assert place.handle("visits", DistributedCounter) is place.handle("visits", DistributedCounter)
    first.close()
    assert place.handle("visits", DistributedCounter).add() == 1
    assert place.copycat is not first


def test_location_allows_blocking_calls_on_event_loop_thread(place: Location) -> None:
    async def call() -> int:
        return place.handle("calls", DistributedCounter).add()

    assert asyncio.run(call()) == 1


def test_call_can_be_awaited_or_cancelled_from_another_event_loop(place: Location) -> None:
    async def reach() -> int:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(place.loop.reach(asyncio.sleep, 100), 0.01)
        return await place.loop.reach(place.handle("reached", atomic.DistributedCounter).add)

    assert asyncio.run(reach()) == 1


@pytest.mark.long
@pytest.mark.posix
def test_location_reopens_in_forked_child(place: Location) -> None:
    counter = place.handle("children", DistributedCounter)
    counter.add()
    if (child := os.fork()) == 0:
        try:
            os._exit(place.handle("children", DistributedCounter).add())
        finally:
            os._exit(99)

    _, status = os.waitpid(child, 0)

    assert os.waitstatus_to_exitcode(status) == 2
    assert counter.get() == 2


@pytest.mark.parametrize(
    ("where", "options", "message"),
    [
        ("data/", {}, "WHERE is 'data/', which each process would look for in its own working directory"),
        ("copycat://data/", {}, "WHERE: 'copycat://data/' names no port: .* three slashes"),
        ("redis://h1:5001", {}, "WHERE: 'redis://h1:5001' is not a directory"),
        ("", {}, "WHERE: '' is empty: write a directory as "),
        (None, {}, "WHERE: .* takes a directory or a copycat:// URL, not None"),
        pytest.param("/proc/nowhere", {}, "WHERE: ", marks=pytest.mark.posix),
        ("~/data", {"colour": 1}, "WHERE: .*colour"),
        ("copycat://127.0.0.1:1", {"members": "a=127.0.0.1:1"}, "WHERE: members= applies only to a replica"),
    ],
)
def test_open_error_names_the_responsible_setting(where: str, options: dict[str, int], message: str) -> None:
    with pytest.raises(copycat.CopycatError, match=message):
        _ = Location(where, options, setting="WHERE").copycat


@pytest.mark.parametrize("name", PLUGINS)
def test_check_framework_rejects_unsupported_old_version(name: str) -> None:
    needed = tomllib.loads(PROJECT.read_text(encoding="utf-8"))["project"]["optional-dependencies"]["examples"]
    (least,) = (each.removeprefix(f"{name}>=") for each in needed if each.startswith(f"{name}>="))
    (module,) = (path for path in (FOLDER / f"{name}.py", FOLDER / name / "__init__.py") if path.exists())

    assert f'check_framework({name}, "{least}")' in module.read_text(encoding="utf-8")
    check_framework(SimpleNamespace(__name__=name, __version__=f"{least}.dev1"), least)
    with pytest.raises(ConfigurationError, match=f"needs {name} {least} or later, and 1.10rc2 is installed"):
        check_framework(SimpleNamespace(__name__=name, __version__="1.10rc2"), least)


@pytest.mark.long
@pytest.mark.parametrize("name", PLUGINS)
def test_plugins_use_only_public_api(name: str) -> None:
    """This ensures that a third-party plug-in can do everything that these plug-ins do."""
    public = {"copycat", f"copycat.{name}", *MODULES}
    for path in [FOLDER / f"{name}.py"] if name == "limits" else (FOLDER / name).glob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        own_methods = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
        for node in nodes:
            match node:
                case ast.ImportFrom(module=str(module), names=names) if module.startswith("copycat"):
                    is_tool = f"{module}.".startswith("copycat.util.")  # which knows nothing of Copycat
                    assert is_tool or module.startswith(f"copycat.{name}") or module in public, (path, module)
                    assert not [each.name for each in names if each.name.startswith("_") and each.name[1] != "_"]
                case ast.Attribute(value=owner, attr=attribute) if attribute.startswith("_") and attribute[1] != "_":
                    is_own = ast.unparse(owner) in ("self", "cls", "super()") or attribute in own_methods
                    assert is_own or attribute in OF_FRAMEWORKS, f"{path}:{node.lineno}: {ast.unparse(node)}"


def test_location_rejects_invalid_target_before_opening() -> None:
    with pytest.raises(ConfigurationError):
        Location("data", setting="WHERE")


@pytest.mark.long
@pytest.mark.parametrize("name", ["__main__.py", "celery/__init__.py"])
def test_running_package_file_as_script_does_not_shadow_frameworks_or_stdlib(name: str) -> None:
    """The package's folder is then first in `sys.path`, and some of its modules have the names of frameworks."""
    done = subprocess.run([sys.executable, FOLDER / name, "--version"], capture_output=True, text=True, check=False)

    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.long
def test_namespaces_isolate_applications_that_share_a_directory(tmp_path: Path) -> None:
    limits, celery = pytest.importorskip("limits"), pytest.importorskip("celery")
    settings = pytest.importorskip("django.conf").settings
    if not settings.configured:
        settings.configure()
    Cache = pytest.importorskip("copycat.django").Cache  # noqa: N806  # a class
    Layer = pytest.importorskip("copycat.channels").Layer  # noqa: N806  # a class
    Scheduler = pytest.importorskip("copycat.celery").Scheduler  # noqa: N806  # a class
    pytest.importorskip("copycat.limits")

    url, once = f"copycat://{tmp_path}/data", limits.parse("1/hour")
    for name in ("shop", "blog"):
        how = {"namespace": name}
        cache = Cache(url, {"OPTIONS": {"OPEN": how}})
        assert cache.add("page", name)
        assert cache.lock("report").acquire(blocking=False)
        assert limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(url, open=how)).hit(once)
        asyncio.run(Layer(url, open=how, capacity=1).send("thumbnails", {"type": "x"}))
        with celery.Celery(name, broker=url, backend=url, set_as_current=False) as app:
            app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"open": how}
            assert app.send_task("charge", [LARGE], task_id="1").state == "PENDING"
            app.backend.store_result("1", LARGE, "SUCCESS")
            beat = Scheduler(app)
            assert beat.tick() > 1  # it need not ask again whether it is the one that sends
            beat.close()

    with Location(url, setting="ALL").copycat as everything:
        paths = [path.partition("/") for path in everything.paths()]
    for name in ("shop", "blog"):
        Location(url, {"namespace": name}, setting="ONE").copycat.close()
    assert {first for first, _, _ in paths} == {"shop", "blog"}


@pytest.mark.slow
def test_parts_count_towards_quota_and_are_removed_when_write_is_rejected(place: Location) -> None:
    entries = place.handle("team/parts", collections.DistributedMap[str, bytes])
    place.copycat.access.set_quota(path="team", size_bytes=len(LARGE) * 3 // 2)
    parts, names = Parts(place.loop, entries), []

    async def refer(name: str) -> None:
        names.append(name)

    place.loop.wait(parts.write, LARGE, refer)
    with pytest.raises(OverloadedError, match="quota"):
        place.loop.wait(parts.write, LARGE, refer)

    while place.loop.wait(entries.size) > len(Parts.keys_of(names[0])):
        Backoff(0.01).sleep_blocking()
    assert [place.loop.wait(parts.read, name) for name in names] == [LARGE]


class Unreachable:
    """A map whose removals fail while `is_away`."""

    def __init__(self, entries: Any) -> None:
        self._entries = entries
        self.is_away = True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entries, name)

    async def remove(self, key: str) -> None:
        if self.is_away:
            raise ConnectError("connection refused")
        await self._entries.remove(key)


def write_value(place: Location, parts: Parts, value: str = "x") -> str:
    return place.loop.wait(parts.write, value, lambda name: asyncio.sleep(0, name))


def wait_for_size(place: Location, entries: Any, size: int) -> None:
    for _ in range(2000):
        if place.loop.wait(entries.size) == size:
            return
        Backoff(0.01).sleep_blocking()
    pytest.fail(f"the map has {place.loop.wait(entries.size)} parts, not {size}")


def test_bounded_number_of_part_removals_is_retried_after_outage(
    place: Location, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("copycat.plugins.PENDING_REMOVALS_MAX", 2)
    entries = Unreachable(place.handle("parts/outage", collections.DistributedMap[str, bytes]))
    parts = Parts(place.loop, entries)
    names = [write_value(place, parts) for _ in range(3)]

    async def remove_all() -> None:
        for name in names:
            await parts.remove(name)

    place.loop.wait(remove_all)
    entries.is_away = False

    wait_for_size(place, entries, 1)
    assert "2 removals are pending" in caplog.text


def test_cancelled_removal_of_parts_still_completes(place: Location) -> None:
    entries = place.handle("parts/cancelled", collections.DistributedMap[str, bytes])
    parts = Parts(place.loop, entries)
    name = write_value(place, parts, LARGE)

    async def begin_to_remove() -> None:
        removing = asyncio.create_task(parts.remove(name))
        await asyncio.sleep(0)
        removing.cancel()

    place.loop.wait(begin_to_remove)

    wait_for_size(place, entries, 0)


@pytest.mark.parametrize("late", [None, False, OverloadedError("the disk is full")], ids=["kept", "lost", "refused"])
def test_parts_are_kept_or_removed_according_to_late_outcome_of_timed_out_write(place: Location, late: Any) -> None:
    entries = place.handle(f"parts/{late}", collections.DistributedMap[str, bytes])

    async def write() -> None:
        operation = asyncio.get_running_loop().create_future()

        async def refer(_name: str) -> None:
            raise CommandTimeoutError("no answer in time", operation=operation)

        with pytest.raises(CommandTimeoutError):
            await Parts(place.loop, entries).write("x", refer)
        assert await entries.size() == 1
        (operation.set_exception if isinstance(late, Exception) else operation.set_result)(late)
        await entries.size()  # a removal would be called meanwhile

    place.loop.wait(write)

    wait_for_size(place, entries, 1 if late is None else 0)


def test_text_with_lone_surrogates_round_trips_through_parts(place: Location) -> None:
    parts = Parts(place.loop, place.handle("parts/text", collections.DistributedMap[str, bytes]))

    assert place.loop.wait(parts.read, write_value(place, parts, "é\udcff")) == "é\udcff"


@pytest.mark.long
def test_writing_large_value_in_parts_does_not_block_other_calls(place: Location) -> None:
    entries = place.handle("parts", collections.DistributedMap[str, bytes])

    async def overtake() -> int:
        writing = asyncio.create_task(Parts(place.loop, entries).write(LARGE * 4, lambda _: entries.size()))
        await asyncio.sleep(0)  # it has begun
        before = await entries.size()
        assert await writing == 32
        return before

    assert place.loop.wait(overtake) == 2
