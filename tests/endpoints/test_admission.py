"""Tests the table "Who gets in" of the page on security: each route of each port, as each caller, in each setting."""

import pytest

from copycat.etcd.service import REQUIRED_RIGHTS
from tests.endpoints import admission
from tests.endpoints.admission import CALLERS_BY_PHRASE, PUBLIC, Server, documented_table
from tests.support.other_user import needs_other_user

PERMISSIONS_ON = "--tls, permissions on"
FLAGS = {
    "No TLS": [],
    "--insecure": ["--insecure"],
    "--tls-optional": ["--tls", "--tls-optional"],
    "--tls": ["--tls"],
    "--shared": ["--shared"],
}


def test_every_route_and_command_in_the_code_has_a_row() -> None:
    assert admission.routes_with_rows() == admission.routes_in_code()
    assert set(admission.ETCD_CALLS) == set(REQUIRED_RIGHTS)
    assert set(documented_table()) == {*FLAGS, PERMISSIONS_ON}


def check_setting(folder, setting: str, *, etcd_tls: bool, is_thorough: bool) -> None:
    """Compare a server with its columns of the table. Unless `is_thorough`, try only the first route of each row."""
    table = documented_table()
    server = Server(folder, FLAGS[setting], etcd_tls=etcd_tls)
    wrong = []
    with server.running():
        for mode in ("off", "watch", "on") if server.has_tls else ("off",):
            if server.has_tls:
                server.owner.access.set_mode(mode)
            cells = table[PERMISSIONS_ON if mode == "on" else setting].copy()
            if setting == "--tls-optional":  # permissions do not close the port itself
                cells["member", PUBLIC] = table[setting]["member", PUBLIC]
            tried = set()
            for port, row, route, gets_in in server.ways():
                if ((port, row) in tried and not is_thorough) or (etcd_tls and port != "--etcd-tls"):
                    continue
                tried.add((port, row))
                callers = server.callers_at(port)
                expected = {name for phrase in cells[port, row].split(", ") for name in CALLERS_BY_PHRASE[phrase]}
                admitted = {name for name, caller in callers.items() if gets_in(caller)}
                if admitted != expected & callers.keys():
                    wrong.append(f"permissions {mode}, {port}, {route}: {sorted(admitted)}, not {cells[port, row]}")
            assert tried == {(port, row) for port, row in cells if (port == "--etcd-tls") == etcd_tls}
    assert not wrong, "\n".join(wrong)


@needs_other_user
@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize(("setting", "etcd_tls"), [*((each, False) for each in FLAGS), ("--tls", True)])
def test_each_row_admits_the_documented_callers(tmp_path, setting: str, etcd_tls: bool) -> None:
    check_setting(tmp_path, setting, etcd_tls=etcd_tls, is_thorough=setting == "No TLS")


@needs_other_user
@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.process
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("setting", "etcd_tls"),
    [(each, tls) for each in FLAGS for tls in (False, True) if not (tls and each == "--shared")],
)
def test_each_route_admits_the_documented_callers(tmp_path, setting: str, etcd_tls: bool) -> None:
    check_setting(tmp_path, setting, etcd_tls=etcd_tls, is_thorough=True)
