"""Tests of `durable=False` in the settings of Django's cache and of `limits`."""

from pathlib import Path
from typing import Any

import pytest

from copycat.errors import ConfigurationError
from copycat.plugins import Location
from copycat.resource.operations import LIST, is_durable

pytest.importorskip("django")
pytest.importorskip("limits")
import limits
from django.contrib.sessions.backends.cache import SessionStore as CacheSessionStore
from django.core.cache import caches
from django.test import override_settings

import copycat.limits  # noqa: F401  # registers the scheme
from copycat.django.apps import check_locations
from tests.django.support import configure_django

configure_django()


class SessionStore(CacheSessionStore):
    """Makes this module a session engine that derives from Django's `cache` engine."""


@pytest.fixture(autouse=True)
def _fresh_resources(place: Location) -> None:
    """Delete the resources of earlier tests, with the handles through which this process has set their options."""
    place._ensure_open().cached_objects.clear()
    for path in place.copycat.paths():
        place.copycat.delete(path)


def non_durable_paths(place: Location) -> list[str]:
    rows = place.loop.wait(place.loop.copycat._query, LIST, ("", "", 100), ..., "list")
    return [path for path, *entry in rows if not is_durable(entry)]


def cache_setting(place: object, **options: Any) -> dict[str, Any]:
    return {"BACKEND": "copycat.django.Cache", "LOCATION": str(place), "OPTIONS": options}


@pytest.mark.slow
def test_django_option_applies_to_the_cache_but_not_to_its_locks_or_sessions(place: Location) -> None:
    from copycat.django import SessionStore as OwnSessionStore

    others = {"redis": {"BACKEND": "django.core.cache.backends.dummy.DummyCache", "LOCATION": ["redis://localhost"]}}
    with override_settings(
        CACHES={"default": cache_setting(place, DURABLE=False), **others}, SESSION_ENGINE="copycat.django"
    ):
        with caches["default"].lock("a"):
            caches["default"].set("a", 1)
        OwnSessionStore().create()
        assert non_durable_paths(place) == ["django/cache"]
        assert "copycat.W002" not in [each.id for each in check_locations()]
    with override_settings(CACHES={"default": cache_setting(place)}):
        assert caches["default"].get("a") == 1
        assert non_durable_paths(place) == []


@pytest.mark.parametrize(
    ("engine", "alias", "other_options", "is_ignored"),
    [
        ("django.contrib.sessions.backends.cache", "default", {"PATH": "other"}, True),
        (__name__, "default", {"PATH": "other"}, True),
        ("django.contrib.sessions.backends.cache", "other", {"DURABLE": False}, True),
        ("django.contrib.sessions.backends.db", "default", {}, True),
        ("django.contrib.sessions.backends.cache", "other", {"PATH": "other"}, False),
        ("django.contrib.sessions.backends.cached_db", "default", {"PATH": "other"}, False),
    ],
)
def test_django_cache_stays_durable_for_sessions_and_for_a_durable_alias(
    place: Location, engine: str, alias: str, other_options: dict[str, Any], is_ignored: bool
) -> None:
    configured = {"default": cache_setting(place, DURABLE=False), "other": cache_setting(place, **other_options)}
    with override_settings(CACHES=configured, SESSION_ENGINE=engine, SESSION_CACHE_ALIAS=alias):
        caches["default"].set("a", 1)
        assert non_durable_paths(place) == ([] if is_ignored else ["django/cache"])
        assert ("copycat.W002" in [each.id for each in check_locations()]) == is_ignored


def test_option_must_be_a_bool(tmp_path: Path) -> None:
    with override_settings(CACHES={"default": cache_setting(tmp_path, DURABLE="False")}):
        assert "copycat.E001" in [each.id for each in check_locations()]
        with pytest.raises(ConfigurationError, match="DURABLE"):
            caches["default"]
    with pytest.raises(ConfigurationError, match="durable"):
        limits.storage.storage_from_string(f"copycat://{tmp_path}", durable="False")


def test_limits_option_applies_to_every_strategy(place: Location, url: str) -> None:
    for options, expected in [({"durable": False}, ["limits/hits", "limits/windows"]), ({}, [])]:
        storage = limits.storage.storage_from_string(url, **options)
        storage.incr("a", 60)
        storage.acquire_entry("a", 5, 60)
        assert non_durable_paths(place) == expected
