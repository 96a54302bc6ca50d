"""Each procedure of the manual, in each way to run Copycat, on a state machine, a non-durable map and etcd's keys."""

import pytest
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import HERE, released

from copycat.raft.protocol.levels import SERVING_LEVEL_MIN
from tests.operations.deployment import ALL_KEYS, RESOURCES, WAYS, Deployment, documented

pytestmark = [pytest.mark.long, pytest.mark.posix]

BACKUPS = "how-to/back-up-and-restore"
EXPORTS = "how-to/export-and-import"
UPGRADES = "how-to/upgrade-a-cluster"
NOT_DURABLE = {"durable": False}


@pytest.fixture(params=WAYS)
def site(request, tmp_path):
    deployment = Deployment(request.param, tmp_path)
    yield deployment
    deployment.kill()


def fill(site, release=HERE, options=NOT_DURABLE):
    site.start(release)
    assert site.shop("create", options) is None
    site.write("ann")
    site.write("bob")


def export_and_lose_data(site):
    if site.way == "one process":
        site.stop()
    site.run(documented(EXPORTS, "copycat export 127").replace("user*", "*"))
    site.lose_data()


def import_data(site):
    return site.run(f"{documented(EXPORTS, 'copycat import users')} {RESOURCES}")


@pytest.mark.nightly
def test_backup_and_restore(site):
    fill(site)
    if site.way == "one process":
        assert site.shop("backup", "monday.backup") is None
    else:
        site.run(documented(BACKUPS, "copycat backup 10" if site.has_members else "copycat backup data/"))
    assert site.shop("write", "after the backup", 1) is None
    site.lose_data()
    if site.has_members:
        restore = documented(BACKUPS, "copycat restore monday.backup --id a")
        for name in site.names:
            site.run(restore.replace("a --data restored/a", f"{name} --data data/{name} {RESOURCES}"))
    else:
        site.run(documented(BACKUPS, "copycat restore monday.backup --data"))
    site.start()
    site.write("cyd")
    site.check()
    assert not site.is_map_durable()


@pytest.mark.nightly_after(1)
def test_export_and_import(site):
    fill(site)
    export_and_lose_data(site)
    site.start()
    with site.reachable():
        assert "warning" not in import_data(site)
    site.write("cyd")
    site.check()
    assert not site.is_map_durable()


@pytest.mark.nightly_after(1)
def test_upgrade_and_going_back(site):
    old = released(PREVIOUS_COMMIT)
    fill(site, old)
    site.change_release(HERE, SERVING_LEVEL_MIN)
    site.write("cyd")
    with site.reachable():
        site.run(documented(BACKUPS, "copycat backup 10"))  # which leaves a snapshot of the new release
    site.change_release(old)
    site.write("dan")
    site.check()


@pytest.mark.nightly_after(1)
def test_going_back_with_an_export(site):
    old = released(PREVIOUS_COMMIT)
    fill(site)
    export_and_lose_data(site)
    if site.has_members:
        site.start(old)
    else:
        site.spawn("server", old, "-m", *documented(UPGRADES, "copycat server --shared").split(), *RESOURCES.split())
        site.wait_until_ready(["server"])
    assert "warning" not in import_data(site)
    site.kill()
    site.start(old)
    site.write("cyd")
    site.check()


@pytest.mark.nightly
def test_freeing_space_after_a_restart_at_a_full_quota(site):
    fill(site)
    site.write("x" * 900)
    with site.reachable():
        quota = documented("how-to/share-a-cluster-among-teams", "copycat quota set --path").replace("64000000", "600")
        site.run(quota)
        site.run(quota.replace("orders", "etcd"))
    site.kill()
    site.start()
    assert site.shop("write", "cyd", 1).startswith("OverloadedError")
    assert site.etcd("put", key="cyd")[0] == 429
    site.check()
    assert site.shop("clear") is None
    assert site.etcd("deleterange", **ALL_KEYS)[0] == 200
    site.expected.clear()
    site.write("cyd")
    site.check()


@pytest.mark.parametrize("site", ["shared directory"], indirect=True)
def test_program_with_a_port_for_etcd_takes_over_the_directory(site):
    fill(site)
    for name in "ababab":
        site.restart(name)
        site.check()
    site.stop()
