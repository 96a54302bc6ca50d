"""Tests that requests keep their bodies whatever is installed, and that an incompatible uvicorn fails at startup."""

import json
import re
from contextlib import closing
from http.client import HTTPConnection

import pytest
from packaging.requirements import Requirement
from uvicorn.protocols.http import h11_impl

from copycat import blocking
from copycat.errors import ConfigurationError
from copycat.etcd.gateway import JsonExchange
from copycat.etcd.messages import MalformedError
from copycat.web.connections import TESTED_UVICORN_VERSIONS
from copycat.web.serving import EtcdServer, HttpServer
from tests.support.repository import ROOT


def test_transaction_that_offers_an_upgrade_has_one_winner(caplog):
    with (
        blocking.open() as cc,
        EtcdServer(cc, "127.0.0.1:0") as server,
        closing(HTTPConnection("127.0.0.1", server.address.port, timeout=60)) as connection,
    ):
        for key, upgrade in ("YQ==", "h2c"), ("Yg==", "websocket"):
            put = {"request_put": {"key": key, "value": "AAAA" * 30_000}}
            body = json.dumps({"compare": [{"key": key, "target": "VERSION", "version": 0}], "success": [put]}).encode()
            outcomes = []
            for whole_or_chunks in body, [body[:9], body[9:]], body:
                connection.request("POST", "/v3/kv/txn", whole_or_chunks, {"Connection": "Upgrade", "Upgrade": upgrade})
                response = connection.getresponse()
                outcomes.append((response.status, json.load(response).get("succeeded", False)))
            assert outcomes == [(200, True), (200, False), (200, False)]
    assert not [each for each in caplog.records if each.name.startswith("uvicorn") and each.levelname != "INFO"]


def exchange_without_body(headers):
    async def receive():
        return {"type": "http.request"}

    return JsonExchange({"method": "POST", "path": "/v3/kv/txn", "headers": headers.items()}, receive, None)


@pytest.mark.parametrize(
    "headers", [{b"content-length": b"10"}, {b"transfer-encoding": b"chunked", b"upgrade": b"h2c"}]
)
async def test_request_is_refused_if_the_programs_own_server_drops_its_body(headers):
    with pytest.raises(MalformedError, match="dropped the request body"):
        await exchange_without_body(headers).read_message()
    with pytest.raises(MalformedError, match="dropped the request body"):
        await anext(exchange_without_body(headers).read_messages())


@pytest.mark.parametrize(
    "headers", [{}, {b"content-length": b"0", b"upgrade": b"h2c"}, {b"transfer-encoding": b"chunked"}]
)
async def test_empty_body_is_an_empty_request(headers):
    assert await exchange_without_body(headers).read_message() == {}


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (h11_impl, "H11Protocol"),
        (h11_impl.H11Protocol, "__init__"),
        (h11_impl.H11Protocol, "on_response_complete"),
        (h11_impl.H11Protocol, "_unset_keepalive_if_required"),
        (h11_impl.RequestResponseCycle, "__init__"),
    ],
)
def test_incompatible_uvicorn_fails_at_startup_and_names_the_tested_versions(owner, name, monkeypatch):
    async def app(scope, receive, send):
        pytest.fail("no request is served")

    monkeypatch.delattr(owner, name)
    with pytest.raises(ConfigurationError, match=f"lacks internals .*{TESTED_UVICORN_VERSIONS}"):
        HttpServer(app, "127.0.0.1:0")


@pytest.mark.parametrize("file", ["pyproject.toml", "requirements-dev.lock"])
def test_tested_versions_include_the_oldest_and_the_pinned_uvicorn(file):
    version = re.search(r"uvicorn[>=]=([\d.]+)", (ROOT / file).read_text("utf-8"))[1]
    assert version in Requirement(TESTED_UVICORN_VERSIONS).specifier
