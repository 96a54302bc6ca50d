"""Runbooks as printed, on supervised processes, while scheduled backups run and a program writes."""

import json
import re
import shlex
import shutil

import pytest

from copycat.testing.processes import free_ports
from tests.deploy.drill import Runbook
from tests.operations.deployment import documented
from tests.operations.supervisor import Supervisor
from tests.support.waiting import block_until

pytestmark = [pytest.mark.long, pytest.mark.nightly, pytest.mark.posix, pytest.mark.timeout(400)]

BACKUPS = "how-to/back-up-and-restore"
GROWTH = "how-to/change-members"

WRITER = """
import json, signal, sys, time, uuid
from copycat import blocking
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with blocking.open(sys.argv[1], **json.loads(sys.argv[2])) as cc:
    orders = cc.create("orders", blocking.DistributedMap)
    while True:
        order = uuid.uuid4().hex
        orders.put(order, 1)
        print(f"acknowledged {order}")
        time.sleep(0.1)
"""

FREQUENT_BACKUPS = """
import sys
from copycat.cli import backup, main
backup.INTERVAL_MIN_SECONDS = 1
sys.exit(main.main([*sys.argv[1:], "--every", "2", "--keep", "2"]))
"""


class Site(Supervisor):
    def start_writer(self, name, target, **options):
        self.enable(name, "-c", WRITER, target, json.dumps(options))
        self.wait_for_more(name, "acknowledged")

    def start_backups(self, target):
        printed = documented(BACKUPS, "copycat backup 10.0.0.1:5001,").split()
        self.enable("backups", "-c", FREQUENT_BACKUPS, printed[1], target, *printed[3:])
        self.wait_for_backups(1)

    def start_old_servers(self, names, members):
        for name in names:
            self.enable(
                f"old-{name}", "-m", "copycat", "server", "--id", name, "--data", f"data/{name}", "--members", members
            )

    def wait_for_more(self, name, text, count=3):
        before = self.log(name).count(text)
        block_until(lambda: self.log(name).count(text) >= before + count)

    def wait_for_backups(self, count):
        self.wait_for_more("backups", "the state of cluster", count)

    def backups(self):
        return sorted(self.folder.glob("backups/*.backup"))

    def acknowledged(self, *names):
        return {order for name in names for order in re.findall(r"acknowledged (\w{32})", self.log(name))}

    def stored(self, source):
        return set(re.findall(r'"key":"(\w+)"', self.type(f"copycat export {source}")))

    def follow_restore(self, file, members, still_running=()):
        runbook = Runbook("Restore")
        runbook.follow("Stop the old members, and disable their services. Keep lost hosts switched off")
        self.disable(*still_running)
        runbook.follow("Make a directory for each member from the same backup, and start all")
        for name in re.findall(r"(\w)=", members):
            own = f"--id {name} --data restored/{name} --members {members}"
            restore, server = (
                re.sub(r"--id a --data restored/a --members \S+", own, documented(BACKUPS, start))
                for start in ("copycat restore monday.backup --id", "copycat server --id")
            )
            self.type(restore.replace("monday.backup", str(file)))
            self.enable(name, "-m", *server.split())
        runbook.follow("addresses out of the programs and the scheduled backups, and restart")
        self.disable("writer", "backups")
        self.start_writer("restarted-writer", f"copycat://{members}")
        self.start_backups(members)
        assert runbook.steps == []


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as supervised:
        yield supervised


def addresses(count):
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def test_majority_lost_and_the_lost_hosts_return(site):
    a, b, c, new_b, new_c = addresses(5)
    old = f"a={a},b={b},c={c}"
    new = f"a={a},b={new_b},c={new_c}"
    site.start_old_servers("abc", old)
    site.start_writer("writer", f"copycat://{old}")
    site.start_backups(old)
    before = site.acknowledged("writer")
    site.type(f"copycat status {old} --wait 60")  # a has these writes, too
    site.power_off("old-b", "old-c")

    runbook = Runbook("Majority lost")
    runbook.follow("Stop all members, and copy the remaining directories. Make sure that the lost hosts stay")
    site.disable("old-a")
    shutil.copytree(site.folder / "data/a", site.folder / "copy")
    repair = shlex.join(["copycat", *runbook.command("repair")]).replace(" data/b", "")
    assert "writes may be lost" in site.type(repair, status=1)
    said = {"saved.backup": site.type(f"{repair} --accept-loss")}
    shutil.copy(site.backups()[-1], site.folder / "monday.backup")
    said["monday.backup"] = site.type(shlex.join(["copycat", *runbook.command("restore")]))
    (cluster,) = {re.search(r"of cluster (\w+)", text)[1] for text in said.values()}
    runbook.follow("choose the file with the highest index, and restore it")
    assert runbook.steps == []
    last_old_backup = site.backups()[-1]
    site.follow_restore(max(said, key=lambda file: int(re.search(r"index (\d+)", said[file])[1])), new)

    site.start_old_servers("bc", old)
    block_until(lambda: f"c of cluster {cluster} at {c}" in site.type(f"copycat status {new} --wait 60"))
    site.crash("restarted-writer", "a")
    site.wait_for_more("a", "another cluster calls", 1)
    site.wait_for_more("restarted-writer", "acknowledged")
    site.wait_for_backups(3)
    assert before | site.acknowledged("restarted-writer") <= site.stored(new)
    assert last_old_backup.exists()
    assert "a stray member is refused" in site.log("a")
    assert "cannot go on" not in site.log("a")
    site.disable("old-b", "old-c")
    block_until(lambda: "no other cluster calls any more" in site.log("a"))


def test_restore_after_a_single_server_has_come_back_empty(site):
    members = f"a={addresses(1)[0]}"
    site.start_old_servers("a", members)
    site.start_writer("writer", f"copycat://{members}")
    before = site.acknowledged("writer")
    site.start_backups(members)
    (site.folder / "data").rename(site.folder / "unmounted")  # the server halts, and the supervisor restarts it
    block_until(lambda: "the cluster has changed" in site.log("backups"))
    site.wait_for_backups(3)
    assert not before & site.stored(members)

    named = re.search(r"and (\S+) of cluster", site.log("backups"))[1]
    site.follow_restore(named, members, still_running=["old-a"])
    assert before | site.acknowledged("restarted-writer") <= site.stored(members)


def test_growth_from_one_host_to_three_by_rolling_restarts(site):
    first, second, third = addresses(3)
    options = {"shared": True, "members": f"node-1={first},node-2={second},node-3={third}"}
    workers = ["worker-1", "worker-2"]
    others = ["node-2", "node-3"]
    for name in (*workers, "forgotten"):
        site.start_writer(name, "data/", shared=True)
    site.start_backups("data/")
    site.enable("watch", "-m", "copycat", "watch", "orders", "--members", "data/")
    block_until(lambda: "keeper" in (site.folder / "data/lock").read_text())

    for name in workers:
        site.disable(name)
        site.start_writer(name, "data/", id=documented(GROWTH, 'id="node').split('"')[1], **options)
    for name in others:
        site.start_writer(name, name, id=name, join=True, **options)
    status = documented(GROWTH, "copycat status 10").replace("10.0.0.1:5001", first)
    block_until(lambda: site.type(status, None).count("follower") == 2)

    # With another host down, writes continue only if the first host is a member again after its programs' crash.
    site.power_off("node-3")
    site.crash(*workers)
    for name in (*workers, "forgotten", "node-2"):
        site.wait_for_more(name, "acknowledged")
    site.start_writer("node-3", "node-3", id="node-3", join=True, **options)
    site.type(f"{status} --wait 60")
    written = site.acknowledged(*workers, *others, "forgotten")
    site.wait_for_backups(2)
    site.disable("backups")
    assert written <= site.stored(f"--backup {site.backups()[-1]}")
    block_until(lambda: all(order in site.log("watch") for order in written & site.acknowledged("node-3")))
    assert "the cluster has changed" not in site.log("backups")
