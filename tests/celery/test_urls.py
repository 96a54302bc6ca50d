"""Tests of Celery broker and result URLs: they are displayed as written, and can be part of a failover list."""

import subprocess
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

import pytest

from copycat.plugins import Location
from copycat.testing.processes import free_ports
from tests.platforms import WINDOWS

celery = pytest.importorskip("celery")
kombu = pytest.importorskip("kombu")
pytest.importorskip("copycat.celery")

OTHER: Final = "copycat://other:5001,another:5001"

each_spelling = pytest.mark.parametrize(
    "url",
    [
        "copycat://h1:5001",
        "copycat://h1:5001,h2:5001,h3:5001",
        "copycat://h1:5001,h2:5001/shop?leader&tls=/etc/shop/a.pem",
        "copycat://C:\\shop\\data" if WINDOWS else "copycat:///srv/shop/data",
        "copycat:///C:/my%20shop/data" if WINDOWS else "copycat:///srv/my%20shop/data",
    ],
)


def application(url: str) -> Any:
    return celery.Celery("shop", broker=url, backend=url, set_as_current=False)


def inspected(connection: Any) -> dict[str, Any]:
    """What `celery inspect stats` says of the broker."""
    from celery.worker.consumer.connection import Connection

    found: dict[str, Any] = Connection.info(None, SimpleNamespace(connection=connection))["broker"]
    return found


@each_spelling
@pytest.mark.parametrize(
    "show",
    [
        pytest.param(lambda url: application(url).connection().as_uri(), id="banner and log, broker"),
        pytest.param(lambda url: application(url).backend.as_uri(), id="banner, results"),
        pytest.param(lambda url: application(url).backend.as_uri(include_password=True), id="results, all"),
        pytest.param(lambda url: kombu.Connection(url).as_uri(include_password=True), id="broker, all"),
        pytest.param(lambda url: kombu.Connection(url).clone().as_uri(), id="clone"),
        pytest.param(lambda url: inspected(kombu.Connection(url))["hostname"], id="inspect stats"),
        pytest.param(lambda url: application(url).conf.table(censored=True)["broker_url"], id="inspect conf, broker"),
        pytest.param(
            lambda url: application(url).conf.table(censored=True)["result_backend"], id="inspect conf, results"
        ),
        pytest.param(lambda url: application(url).bugreport().partition("results:")[2].split()[0], id="report"),
    ],
)
def test_url_is_displayed_exactly_as_written(show: Callable[[str], str], url: str) -> None:
    assert show(url) == url


@each_spelling
@pytest.mark.parametrize("write", [list, ";".join], ids=["list", "text"])
def test_connection_fails_over_to_next_url_in_list(write: Callable[[list[str]], Any], url: str) -> None:
    connection = kombu.Connection(write([OTHER, url]))

    for expected in (OTHER, url, OTHER, url):
        assert connection.as_uri() == connection.clone().as_uri() == expected
        assert str(connection.transport.location) == str(Location(expected, setting="broker_url"))
        assert len(inspected(connection)["alternates"]) == 2
        connection.maybe_switch_next()


def test_worker_fails_over_to_alternate_url_instead_of_waiting_out_outage(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.celery.role._permanent_roles", {"worker"})
    away = f"copycat://127.0.0.1:{free_ports(1)[0]}"
    errors: list[Exception] = []
    with kombu.Connection([away, url], transport_options={"socket_timeout": 0.05}) as connection:
        connection.ensure_connection(lambda error, _: errors.append(error), max_retries=1, interval_start=0)

        assert connection.as_uri() == url
    assert "broker_url: no answer from" in str(errors[0])  # the words of a call that fails fast


@pytest.mark.long
@pytest.mark.process
def test_celery_cli_does_not_import_plugin_eagerly() -> None:
    program = "import sys, celery.bin.celery; print(*sys.modules)"

    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()

    assert "copycat.celery.command" in loaded
    assert "copycat.plugins" not in loaded
