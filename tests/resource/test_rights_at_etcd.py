"""Tests that etcd keys keep requiring permissions once they have done so, however the last permission is removed."""

from types import SimpleNamespace
from typing import Any

import pytest

from copycat.cli.etcd import why_etcd_open
from copycat.io.serializer import Serializer
from copycat.raft.machine.access import AccessMachine
from copycat.raft.machine.sessions import Sessions
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.levels import NEWEST, OWN, Level
from copycat.raft.protocol.rights import Act, Right
from copycat.raft.server.machines import new_executor
from copycat.shipped import machines_for
from tests.resource.rights import Users

BOTH = Right.READ | Right.WRITE
WAYS = {
    "at once": [("patroni", "etcd", BOTH)],
    "one after the other": [("patroni", "etcd", Right.READ), ("patroni", "etcd", Right.WRITE)],
    "with a slash": [("patroni", "etcd/", BOTH)],
    "of several users": [("patroni", "etcd", BOTH), ("reader", "etcd", Right.READ)],
    "from above, too": [("patroni", "etcd", BOTH), ("patroni", "", BOTH)],
    "from above before": [("patroni", "", BOTH), ("patroni", "etcd", BOTH)],
}
"""How the last right at etcd can be taken away: who loses which, and where."""


def after(way: str, mode: str = "on", level: int = NEWEST) -> Users:
    """A cluster in which all this was granted, and then revoked."""
    users = Users(levels={OWN: level})
    for user, path, rights in WAYS[way]:
        users.allow(user, path, rights)
    assert users.turn(mode) is None
    assert users.executor.access.is_etcd_closed
    for user, path, rights in WAYS[way]:
        assert users.administer(Act.REVOKE, user, path, int(rights)).refusal is None
    assert users.executor.access.grants == {}
    return users


@pytest.mark.parametrize("mode", ["off", "watch", "on"])
@pytest.mark.parametrize("way", WAYS)
def test_etcd_stays_closed_also_in_snapshots_and_restored_clusters(way: str, mode: str) -> None:
    users = after(way, mode)
    assert users.executor.access.is_etcd_closed

    copy = new_executor(machines_for(), Serializer())
    restore(copy, list(capture(users.executor)))
    assert copy.access.is_etcd_closed
    copy.restart_as_new_cluster(copy.applied_index + 1)
    copy.access.open_to_all()
    assert copy.access.is_etcd_closed


@pytest.mark.parametrize("way", WAYS)
def test_below_its_level_the_state_is_that_of_earlier_releases(way: str) -> None:
    users = after(way, level=Level.SESSIONS_LEARN)

    assert not users.executor.access.is_etcd_closed
    assert len(next(users.executor.access.snapshot())) == 4


def test_etcd_is_opened_on_purpose_once_no_user_has_a_right_there() -> None:
    users = after("at once")
    users.allow("reader", "etcd", Right.READ)
    refusal = users.administer(Act.OPEN_ETCD).refusal
    assert refusal is not None
    assert refusal.message == "user/reader still has rights at 'etcd': revoke them first"
    assert users.administer(Act.REVOKE, "reader", "etcd", int(Right.READ)).refusal is None

    for _ in range(2):  # who got no answer asks again
        assert users.administer(Act.OPEN_ETCD).refusal is None
        assert not users.executor.access.is_etcd_closed
    users.allow("reader", "etcd", Right.READ)
    assert users.executor.access.is_etcd_closed


def test_quotas_and_a_closed_etcd_are_told_apart_in_snapshots() -> None:
    for is_closed in (False, True):
        for has_quota in (False, True):
            users = after("at once") if is_closed else Users()
            if has_quota:
                assert users.administer(Act.QUOTA, "user", "ann", 0, 0, 5, 0).refusal is None
            restored = AccessMachine(Sessions(), lambda: 0, lambda _level: True)
            restored.restore(users.executor.access.snapshot())
            assert (restored.is_etcd_closed, bool(restored.quotas)) == (is_closed, has_quota)


@pytest.mark.parametrize("way", WAYS)
def test_status_tells_of_a_port_that_was_opened_below_that_level(way: str) -> None:
    users = after(way, level=Level.SESSIONS_LEARN)
    health: Any = None
    driver: Any = SimpleNamespace(executor=users.executor)
    told = "etcd open: its clients need no right, since the last one at 'etcd' was revoked"

    assert why_etcd_open(health, driver) == told
    assert users.turn("watch") is None
    assert why_etcd_open(health, driver) is None, "nothing is refused anywhere"
    assert users.turn("on") is None
    users.allow("ann", "orders", Right.READ)
    assert why_etcd_open(health, driver) == told
    users.allow("ann", "etcd", Right.READ)
    assert why_etcd_open(health, driver) is None, "it is closed"


def test_status_is_silent_about_a_port_that_never_asked_for_rights_or_was_opened_on_purpose() -> None:
    users = Users()
    health: Any = None
    driver: Any = SimpleNamespace(executor=users.executor)
    users.allow("ann", "orders", Right.READ)
    assert users.turn("on") is None
    assert why_etcd_open(health, driver) is None
    users.allow("ann", "etcd", Right.READ)
    for act, *arguments in ((Act.REVOKE, "ann", "etcd", 1), (Act.OPEN_ETCD,)):
        assert users.administer(act, *arguments).refusal is None
        assert why_etcd_open(health, driver) is None
