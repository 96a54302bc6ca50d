"""Tests that admin commands with a probable mistake, such as a wildcard path or the wrong user, are refused."""

import pytest

from copycat.raft.machine.access import AccessMachine
from copycat.raft.machine.sessions import Sessions
from copycat.raft.protocol.rights import AdminCommand, Caller, Right
from copycat.raft.server.requests.administration import find_obvious_mistake

ADMIN = Caller("user/admin", "1")


@pytest.mark.parametrize(
    ("path", "instead"),
    [
        ("orders", ""),
        ("", ""),
        ("a*b", ""),
        ("orders/*", "write 'orders'"),
        ("orders*", "write 'orders'"),
        ("/orders/", "write 'orders'"),
        ("*", "leave the path out"),
        ("/", ""),  # which is everywhere
        ("/there", ""),
        ("there/*", ""),
    ],
)
def test_grant_refuses_wildcard_or_leading_slash_unless_such_a_path_exists(path: str, instead: str) -> None:
    access = AccessMachine(Sessions(), lambda: 0, lambda _: True)
    why = find_obvious_mistake(AdminCommand.GRANT, ["ann", path, 1], access, ["orders/eu", "/there/a", "there/*"], [])
    assert why.endswith(instead)
    assert bool(why) is bool(instead)


def test_certificate_serial_can_be_revoked_for_second_user_after_known_owner() -> None:
    access = AccessMachine(Sessions(), lambda: 0, lambda _: True)
    connected = [Caller("user/red", "7")]
    why = find_obvious_mistake(AdminCommand.REVOKE_CERTIFICATE, ["blue", "07"], access, [], connected)
    assert why == "certificate 7 belongs to user/red, not to user/blue"

    access.run_admin_command(1, AdminCommand.REVOKE_CERTIFICATE, ADMIN, ["red", "7"])
    assert find_obvious_mistake(AdminCommand.REVOKE_CERTIFICATE, ["blue", "07"], access, [], connected) == ""


def test_certificate_owner_is_remembered_from_earlier_admin_command() -> None:
    access = AccessMachine(Sessions(), lambda: 0, lambda _: True)
    access.run_admin_command(1, AdminCommand.GRANT, ADMIN, ["ann", "orders", int(Right.READ)])
    why = find_obvious_mistake(AdminCommand.REVOKE_CERTIFICATE, ["adnim", "1"], access, [], [])
    assert why == "certificate 1 belongs to user/admin, not to user/adnim"
