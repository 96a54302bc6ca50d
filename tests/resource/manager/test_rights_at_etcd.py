"""Tests the stored flag `etcd_stays_closed`, which members of release 0.18 obey and compare."""

import pytest

from copycat.builtin_resources import machine_factory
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
    for user, path, rights in WAYS[way]:
        assert users.administer(AdminCommand.REVOKE, user, path, int(rights)).refusal is None
    assert users.executor.access.grants == {}
    return users


@pytest.mark.parametrize("mode", ["off", "watch", "on"])
@pytest.mark.parametrize("way", WAYS)
def test_flag_survives_snapshot_and_backup_restore(way: str, mode: str) -> None:
    users = after(way, mode)
    assert users.executor.access.etcd_stays_closed

    copy = new_executor(machine_factory(), Serializer())
    restore(copy, list(capture(users.executor)))
    assert copy.access.etcd_stays_closed
    copy.restart_as_new_cluster(copy.applied_index + 1)
    copy.access.turn_permissions_off()
    assert copy.access.etcd_stays_closed


@pytest.mark.parametrize("way", WAYS)
def test_access_state_keeps_old_format_below_feature_level(way: str) -> None:
    users = after(way, level=Level.SESSION_LEVEL_UPGRADES)

    assert not users.executor.access.etcd_stays_closed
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
        assert not users.executor.access.etcd_stays_closed


def test_snapshot_stores_quotas_and_etcd_restriction_independently() -> None:
    for is_closed in (False, True):
        for has_quota in (False, True):
            users = after("at once") if is_closed else Users()
            if has_quota:
                assert users.administer(AdminCommand.QUOTA, "user", "ann", 0, 0, 5, 0).refusal is None
            restored = AccessMachine(Sessions(), lambda: 0, lambda _level: True)
            restored.restore(users.executor.access.snapshot())
            assert (restored.etcd_stays_closed, bool(restored.quotas)) == (is_closed, has_quota)
