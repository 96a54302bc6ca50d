"""What `tls=` may name, what is said of files that cannot be used, and renewals."""

import asyncio
import gzip
import logging
import ssl
import time
from base64 import b64encode
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from copycat.errors import ConfigurationError
from copycat.io.transport.expiry import DAY_SECONDS
from copycat.io.transport.tls import RELOAD_INTERVAL_SECONDS, Credentials, ThirdPartyServerCredentials
from copycat.io.transport.transport import Principal, Role, principal_from_certificate, principal_uri
from copycat.testing.simulator.loop import SIMULATION_START_WALL_MS, SimulatedClock, VirtualLoop
from tests.support.certificates import Certificates


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


def parts(file: Path) -> list[str]:
    """Key, certificate, and that of the CA."""
    return ["-----BEGIN" + part for part in file.read_text().split("-----BEGIN")[1:]]


def name_of(credentials: Credentials) -> str:
    return str(credentials.contexts.principal)


def test_credentials_can_be_loaded_from_a_directory(certificates: Certificates, tmp_path: Path) -> None:
    for name, part in zip(("tls.key", "tls.crt", "ca.crt"), parts(certificates.member("a")), strict=True):
        (tmp_path / name).write_text(part)

    assert name_of(Credentials(tmp_path)) == "member 'a'"


def test_key_and_certificate_may_appear_in_either_order(certificates: Certificates) -> None:
    key, own, authority = parts(file := certificates.member("a"))
    file.write_text(own + key + authority)

    assert name_of(Credentials(file)) == "member 'a'"


def test_invalid_pem_file_error_explains_the_problem(certificates: Certificates) -> None:
    (key, own, authority), (other, *_) = parts(file := certificates.member("a")), parts(certificates.member("b"))
    stranger = parts(Certificates(certificates.directory).member("c"))[1]
    for text, words in {
        own + authority: "it must contain a private key, its certificate, and the CA certificate",
        other + own + authority: "and the CA certificate (key values mismatch)",
        key + own: "has no CA certificate: append the CA certificate to the file",
        "": "has no CA certificate",
        key + own + stranger: "unable to get local issuer certificate",
        encrypted(key) + own + authority: "the TLS private key is encrypted: store it without a password",
    }.items():
        file.write_text(text)
        with pytest.raises(ConfigurationError) as caught:
            Credentials(file)
        assert words in str(caught.value)


@pytest.mark.parametrize(
    "save",
    [
        lambda data: data.replace(b"-----\n-----", b"----------"),
        lambda data: data.replace(b"\n", b" "),
        lambda data: data.replace(b"\n", rb"\n"),
        lambda data: b"  " + data.replace(b"\n", b"\n  "),
        lambda data: data.decode().encode("utf-16"),
        lambda data: data.decode().encode("utf-16-le"),
        b64encode,
        gzip.compress,
    ],
    ids=["joined", "flattened", "escaped", "indented", "utf-16", "utf-16 without a mark", "base64", "gzip"],
)
@pytest.mark.parametrize("load", [Credentials, partial(ThirdPartyServerCredentials, request_client_certificate=False)])
def test_error_for_a_changed_pem_file_names_the_expected_form(certificates: Certificates, save: Any, load: Any) -> None:
    file = certificates.member("a")
    file.write_bytes(save(file.read_bytes()))

    with pytest.raises(ConfigurationError, match="uncompressed UTF-8 with its original line breaks"):
        load(file)


def encrypted(key: str) -> str:
    loaded = load_pem_private_key(key.encode(), None)
    return loaded.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"password")).decode()


def test_unreadable_credentials_file_raises_configuration_error(certificates: Certificates, tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"a\.pem cannot be read for TLS: No such file"):
        Credentials(tmp_path / "a.pem")
    with pytest.raises(
        ConfigurationError, match=r"it is a directory without tls\.crt, tls\.key, ca\.crt; name a file in it"
    ):
        Credentials(tmp_path)
    (tmp_path / "a.pem").write_bytes(b"\xff\x00")
    with pytest.raises(ConfigurationError, match="it is not UTF-8"):
        Credentials(tmp_path / "a.pem")


def test_expired_certificate_raises_configuration_error(certificates: Certificates) -> None:
    with pytest.raises(ConfigurationError, match="certificate has expired: renew it"):
        Credentials(certificates.user("orders", days=-1))


@pytest.mark.parametrize("name", ["a", "orders/../../admin", "mémo ü", "copycat:member/a"])
def test_principal_name_round_trips_through_a_certificate(certificates: Certificates, name: str) -> None:
    file = certificates.write("file", Role.USER, 9)
    file.write_bytes(certificates.authority.issue(Role.USER, name, datetime.now(UTC)))

    principal = Credentials(file).contexts.principal

    assert principal is not None
    assert (principal.role, principal.name) == (Role.USER, name)


@pytest.mark.parametrize(
    "names",
    [
        (),
        (("DNS", "copycat:member/a"),),
        (("URI", "https://member/a"),),
        (("URI", "copycat:member/"),),
        (("URI", "copycat:owner/a"),),
        (("URI", "copycat:member/a/b"),),
        (("URI", "copycat:member/a"), ("URI", "copycat:user/b")),
    ],
)
def test_certificate_with_missing_or_ambiguous_name_has_no_principal(names: tuple[tuple[str, str], ...]) -> None:
    assert principal_from_certificate({"subjectAltName": names, "serialNumber": "01"}) is None


def test_member_certificate_also_matches_ids_with_a_numeric_suffix() -> None:
    principal = Principal(Role.MEMBER, "c", "01")

    assert [name for name in ("c", "c.2", "c.10", "c.", "c.x", "c2", "d", "c.2.3") if principal.is_member(name)] == [
        "c",
        "c.2",
        "c.10",
    ]
    assert not Principal(Role.USER, "c", "01").is_member("c")
    assert principal_uri(Role.MEMBER, "10.0.0.1:5001") == "copycat:member/10.0.0.1%3A5001"


@pytest.mark.slow
def test_changed_file_is_reloaded_and_invalid_file_is_logged_once(
    certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    file = certificates.member("a")
    credentials = Credentials(file)
    first = credentials.contexts
    credentials.reload_if_changed()
    assert credentials.contexts is first

    certificates.member("a")
    credentials.reload_if_changed()
    second = credentials.contexts
    assert second.principal != first.principal
    assert caplog.records == []

    for text, words in (
        ("", "has no CA certificate"),
        (certificates.member("b").read_text(), "the certificate of member 'b', but this process is member 'a'"),
    ):
        file.write_text(text)
        credentials.reload_if_changed()
        credentials.reload_if_changed()
        (record,) = caplog.records
        assert words in record.getMessage()
        assert record.getMessage().endswith("until that is fixed, the previous certificate is used")
        caplog.clear()
    file.unlink()
    credentials.reload_if_changed()
    credentials.reload_if_changed()
    assert len(caplog.records) == 1
    assert credentials.contexts is second

    certificates.member("a")
    credentials.reload_if_changed()
    assert credentials.contexts is not second


@pytest.mark.slow
def test_member_with_suffixed_id_reloads_a_certificate_for_its_base_name(
    certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    file = certificates.member("a.2")
    credentials = Credentials(file)
    file.write_text(certificates.member("a").read_text())
    credentials.reload_if_changed()
    assert (str(credentials.contexts.principal), caplog.records) == ("member 'a'", [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("member_id", "accepted"),
    [("b", {"b"}), ("b.2", {"b", "b.2"}), ("", {"b", "b.2", "b.3"})],
    ids=["b", "b.2", "client"],
)
def test_every_port_reloads_exactly_the_certificates_with_which_its_member_could_start(
    certificates: Certificates, tmp_path: Path, member_id: str, accepted: set[str]
) -> None:
    texts = {name: certificates.member(name).read_text() for name in ("b", "b.2", "b.3", "c", "c.2")}
    texts["user b"] = certificates.user("b").read_text()
    file = tmp_path / "own.pem"
    for first in accepted:
        for name, text in texts.items():
            file.write_text(texts[first])
            own, third_party = Credentials(file), ThirdPartyServerCredentials(file, is_member_file=True)
            own.member_id = third_party.member_id = member_id
            before = own.contexts
            file.write_text(text)
            own.reload_if_changed(force=True)
            reloaded = (own.contexts is not before, third_party.reload_if_changed(force=True))
            assert reloaded == (name in accepted,) * 2, (first, name)


@pytest.mark.slow
def test_credential_files_are_polled_periodically_until_close(certificates: Certificates) -> None:
    credentials = Credentials(certificates.member("a"))

    async def test() -> None:
        first = credentials.contexts
        credentials.start_reloading()
        credentials.start_reloading()
        certificates.member("a")
        await asyncio.sleep(RELOAD_INTERVAL_SECONDS - 1)
        assert credentials.contexts is first
        await asyncio.sleep(2)
        second = credentials.contexts
        assert second is not first
        credentials.close()
        certificates.member("a")
        await asyncio.sleep(10 * RELOAD_INTERVAL_SECONDS)
        assert credentials.contexts is second

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(test())


@pytest.mark.slow
def test_certificate_expiry_is_logged_daily_during_the_last_30_days(
    certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    now = datetime.now(UTC)
    hour = 0
    clock = SimulatedClock(lambda: hour * DAY_SECONDS / 24, offset=now.timestamp() - SIMULATION_START_WALL_MS / 1000)
    credentials = Credentials(certificates.member("a", days=40), clock)
    warned = []
    for hour in range(24 * 13):
        credentials.reload_if_changed()
        if caplog.records:
            warned.append(hour)
            last_day = (now + timedelta(days=40)).date()
            assert caplog.records[0].getMessage() == (
                f"{certificates.directory / 'a.pem'}: the certificate of member a expires on {last_day}: renew it "
                "where ca.key is, with copycat certificates --members a --renew"
            )
            caplog.clear()
    assert warned == [240, 264, 288]

    certificates.member("a")
    credentials.reload_if_changed()
    assert caplog.records == []


@pytest.mark.slow
def test_user_supplied_ssl_context_is_used_unchanged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    context = ssl.create_default_context()
    credentials = Credentials(context)
    credentials.reload_if_changed()

    assert credentials.contexts.client_context is context
    assert (credentials.contexts.principal, credentials.contexts.expiry_date) == (None, None)
    assert caplog.records == []


def host_shown(listening: ssl.SSLContext, dialling: ssl.SSLContext) -> Any:
    """What the certificate that a listener shows names, as a caller sees it."""
    to_caller, to_listener = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller = dialling.wrap_bio(to_caller, to_listener)
    listener = listening.wrap_bio(to_listener, to_caller, server_side=True)
    for end in (caller, listener) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return [value for kind, value in (caller.getpeercert() or {})["subjectAltName"] if kind != "URI"]


@pytest.mark.long
@pytest.mark.parametrize("asks", [True, False])
@pytest.mark.parametrize("days", [20, 0.01, -3])
def test_foreign_credentials_report_the_certificate_expiry_time(
    days: float, asks: bool, certificates: Certificates
) -> None:
    credentials = ThirdPartyServerCredentials(certificates.member("a", days=days), request_client_certificate=asks)
    assert credentials.expiries[0].expires_at == pytest.approx(time.time() + days * DAY_SECONDS, abs=600)
    certificates.member("a", days=700)
    credentials.reload_if_changed()
    assert credentials.expiries[0].expires_at == pytest.approx(time.time() + 700 * DAY_SECONDS, abs=600)


@pytest.mark.slow
def test_foreign_credentials_reload_a_changed_certificate_file(
    certificates: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    file = certificates.member("a", host="old.example")
    credentials = ThirdPartyServerCredentials(file, request_client_certificate=True)
    caller = certificates.context(certificates.user("patroni"))
    assert host_shown(credentials.context, caller) == ["old.example"]

    certificates.member("a", host="10.0.0.1")
    credentials.reload_if_changed()
    assert host_shown(credentials.context, caller) == ["10.0.0.1"]

    file.write_text("")
    credentials.reload_if_changed()
    assert "has no CA certificate" in caplog.text
    assert host_shown(credentials.context, caller) == ["10.0.0.1"]
