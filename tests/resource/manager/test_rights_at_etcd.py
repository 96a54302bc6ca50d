"""Tests that etcd keys keep requiring permissions once they have done so, however the last permission is removed."""

from types import SimpleNamespace
from typing import Any

import pytest

from copycat.builtin_resources import machine_factory
from copycat.cli.etcd import check_etcd_left_unprotected
from copycat.io.serializer import Serializer
from copycat.raft.machine.access import AccessMachine
from copycat.raft.machine.sessions import Sessions
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL, Level
from copycat.raft.protocol.rights import AdminCommand, Right
from copycat.raft.server.machines import new_executor
from tests.resource.manager.rights import WAYS, Users


def after(way: str, mode: str = "on", level: int = NEWEST_LEVEL) -> Users:
    """A cluster in which all this was granted, and then revoked."""
    users = Users(levels={CORE_LEVEL_NAME: level})
    for user, path, rights in WAYS[way]:
        users.allow(user, path, rights)
    assert users.turn(mode) is None
    assert users.executor.access.etcd_requires_rights
    for user, path, rights in WAYS[way]:
        assert users.administer(AdminCommand.REVOKE, user, path, int(rights)).refusal is None
    assert users.executor.access.grants == {}
    return users


@pytest.mark.parametrize("mode", ["off", "watch", "on"])
@pytest.mark.parametrize("way", WAYS)
def test_etcd_access_stays_restricted_after_snapshot_and_backup_restore(way: str, mode: str) -> None:
    users = after(way, mode)
    assert users.executor.access.etcd_requires_rights

    copy = new_executor(machine_factory(), Serializer())
    restore(copy, list(capture(users.executor)))
    assert copy.access.etcd_requires_rights
    copy.restart_as_new_cluster(copy.applied_index + 1)
    copy.access.turn_permissions_off()
    assert copy.access.etcd_requires_rights


@pytest.mark.parametrize("way", WAYS)
def test_access_state_keeps_old_format_below_feature_level(way: str) -> None:
    users = after(way, level=Level.SESSION_LEVEL_UPGRADES)

    assert not users.executor.access.etcd_requires_rights
    assert len(next(users.executor.access.snapshot())) == 4


def test_open_etcd_succeeds_only_after_all_etcd_permissions_are_revoked() -> None:
    users = after("at once")
    users.allow("reader", "etcd", Right.READ)
    refusal = users.administer(AdminCommand.OPEN_ETCD).refusal
    assert refusal is not None
    assert refusal.message == "user/reader still has rights at 'etcd': revoke them first"
    assert users.administer(AdminCommand.REVOKE, "reader", "etcd", int(Right.READ)).refusal is None

    for _ in range(2):  # who got no answer asks again
        assert users.administer(AdminCommand.OPEN_ETCD).refusal is None
        assert not users.executor.access.etcd_requires_rights
    users.allow("reader", "etcd", Right.READ)
    assert users.executor.access.etcd_requires_rights


def test_snapshot_stores_quotas_and_etcd_restriction_independently() -> None:
    for is_closed in (False, True):
        for has_quota in (False, True):
            users = after("at once") if is_closed else Users()
            if has_quota:
                assert users.administer(AdminCommand.QUOTA, "user", "ann", 0, 0, 5, 0).refusal is None
            restored = AccessMachine(Sessions(), lambda: 0, lambda _level: True)
            restored.restore(users.executor.access.snapshot())
            assert (restored.etcd_requires_rights, bool(restored.quotas)) == (is_closed, has_quota)


@pytest.mark.parametrize("way", WAYS)
def test_status_warns_if_revocation_left_etcd_unrestricted_on_older_release(way: str) -> None:
    users = after(way, level=Level.SESSION_LEVEL_UPGRADES)
    driver: Any = SimpleNamespace(executor=users.executor)
    told = "etcd open: its clients need no right, since the last one at 'etcd' was revoked"

    assert check_etcd_left_unprotected(driver.executor) == told
    assert users.turn("watch") is None
    assert check_etcd_left_unprotected(driver.executor) is None, "nothing is refused anywhere"
    assert users.turn("on") is None
    users.allow("ann", "orders", Right.READ)
    assert check_etcd_left_unprotected(driver.executor) == told
    users.allow("ann", "etcd", Right.READ)
    assert check_etcd_left_unprotected(driver.executor) is None, "it is closed"


def test_status_does_not_warn_if_etcd_was_never_restricted_or_opened_explicitly() -> None:
    users = Users()
    driver: Any = SimpleNamespace(executor=users.executor)
    users.allow("ann", "orders", Right.READ)
    assert users.turn("on") is None
    assert check_etcd_left_unprotected(driver.executor) is None
    users.allow("ann", "etcd", Right.READ)
    for act, *arguments in ((AdminCommand.REVOKE, "ann", "etcd", 1), (AdminCommand.OPEN_ETCD,)):
        assert users.administer(act, *arguments).refusal is None
        assert check_etcd_left_unprotected(driver.executor) is None
