"""Fixtures for the tests of the plug-ins: a shared directory, its URL, and a Redis server."""

from collections.abc import Iterator
from typing import Any

import pytest

from copycat.plugins import PATIENCE_SECONDS, Location
from tests.support.redis_server import RedisServer, running_redis


@pytest.fixture(scope="module", autouse=True)
def generous_patience() -> Iterator[None]:
    """Calls that name no patience have more than a web request has: a busy machine is no outage."""
    make = Location.__init__

    def make_patient(*arguments: Any, patience: float | None = None, **options: Any) -> None:
        make(*arguments, patience=30 if patience == PATIENCE_SECONDS else patience, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Location, "__init__", make_patient)
        yield


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Location]:
    place = Location(tmp_path_factory.mktemp("place") / "data", setting="DATA")
    yield place
    place.copycat.close()


@pytest.fixture
def url(place: Location) -> str:
    """As Celery and `limits` have it."""
    return f"copycat://{place}"


@pytest.fixture(scope="module")
def redis_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    with running_redis(tmp_path_factory.mktemp("redis")) as server:
        yield server
