"""Tests that the sites in one location stay apart, and that settings which would not separate them are refused."""

import asyncio
import io
import pickle
from contextlib import contextmanager
from uuid import uuid4

import pytest

from copycat.blocking import DistributedLock, DistributedMap
from copycat.errors import ConfigurationError

pytest.importorskip("django")
from django import conf
from django.contrib.sessions.backends.base import UpdateError
from django.test import override_settings

from copycat.django import LockedCommand, SessionStore
from copycat.django.apps import check_locations
from tests.django.outages import call
from tests.django.support import configure_django

configure_django()


@pytest.fixture
def site(place):
    """Return a function that switches to the settings of a site, whose cache has the given entries."""

    @contextmanager
    def site(cache=(), *, others=(), SECRET_KEY="shop", **settings):  # noqa: N803  # a setting
        entry = {"BACKEND": "copycat.django.Cache", "LOCATION": str(place)}
        caches = {"default": entry | dict(cache)} | {alias: entry | each for alias, each in dict(others).items()}
        with override_settings(CACHES=caches, SESSION_ENGINE="copycat.django", **settings):
            conf.settings.SECRET_KEY = SECRET_KEY  # `override_settings` cannot restore the empty key of the tests
            yield

    return site


class Command(LockedCommand):
    requires_system_checks = ()
    lock = "report"

    def handle(self, *args, **options):
        return "ran"


def run_command():
    return Command(stdout=io.StringIO()).execute(no_color=True, force_color=False, skip_checks=True)


def log_in(method="save"):
    session = SessionStore()
    session["user"] = "ann"
    call(session, method)
    return session.session_key


def read(cookie):
    """Return the session's data, after checking that all ways to find it agree."""
    data = SessionStore(cookie).load()
    assert SessionStore().exists(cookie) == bool(data)
    assert asyncio.run(SessionStore(cookie).aload()) == data
    assert asyncio.run(SessionStore().aexists(cookie)) == bool(data)
    return data


@pytest.mark.parametrize("method", [each for each in ("save", "asave") if hasattr(SessionStore, each)])
@pytest.mark.parametrize("other_key", ["staging", ""])
def test_site_with_another_secret_key_neither_reads_nor_overwrites_a_session(site, method, other_key, caplog):
    with site(SECRET_KEY="production"):
        cookie = log_in(method)

    with site(SECRET_KEY=other_key):
        assert read(cookie) == {}
        with pytest.raises(UpdateError):
            call(SessionStore(cookie), method)

    assert "SECRET_KEY_FALLBACKS" in caplog.text
    with site(SECRET_KEY="production"):
        assert read(cookie) == {"user": "ann"}


def test_session_survives_a_rotation_and_is_saved_under_the_new_key(site):
    with site(SECRET_KEY=b"first"):
        cookie = log_in()
    with site({"KEY_PREFIX": "next release"}, SECRET_KEY="second", SECRET_KEY_FALLBACKS=["unused", "first"]):
        SessionStore(cookie).save()

    with site(SECRET_KEY="second"):
        assert read(cookie) == {"user": "ann"}


def test_site_without_a_secret_key_has_sessions(site):
    with site(SECRET_KEY=""):
        assert read(log_in()) == {"user": "ann"}


def test_sessions_remain_plain_pickles_for_earlier_releases(site, place):
    stored = place.handle("django/sessions", DistributedMap[str, bytes])
    stored.put(cookie := uuid4().hex, pickle.dumps({"user": "bob!"}))

    with site(SECRET_KEY="production"):
        assert read(cookie) == {"user": "bob!"}
        assert pickle.loads(stored.get(log_in())) == {"user": "ann"}


OWN_PATH = {"OPTIONS": {"PATH": "shop/cache"}}
NAMESPACE = {"OPTIONS": {"OPEN": {"namespace": "shop"}}}


@pytest.mark.parametrize(
    ("settings", "name", "refused"),
    [
        ({"cache": OWN_PATH}, "PATH", {log_in, run_command}),
        ({"cache": {"KEY_PREFIX": "shop"}}, "KEY_PREFIX", {run_command}),
        ({"COPYCAT_OPEN": {"namespace": "shop"}}, "namespace in COPYCAT_OPEN", {log_in, run_command}),
        ({"others": {"logins": NAMESPACE}, "SESSION_CACHE_ALIAS": "logins"}, "SESSION_CACHE_ALIAS", {log_in}),
        ({"others": {"logins": OWN_PATH}, "SESSION_CACHE_ALIAS": "logins"}, "", set()),
        ({"cache": {"OPTIONS": {"PATH": "django/cache"}}, "others": {"once": OWN_PATH}}, "", set()),
        ({"cache": {"KEY_PREFIX": "shop", "OPTIONS": OWN_PATH["OPTIONS"] | NAMESPACE["OPTIONS"]}}, "", set()),
    ],
)
def test_separation_that_would_be_ignored_is_refused_until_copycat_is_set(site, place, settings, name, refused):
    with site(**settings):
        for use in (log_in, run_command):
            if use in refused:
                with pytest.raises(ConfigurationError, match=f"{name}.* set COPYCAT"):
                    use()
            else:
                assert use()
        errors = [each.msg for each in check_locations() if each.is_serious()]
        assert [name in each for each in errors] == [True] * (log_in in refused)

    with site(**settings, COPYCAT=str(place)):
        assert read(log_in()) == {"user": "ann"}
        assert run_command() == "ran"


def test_namespace_in_the_url_of_the_cache_separates_sessions(site):
    with site({"LOCATION": "copycat://127.0.0.1:1/shop", **OWN_PATH}):  # the check opens nothing
        assert check_locations() == []


def test_setting_copycat_moves_neither_sessions_nor_locks(site, place):
    with site():
        cookie = log_in()

    with site({"KEY_PREFIX": "shop", **OWN_PATH}, COPYCAT=str(place)):
        assert read(cookie) == {"user": "ann"}
        with place.handle("django/commands/report", DistributedLock).hold():
            assert run_command() is None
