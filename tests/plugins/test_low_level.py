"""On a cluster of release 0.18 that `level_max` holds below level 34, a newer call fails with a clear error."""

import pytest
from tools.release.released import released

import copycat
from copycat import blocking
from copycat.access import Right
from copycat.collections import DistributedMap
from copycat.errors import ConnectError, NotYetSupportedError
from copycat.function_cache import FunctionCache
from copycat.plugins import Location
from copycat.portable import export_state, import_state
from tests.plugins.released_server import running_release
from tests.support.certificates import Certificates

pytest.importorskip("celery")
pytest.importorskip("django")
import celery

import copycat.celery
from copycat.django import Cache, stale

pytestmark = [pytest.mark.long, pytest.mark.process]

LAST_COMMIT_WITH_LOW_LEVELS = "3db1fcf3"  # 0.18


def serve(tmp_path_factory, level_max):
    release = released(LAST_COMMIT_WITH_LOW_LEVELS)
    with running_release(release, tmp_path_factory.mktemp("server"), "--level-max", str(level_max)) as address:
        url = f"copycat://{address}"
        with Location(url, setting="TEST").copycat:
            yield url


@pytest.fixture(scope="module")
def first_level(tmp_path_factory):
    yield from serve(tmp_path_factory, 1)


@pytest.fixture(scope="module")
def level_33(tmp_path_factory):
    yield from serve(tmp_path_factory, 33)


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda cache: cache.delete("key"), id="delete"),
        pytest.param(lambda cache: cache.set("key", 2, xx=True), id="replace"),
        pytest.param(lambda cache: cache.incr("key"), id="incr"),
        pytest.param(lambda cache: cache.incr("absent", ignore_key_check=True), id="incr absent"),
    ],
)
def test_django_cache_raises_and_changes_nothing(first_level, call):
    cache = Cache(first_level, {})
    cache.set("key", 1)

    with pytest.raises(NotYetSupportedError):
        call(cache)

    assert cache.get_many(["key", "absent"]) == {"key": 1}


def test_django_cache_serves_no_stale_value_that_it_cannot_remove(first_level, monkeypatch):
    def fail(*_):
        raise ConnectError("connection refused")

    cache = Cache(first_level, {"OPTIONS": {"PATH": "stale"}})
    cache.set("key", "old")
    monkeypatch.setattr(stale.StaleKeys, "_retry_removals", lambda *_: None)  # it would outlive the server
    monkeypatch.setattr(cache, "_set", fail)

    with pytest.raises(NotYetSupportedError):
        cache.set("key", "new")

    assert cache.get("key") is None


def test_plug_in_does_not_ignore_durable_false(first_level):
    with pytest.raises(NotYetSupportedError):
        Location(first_level, setting="TEST").handle("pages", blocking.DistributedCache, durable=False)


def test_celery_sends_no_task_that_the_queue_cannot_deduplicate(first_level):
    with celery.Celery(broker=first_level, set_as_current=False) as app, pytest.raises(NotYetSupportedError):
        app.send_task("work")


async def test_import_does_not_ignore_durable_false(first_level, tmp_path):
    exported = tmp_path / "state.jsonl"
    async with copycat.open(tmp_path / "data") as source:
        await source.create("hits", DistributedMap, durable=False)
        await export_state(source, exported)

    async with copycat.open(first_level) as cc:
        with pytest.raises(NotYetSupportedError):
            await import_state(cc, exported)
        assert not await cc.exists("hits")


def test_cached_function_returns_its_result_and_logs_the_refusal(level_33, caplog):
    with blocking.open(level_33) as cc:

        @FunctionCache(cc).memoize(ttl=None, name="double")
        def double(number):
            return 2 * number

        assert [double(number) for number in (1, 2, 3, 2, 1)] == [2, 4, 6, 4, 2]

    assert "level_after" in caplog.text


async def test_revocation_covers_the_member_that_a_bare_name_may_mean(tmp_path):
    certificates = Certificates(tmp_path)
    options = "--level-max", "33", "--tls", str(certificates.member("a"))
    with running_release(released(LAST_COMMIT_WITH_LOW_LEVELS), tmp_path, *options) as address:
        async with copycat.open(f"copycat://{address}", tls=str(certificates.user("admin"))) as cc:
            await cc.access.grant("orders", "", Right.READ, prepare=True)
            await cc.access.revoke_certificate("orders", "7")
            await cc.access.revoke_certificate("c", "9")
            grants = await cc.access.show()

    assert grants.revoked_certificates == [("user/orders", "7"), ("member/c", "9"), ("user/c", "9")]
