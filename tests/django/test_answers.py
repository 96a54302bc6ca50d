"""Tests that Django's cache raises an error where it cannot give the right answer."""

from decimal import Decimal

import pytest

from copycat.errors import ConnectError
from tests.django.outages import call, outage

pytest.importorskip("django")
from django.test import override_settings

from copycat.django import Cache
from tests.django.support import configure_django

configure_django()


class Two:
    """An integer that is not an int, like those of numpy."""

    def __index__(self):
        return 2


@pytest.mark.parametrize("method", ["incr", "aincr"])
@pytest.mark.parametrize(
    ("value", "delta"),
    [
        (1, 0.5),
        (1, 1.0),
        (1, "1"),
        (1, 1 << 63),
        (0.5, 1),
        (Decimal(1), 1),
        (1 << 63, 1),
        ((1 << 63) - 1, 1),
        (None, 1),
    ],
)
def test_incr_refuses_other_numbers_without_reporting_a_missing_key(place, method, value, delta):
    cache = Cache(str(place), {})
    cache.set("total", value)

    with pytest.raises(TypeError, match="integers of at most 64 bits") as raised:
        call(cache, method, "total", delta)

    assert not isinstance(raised.value, ValueError)
    assert cache.get("total", "missing") == value


def test_incr_accepts_any_kind_of_integer_as_its_step(place):
    cache = Cache(str(place), {})
    cache.set("total", 1)

    assert [cache.incr("total", Two()), cache.incr("total", True), cache.decr("total", 5)] == [3, 4, -1]


@pytest.mark.parametrize(
    ("options", "ignores_everywhere", "raises"),
    [
        ({}, False, True),
        ({"RAISE_ERRORS": False}, False, False),
        ({"IGNORE_EXCEPTIONS": True}, False, False),
        ({}, True, False),
        ({"IGNORE_EXCEPTIONS": False}, True, True),
        ({"IGNORE_EXCEPTIONS": True, "RAISE_ERRORS": True}, True, True),
    ],
)
def test_outage_is_an_error_unless_a_setting_ignores_it(place, options, ignores_everywhere, raises):
    with override_settings(DJANGO_REDIS_IGNORE_EXCEPTIONS=ignores_everywhere):
        cache = Cache(str(place), {"OPTIONS": options})

    with outage():
        if raises:
            with pytest.raises(ConnectError):
                cache.add("event", 1)
        else:
            assert cache.add("event", 1) is False


@pytest.mark.parametrize("name", ["SOCKET_TIMEOUT", "socket_timeout"])
def test_timeout_is_read_under_the_names_of_both_redis_backends(place, name):
    assert Cache(str(place), {"OPTIONS": {name: 7}})._location._outage_timeout_seconds == 7
