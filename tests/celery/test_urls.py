"""Tests of Celery broker and result URLs: they are displayed as written, and can be part of a failover list."""

import subprocess
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

import pytest

from copycat.errors import ConfigurationError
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


def make_transport(url: Any, settings: dict[str, Any], **options: Any) -> Any:
    """Return an application's transport, which has not connected."""
    app = celery.Celery("shop", broker=url, set_as_current=False)
    app.conf.update(settings, broker_transport_options=options)
    return app.connection_for_write().transport


@pytest.mark.parametrize("name", ["global_keyprefix", "fanout_prefix", "master_name", "broker_vhost"])
def test_setting_that_separates_applications_is_refused_unless_it_is_the_namespace(name: str) -> None:
    def make(url: str, **options: Any) -> Any:
        if name == "broker_vhost":
            return make_transport(url, {name: "/shop:"}, **options)
        return make_transport(url, {}, **options, **{name: "/shop:"})

    assert make(f"{OTHER}/shop").location.namespace == "shop"
    assert make(OTHER, open={"namespace": "shop"}).location.namespace == "shop"
    for url in (OTHER, f"{OTHER}/billing"):
        with pytest.raises(ConfigurationError, match=f'Remove {name} to keep the tasks .*"namespace": "shop"'):
            make(url)


def test_priorities_and_credentials_of_redis_are_refused() -> None:
    with pytest.raises(ConfigurationError, match=r"priority_steps .* task_queue_max_priority"):
        make_transport(OTHER, {}, priority_steps=[0, 5])
    for name, value in {
        "broker_use_ssl": {"ssl_ca_certs": "ca.pem"},
        "broker_user": "a",
        "broker_password": "b",
    }.items():
        with pytest.raises(ConfigurationError, match=rf"{name} .*\?tls=FILE"):
            make_transport(OTHER, {name: value})


def test_settings_that_change_nothing_or_belong_to_another_broker_are_accepted() -> None:
    harmless = {"global_keyprefix": "", "fanout_prefix": True, "visibility_timeout": 60}
    assert make_transport(f"{OTHER}/3", {"broker_vhost": "/"}, **harmless).location.namespace == "3"
    assert (
        make_transport([OTHER, "memory://"], {"broker_use_ssl": True, "broker_vhost": "shop"}).location.namespace == ""
    )


@pytest.mark.long
@pytest.mark.process
def test_celery_cli_does_not_import_plugin_eagerly() -> None:
    program = "import sys, celery.bin.celery; print(*sys.modules)"

    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()

    assert "copycat.celery.command" in loaded
    assert "copycat.plugins" not in loaded
