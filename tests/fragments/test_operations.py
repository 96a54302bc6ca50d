"""Tests that the operators' commands do their jobs beside a program that writes, and when they fail or are repeated."""

import json
import re
import shutil
import threading
from base64 import b64decode, b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest

from copycat import blocking
from copycat.testing.processes import free_ports
from tests.fragments.hosts import CLUSTER_FAULTS, Hosts, running_hosts, typed_lines
from tests.fragments.inventory import FRAGMENTS
from tests.support.command_line import copycat
from tests.support.repository import ROOT
from tests.support.waiting import block_until

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long]

RESTORE = "env -u COPYCAT_MEMBERS " + FRAGMENTS["back-up-and-restore#restore/1"].text.strip()


def command_of(key):
    return typed_lines(FRAGMENTS[key].text)[0]


@pytest.fixture
def hosts(tmp_path):
    with running_hosts(tmp_path) as hosts:
        yield hosts


@pytest.fixture
def shell(tmp_path):
    """A shell without a cluster."""
    hosts = Hosts(tmp_path, 1)
    yield hosts
    hosts.close()


@contextmanager
def counting(hosts):
    """Add to the counter `count` all the time, and yield the acknowledged results, in which none may be missing."""
    results, is_over = [], threading.Event()
    url = f"copycat://{hosts.cluster.addresses}"
    with blocking.open(url, timeout=None, session_timeout=60) as cc, ThreadPoolExecutor() as pool:
        counter = cc.create("count", blocking.DistributedCounter)
        results.append(counter.add())

        def count():
            while not is_over.wait(0.02):
                results.append(counter.add())

        writer = pool.submit(count)
        try:
            yield results
        finally:
            is_over.set()
        writer.result()
    assert results == list(range(1, len(results) + 1))


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["no fault", *CLUSTER_FAULTS])
def test_backup_has_every_write_that_was_acknowledged_before_it(hosts, fault):
    hosts.copycat("member", "transfer", "b")  # the page's command names a
    with counting(hosts) as results:
        acknowledged = results[-1]
        backup = hosts.start(command_of("back-up-and-restore/1"), COPYCAT_TIMEOUT="120")
        if fault in CLUSTER_FAULTS:
            CLUSTER_FAULTS[fault](hosts)
        assert backup.wait() == 0, backup.stderr.read()

    restored = hosts.run(f"{RESTORE} && copycat get count --members data/")

    assert acknowledged <= int(restored.stdout.splitlines()[-1]) <= results[-1]


@pytest.mark.nightly
def test_failed_backup_or_restore_destroys_nothing_and_the_check_finds_damage(hosts):
    backup, check = command_of("back-up-and-restore/1"), command_of("back-up-and-restore#test-a-backup/1")
    file = hosts.folder / "monday.backup"
    hosts.copycat("put", "users", "ann", "41")
    assert hosts.run(f"{backup} && {check} && {RESTORE}").returncode == 0
    saved = file.read_bytes()
    hosts.cluster.kill(["b", "c"])

    assert hosts.run(backup, COPYCAT_TIMEOUT="2").returncode != 0
    assert file.read_bytes() == saved
    repeated = hosts.run(f"copycat put users ann 42 && ! {RESTORE} && copycat get users ann", COPYCAT_MEMBERS="data/")
    assert repeated.stdout == "ann: 42, before 41\n42\n"
    file.write_bytes(saved[:-20])
    assert hosts.run(check).returncode != 0


@pytest.mark.nightly
def test_changes_of_members_lose_no_write_and_can_be_repeated(hosts):
    hosts.addresses.append(f"127.0.0.1:{free_ports(1)[0]}")
    join = "exec " + command_of("change-members#add-a-member/1").replace(" --tls d.pem", "")
    with counting(hosts):
        interrupted = hosts.start(join)
        block_until(lambda: re.search("^d ", hosts.copycat("status"), re.MULTILINE))
        interrupted.kill()
        interrupted.wait()
        server = hosts.start(join)
        block_until(lambda: re.search("^d .* follower", copycat("status", hosts.addresses[3]).stdout, re.MULTILINE))

        for key in ("change-members#change-the-leader/1", "change-members#remove-a-member/1"):
            shells = [hosts.start(command_of(key)) for _ in range(2)]
            assert [each.wait() for each in shells] == [0, 0], [each.stderr.read() for each in shells]
            assert hosts.run(command_of(key)).returncode == 0

        assert server.wait() == 71
        assert hosts.leader() == "b"
        assert not re.search("^d ", hosts.copycat("status"), re.MULTILINE)


SELLER = """
import time
from copycat import blocking
from shop.machines import Tickets

with blocking.open("data/", shared=True, resources=[Tickets]) as cc:
    tickets = cc.create("concert", Tickets)
    for _ in range(50):
        print(tickets.sell("ann"), flush=True)
        time.sleep(0.05)
"""


@pytest.mark.nightly
@pytest.mark.parametrize("end", ["terminate", "kill"])
def test_programs_continue_when_the_server_of_their_directory_ends(shell, end):
    (shell.folder / "shop").mkdir()
    (shell.folder / "shop/machines.py").write_text(FRAGMENTS["README#a-replicated-class-of-your-own/1"].text)
    (shell.folder / "seller.py").write_text(SELLER)
    server = shell.start("exec env -u COPYCAT_MEMBERS " + FRAGMENTS["share-a-directory#the-keeper/1"].text)
    assert server.stdout.readline(), server.stderr.read()
    sellers = [shell.start("exec python seller.py") for _ in range(2)]
    sold = [each.stdout.readline() for each in sellers]

    getattr(server, end)()

    sold += [line for each in sellers for line in each.stdout]
    assert sorted(map(int, sold)) == list(range(1, 101))


@pytest.mark.nightly
@pytest.mark.skipif(shutil.which("prometheus") is None, reason="prometheus is not installed")
def test_prometheus_scrapes_a_member_over_tls(shell):
    metrics, prometheus = (f"127.0.0.1:{port}" for port in free_ports(2))
    assert shell.run(f"copycat certificates --members {shell.cluster.addresses}").returncode == 0
    server = shell.start(f"exec copycat server --id a --data data --tls certificates/a.pem --metrics {metrics}")
    assert server.stdout.readline(), server.stderr.read()
    commands = FRAGMENTS["watch-a-cluster#let-prometheus-scrape-over-tls/1"].text
    done = shell.run(f"set -e\ncopycat access on\n{commands}", COPYCAT_TLS="certificates/admin.pem")
    assert done.returncode == 0, done.stderr
    settings = FRAGMENTS["watch-a-cluster#let-prometheus-scrape-over-tls/2"].text
    settings = re.sub(r"targets: \[.*\]", f"targets: [{metrics}]", settings) + "global: {scrape_interval: 1s}\n"
    (shell.folder / "certificates/prometheus.yaml").write_text(settings)
    shutil.copy(ROOT / "deploy/alerts.yaml", shell.folder / "certificates")
    flags = f"--config.file=certificates/prometheus.yaml --web.listen-address={prometheus} --log.level=error"
    scraper = shell.start(f"exec prometheus {flags} --storage.tsdb.path=series")
    targets = []

    def has_scraped():
        assert scraper.poll() is None, scraper.stderr.read()
        with suppress(OSError), closing(HTTPConnection(prometheus)) as connection:
            connection.request("GET", "/api/v1/targets")
            with connection.getresponse() as response:
                if response.status == 200:  # it answers 503 while it starts
                    targets[:] = json.load(response)["data"]["activeTargets"]
        return targets and targets[0]["health"] != "unknown"

    block_until(has_scraped)

    assert [(each["health"], each["lastError"]) for each in targets] == [("up", "")]


@pytest.mark.parametrize(("status", "expected"), [(0, "new"), (3, "old")])
def test_backup_from_kubernetes_replaces_the_earlier_backup_only_if_it_succeeds(shell, status, expected):
    (shell.folder / "monday.backup").write_text("old")
    kubectl = f"kubectl() {{ printf new; return {status}; }}\n"

    done = shell.run(kubectl + FRAGMENTS["run-in-kubernetes#back-up-and-restore/1"].text)

    assert (done.returncode, (shell.folder / "monday.backup").read_text()) == (status, expected)


# The secret is the file `secret`. Each certificate is a file that holds its own name.
LOCAL_KUBECTL = """
copycat() { :; }
kubectl() {
    case "$1" in
        create) command kubectl "$@" ;;
        patch) shift 3; command kubectl patch --local --filename secret --output json "$@" > changed ;;
        apply) command kubectl patch --local --filename - --patch {} --output json > changed ;;
    esac
}
"""


@pytest.mark.skipif(shutil.which("kubectl") is None, reason="needs kubectl")
@pytest.mark.parametrize(
    ("key", "changed"),
    [
        ("renew-certificates/1", {f"copycat-{number}.pem": f"copycat-{number}.pem" for number in range(3)}),
        ("grow-to-five-members/1", {"copycat-3.pem": "copycat-3.pem", "copycat-4.pem": "copycat-4.pem"}),
        ("replace-a-lost-volume/2", {"copycat-1.pem": "copycat-1.2.pem"}),
    ],
)
def test_change_of_the_secret_keeps_the_certificates_of_the_other_pods(shell, key, changed):
    """Those may be pods that were added later, or that have replaced a member and no longer use its certificate."""
    text = FRAGMENTS[f"run-in-kubernetes#{key}"].text
    (shell.folder / "certificates").mkdir()
    for name in re.findall(r"certificates/(\S+)", text):
        (shell.folder / "certificates" / name).write_text(name)
    before = {f"copycat-{number}.pem": "in use" for number in range(3 if key.startswith("grow") else 5)}
    encoded = {name: b64encode(each.encode()).decode() for name, each in before.items()}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "copycat-tls"}, "data": encoded}
    (shell.folder / "secret").write_text(json.dumps(secret))

    done = shell.run(LOCAL_KUBECTL + text, KUBECONFIG="/dev/null")

    assert done.returncode == 0, done.stderr
    after = json.loads((shell.folder / "changed").read_text())["data"]
    assert {name: b64decode(each).decode() for name, each in after.items()} == before | changed
