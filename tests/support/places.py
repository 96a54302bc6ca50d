"""Each way to say where the data is: in a program, in the settings of a framework, or on the command line."""

import json
from argparse import Namespace
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest

import copycat
from copycat.cli import server
from copycat.cli.command import MEMBERS_SETTING, Setting, resolve_settings
from copycat.cli.servers import parse_cluster_location, parse_member_addresses
from copycat.util.place import DataDirectory

celery = pytest.importorskip("celery")
channels = pytest.importorskip("copycat.channels")
django_settings = pytest.importorskip("copycat.django.apps")
limits = pytest.importorskip("limits")

Place = tuple[str, ...]
"""A directory; or addresses, and after "/" a namespace."""


def place_of_open(text: str) -> Place:
    """What `copycat.open` makes of it."""
    found: Any = copycat.open(text, name="here")
    if isinstance(found, copycat.CopycatReplica):
        return (str(Path(found.server.storage.directory or "")),)
    if not isinstance(found, copycat.CopycatClient):
        return (str(Path(found._replica_host._storage.directory)),)  # a directory that is shared
    return place_of_servers([member.address for member in found._client.members], found._namespace)


def place_of_servers(addresses: list[str], namespace: str) -> Place:
    return (*addresses, *([f"/{namespace.rstrip('/')}"] if namespace else []))


def place_of_location(location: Any) -> Place:
    """What a setting of a framework names, when it is opened."""
    return (str(location.directory),) if location.directory else place_of_open(str(location))


def celery_app(text: str, **more: str) -> Any:
    app = celery.Celery("shop", broker=text, backend=text, set_as_current=False)
    app.conf.update(more)
    return app


def place_of_beat(text: str) -> Place:
    from copycat.celery.schedule import Scheduler

    return place_of_location(Scheduler(celery_app("memory://", beat_place=text), lazy=True)._location)


def place_of_django_setting(text: str, monkeypatch: pytest.MonkeyPatch) -> Place:
    monkeypatch.setattr(django_settings, "settings", SimpleNamespace(COPYCAT=text))
    return place_of_location(django_settings.sessions_and_locks_location())


def read_setting(setting: Setting, text: str, monkeypatch: pytest.MonkeyPatch, *, file: Path | None = None) -> Any:
    """What a command reads from its environment, or its file."""
    environment = {setting.variable("COPYCAT_"): text}
    if file is not None:
        file.write_text(f"[server]\n{setting.name} = {json.dumps(text)}\n", encoding="utf-8")
        environment = {"COPYCAT_CONFIG": str(file)}
    options = Namespace(config=None, **{setting.attribute_name: None})
    resolve_settings([setting], options, command="server", prefix="COPYCAT_", environment=environment)
    return getattr(options, setting.attribute_name)


DATA: Final = next(each for each in server.SETTINGS if each.name == "data")

Reader = Callable[[str, Any], Place]

FOR_ALL: dict[str, Reader] = {
    "copycat.open": lambda text, _: place_of_open(text),
    "Django's LOCATION": lambda text, _: place_of_location(
        django_settings.cache_location("default", {"LOCATION": text})
    ),
    "Django's COPYCAT": place_of_django_setting,
    "Channels": lambda text, _: place_of_location(channels.Layer(text)._location),
    "Celery's beat": lambda text, _: place_of_beat(text),
}
"""Readers that take paths and URLs."""

FOR_URLS: dict[str, Reader] = {
    "Celery's broker": lambda text, _: place_of_location(celery_app(text).connection().transport.location),
    "Celery's results": lambda text, _: place_of_location(celery_app(text).backend._location),
    "limits": lambda text, _: place_of_location(limits.storage.storage_from_string(text)._location),
}


def place_of_members_variable(text: str, monkeypatch: pytest.MonkeyPatch) -> Place:
    """What `COPYCAT_MEMBERS` names."""
    named = read_setting(MEMBERS_SETTING, text, monkeypatch)
    place = parse_cluster_location(named)
    if isinstance(place, DataDirectory):
        return (str(Path(place.path)),)
    return tuple(member.address for member in parse_member_addresses(named))
