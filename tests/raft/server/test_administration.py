"""Tests that admin commands with a probable mistake, such as a wildcard path or the wrong user, are refused."""

import pytest

from copycat.raft.machine.access import AccessMachine
from copycat.raft.machine.sessions import Sessions
from copycat.raft.protocol.rights import Act, Caller, Right
from copycat.raft.server.administration import why_not_meant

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
def test_a_star_and_a_slash_in_front_are_refused_unless_there_is_something(path: str, instead: str) -> None:
    access = AccessMachine(Sessions(), lambda: 0, lambda _: True)
    why = why_not_meant(Act.GRANT, ["ann", path, 1], access, ["orders/eu", "/there/a", "there/*"], [])
    assert why.endswith(instead)
    assert bool(why) is bool(instead)


def test_a_number_can_be_revoked_for_a_second_user_once_its_known_holder_is_revoked() -> None:
    access = AccessMachine(Sessions(), lambda: 0, lambda _: True)
    connected = [Caller("user/red", "7")]
    why = why_not_meant(Act.REVOKE_CERTIFICATE, ["blue", "07"], access, [], connected)
    assert why == "certificate 7 is that of user/red, and not of user/blue"

    access.act(1, Act.REVOKE_CERTIFICATE, ADMIN, ["red", "7"])
    assert why_not_meant(Act.REVOKE_CERTIFICATE, ["blue", "07"], access, [], connected) == ""


def test_who_did_something_with_a_certificate_is_remembered() -> None:
    access = AccessMachine(Sessions(), lambda: 0, lambda _: True)
    access.act(1, Act.GRANT, ADMIN, ["ann", "orders", int(Right.READ)])
    why = why_not_meant(Act.REVOKE_CERTIFICATE, ["adnim", "1"], access, [], [])
    assert why == "certificate 1 is that of user/admin, and not of user/adnim"
