"""Tests of the expiry and the reloading of certificates from other issuers."""

import os
import time
from itertools import permutations
from pathlib import Path

import pytest

from copycat.errors import ConfigurationError
from copycat.io.transport.expiry import DAY_SECONDS, due_expiry
from copycat.io.transport.tls import CertificateReloader, Credentials, ThirdPartyServerCredentials, load_tls_contexts
from tests.support.issuers import ADMIN, MEMBER, Issued

pytestmark = pytest.mark.slow


def after(days: float) -> int:
    return round((time.time() + days * DAY_SECONDS) * 1000)


@pytest.mark.parametrize("first", ["root", "upper", "lower", "a"])
def test_certificate_ends_with_the_first_link_of_its_chain(first: str, tmp_path: Path) -> None:
    chain = {}
    parent = None
    for name in ("root", "upper", "lower", "a"):
        days = (-400, 40 if name == first else 400)
        parent = chain[name] = Issued(name, parent, uri=MEMBER if name == "a" else "", days=days)
    former = Issued("former", days=(-400, -1))
    chain["a"].write_directory(tmp_path, [chain["lower"], chain["upper"]], [former, chain["root"]])
    contexts = load_tls_contexts(tmp_path)
    assert contexts.expiry_date == chain[first].last_day
    assert contexts.renewal_advice(after(9)) is None
    assert ("--renew" if first == "a" else f"the CA {first!r}") in str(contexts.renewal_advice(after(11)))
    assert contexts.describe_expiry(after(39)) is None
    assert f"expired on {chain[first].last_day}" in str(contexts.describe_expiry(after(41)))


@pytest.mark.parametrize("keeps_key", [True, False])
@pytest.mark.parametrize(("uri", "usages"), [(MEMBER, ["server auth", "client auth"]), (ADMIN, ["client auth"])])
def test_renewed_ca_of_the_same_name_counts_only_if_its_key_has_signed(
    keeps_key: bool, uri: str, usages: list[str], tmp_path: Path
) -> None:
    old = Issued("ca", days=(-400, 5))
    new = Issued("ca", days=(-1, 500), key=old.key if keeps_key else None)
    for trusted in permutations([old, new]):
        for signer in (old, new):
            file = Issued("a", signer, uri=uri, usages=usages).write(tmp_path / "a.pem", *trusted)
            assert load_tls_contexts(file).expiry_date == (new if keeps_key else signer).last_day


def test_expired_root_above_a_trusted_intermediate_only_warns(tmp_path: Path) -> None:
    root = Issued("root", days=(-400, -1))
    ca = Issued("ca", root)
    contexts = load_tls_contexts(Issued("a", ca, uri=MEMBER).write(tmp_path / "a.pem", ca, root))
    assert contexts.describe_expiry(after(0)) is None
    assert "the CA 'root'" in str(contexts.renewal_advice(after(0)))


def test_error_names_an_expired_ca(tmp_path: Path) -> None:
    ca = Issued("ca", days=(-400, -1))
    file = Issued("admin", ca, uri=ADMIN, usages=["client auth"]).write(tmp_path / "admin.pem", ca)
    with pytest.raises(ConfigurationError, match=f"its CA 'ca' expired on {ca.last_day}: renew or change the CA"):
        Credentials(file)


@pytest.mark.parametrize(
    ("own_days", "ca_days", "quiet_day", "warning_day"),
    [
        (1, 1000, 0.9, 0.93),
        (90, 1000, 81, 83),
        (365, 1000, 334, 336),
        (1, 2, 0.9, 0.93),  # the CA is rotated, too
        (90, 89.9, 81, 83),
        (365, 40, 9, 11),  # no rotation comes before the end of the CA
    ],
)
def test_short_lived_certificate_warns_only_when_its_rotation_is_late(
    own_days: float, ca_days: float, quiet_day: float, warning_day: float, tmp_path: Path
) -> None:
    ca = Issued("ca", days=(-0.001, ca_days))
    contexts = load_tls_contexts(Issued("a", ca, uri=MEMBER, days=(-0.001, own_days)).write(tmp_path / "a.pem", ca))
    assert contexts.renewal_advice(after(quiet_day)) is None
    assert contexts.renewal_advice(after(warning_day)) is not None


def test_short_lived_certificate_does_not_hide_the_end_of_its_ca(tmp_path: Path) -> None:
    ca = Issued("ca", days=(-1000, 20))
    contexts = load_tls_contexts(Issued("a", ca, uri=MEMBER, days=(-0.1, 1)).write(tmp_path / "a.pem", ca))
    assert f"the CA 'ca' of member a expires on {ca.last_day}" in str(contexts.renewal_advice(after(0)))


@pytest.mark.parametrize("first", ["servers", "clients"])
def test_separate_file_warns_of_the_cas_of_both_sides(first: str, tmp_path: Path) -> None:
    servers, clients = (Issued(name, days=(-400, 20 if name == first else 400)) for name in ("servers", "clients"))
    file = Issued("etcd", servers, uri="urn:etcd", usages=["server auth"]).write(tmp_path / "e.pem", servers, clients)
    due = due_expiry(ThirdPartyServerCredentials(file).expiries, after(0))
    assert due is not None
    assert due.ca_name == first


def test_failed_reload_is_retried_and_each_reason_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    outcomes = iter(["old", "denied", "denied", "not yet valid", "new"])

    def read(_path: Path, _before: str | None) -> str:
        if (outcome := next(outcomes)) not in ("old", "new"):
            raise ConfigurationError(outcome)
        return outcome

    reloader = CertificateReloader(tmp_path / "a.pem", read)
    reloader.path.touch()
    assert [reloader.reload_if_changed() for _ in range(5)] == [False, False, False, True, False]
    assert reloader.last_loaded == "new"
    assert [each.partition(";")[0] for each in caplog.messages] == ["denied", "not yet valid"]


def test_inaccessible_folder_and_damaged_ca_do_not_end_the_reloading(tmp_path: Path) -> None:
    def deny(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    ca = Issued("ca")
    credentials = Credentials(Issued("a", ca, uri=MEMBER).write_directory(tmp_path, [], [ca]))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "stat", deny)
        credentials.reload_if_changed()
    first = credentials.contexts
    (tmp_path / "ca.crt").write_bytes(ca.pem.replace(b"M", "é".encode()))
    credentials.reload_if_changed()
    assert credentials.contexts is first
    (tmp_path / "ca.crt").write_bytes(ca.pem)
    credentials.reload_if_changed()
    assert credentials.contexts is not first


@pytest.mark.parametrize(("uri", "start"), [("copycat:member/b", -1), (ADMIN, -1), (MEMBER, 1)])
def test_other_ports_refuse_a_file_that_the_members_port_refuses(uri: str, start: int, tmp_path: Path) -> None:
    ca = Issued("ca")
    file = Issued("a", ca, uri=MEMBER).write(tmp_path / "a.pem", ca)
    credentials = ThirdPartyServerCredentials(file, is_member_file=True)
    first = credentials.context
    other = Issued("other")
    Issued("b", other, uri=uri, days=(start, 9)).write(file, other)
    credentials.reload_if_changed(force=True)
    assert credentials.context is first


@pytest.mark.parametrize(
    ("own_days", "ca_days", "reason"),
    [
        ((-9, -1), (-9, 9), "certificate expired"),
        ((1, 9), (-9, 9), "not yet valid"),
        ((-9, 9), (-9, -1), "'ca' expired"),
    ],
)
def test_port_with_a_file_of_its_own_keeps_its_valid_certificate(own_days, ca_days, reason, tmp_path, caplog):
    root = Issued("root")
    file = Issued("etcd", root, uri="urn:etcd").write(tmp_path / "etcd.pem", root)
    credentials = ThirdPartyServerCredentials(file)
    before = credentials.context, credentials.expiries
    ca = Issued("ca", days=ca_days)
    Issued("etcd", ca, uri="urn:etcd", days=own_days).write(file, ca)

    assert not credentials.reload_if_changed(force=True)
    assert (credentials.context, credentials.expiries) == before
    assert reason in caplog.text
    assert ThirdPartyServerCredentials(file).expiries  # a start has no other certificate
