"""Runs the code blocks of the guide to Celery, from the page's own text, with real workers that are killed."""

import asyncio
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

import pytest

from copycat import blocking
from copycat.plugins import Location
from copycat.testing.processes import LocalCluster, clean_environment, free_ports
from tests.support.certificates import Certificates
from tests.support.repository import ROOT

pytest.importorskip("celery")
pytestmark = [pytest.mark.nightly, pytest.mark.process, pytest.mark.posix, pytest.mark.timeout(900)]

GUIDE = (ROOT / "docs/how-to/use-celery.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"^```\w*\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
DIRECTORY_URL = "copycat:///srv/shop/data"
CHORD_COUNT = 200

OBSERVER = """
import os, signal
from celery import signals

app.conf.broker_transport_options["socket_timeout"] = 120  # an election on a busy host is no outage

def note(name, value):
    with open(name, "a") as file:
        print(value, file=file)

@signals.task_prerun.connect
def note_body(task, args, **_):
    if task.name == "shop.total":
        note("bodies", sum(args[0]))

def kill_once(name, victim):
    if not os.path.exists(f"killed-{name}"):
        open(f"killed-{name}", "w").close()
        note("kills", "worker" if victim < 0 else "process")
        os.kill(victim, signal.SIGKILL)

def kill_sender(total, remainder):
    if total % 20 == remainder:
        kill_once(total, -os.getpgrp() if total % 80 == remainder else os.getpid())

if os.environ.get("IS_VICTIM"):
    @signals.before_task_publish.connect
    def kill_before_the_send(sender, body, **_):
        if sender == "shop.total":
            kill_sender(sum(body[0][0]), 3)

    @signals.after_task_publish.connect
    def kill_after_the_send(sender, body, **_):
        if sender == "shop.total":
            kill_sender(sum(body[0][0]), 13)
"""
"""Notes each run of a body. Kills the process that sends a body with certain totals, and sometimes its whole worker."""

SEND_CHORDS = """
import time
results = {{}}
for total in {totals}:
    results[total] = measure_all(["x" * total, ""])
    time.sleep(0.3)
assert all(result.get(timeout=600) == total for total, result in results.items())
"""


def find_block(text):
    return next(block for block in BLOCKS if text in block)


def replace(text, old, new):
    assert old in text
    return text.replace(old, new)


class Host:
    """A folder with the application `shop`. Its processes end with `stack`."""

    def __init__(self, folder, program, stack, **variables):
        folder.mkdir(exist_ok=True)
        (folder / "shop.py").write_text(program, encoding="utf-8")
        self._folder = folder
        self._stack = stack
        self._variables = clean_environment() | variables

    def _start(self, *arguments, **variables):
        options = {"cwd": self._folder, "env": self._variables | variables, "start_new_session": True}
        process = subprocess.Popen([sys.executable, *arguments], **options)
        self._stack.callback(kill_group, process)
        return process

    def start_program(self, code):
        return self._start("-c", f"from shop import *\n{code}")

    def start_worker(self, *options, **variables):
        return self._start("-m", "celery", "--quiet", "--app=shop", "worker", "--without-mingle", *options, **variables)

    def read(self, name):
        return (self._folder / name).read_text("utf-8").split() if (self._folder / name).exists() else []


def kill_group(process):
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def chord_program(url):
    return replace(BLOCKS[0], DIRECTORY_URL, url) + find_block("import chord") + OBSERVER


def wait_for_polls(url):
    """Wait until no poll is left that could repeat a body."""
    with Location(url, setting="TEST").copycat as cc:
        queue = cc.get("celery/queue/celery", blocking.DistributedQueue)
        empty_reads = 0
        while empty_reads < 4:  # a poll is in no list while it runs
            empty_reads = 0 if queue.size() or queue.taken() else empty_reads + 1
            time.sleep(0.5)


def start_servers(folder, stack):
    """Start three servers, and return the cluster and its URL."""
    cluster = LocalCluster(folder)
    stack.callback(cluster.kill)
    cluster.start()
    asyncio.run(cluster.wait_for_leader())
    return cluster, f"copycat://{','.join(member.address for member in cluster.members.values())}"


@pytest.mark.parametrize("total", [3, 13], ids=["before the send", "after the send"])
@pytest.mark.parametrize("where", ["directory", "restarted servers"])
def test_body_runs_once_if_the_only_worker_is_killed(tmp_path, stack, where, total):
    cluster, url = (None, f"copycat://{tmp_path}/data") if where == "directory" else start_servers(tmp_path, stack)
    host = Host(tmp_path / "shop", chord_program(url), stack)
    assert host.start_program(f"note('id', measure_all(['x' * {total}, '']).id)").wait() == 0
    options = ("--pool=solo", "--queues=celery,images")
    assert host.start_worker(*options, IS_VICTIM="1").wait() == -signal.SIGKILL
    if cluster is not None:
        cluster.kill()
        cluster.start()

    host.start_worker(*options)

    assert host.start_program(f"assert app.AsyncResult(*{host.read('id')}).get(timeout=300) == {total}").wait() == 0
    wait_for_polls(url)
    assert host.read("bodies") == [str(total)]


def test_each_chord_ends_once_while_workers_and_leaders_are_killed(tmp_path, stack):
    """The worker of the bodies stays alive, because `acks_late` repeats a task that is killed while it runs."""
    cluster, url = start_servers(tmp_path, stack)
    host = Host(tmp_path / "shop", chord_program(url), stack)

    def start_victim(number):
        return host.start_worker("--concurrency=2", "--queues=images", f"--hostname={number}", IS_VICTIM="1")

    host.start_worker("--pool=solo", "--queues=celery")
    victims = [start_victim(number) for number in range(2)]
    senders = [host.start_program(SEND_CHORDS.format(totals=range(first, CHORD_COUNT, 2))) for first in (0, 1)]
    leader_kills = 0
    while any(sender.poll() is None for sender in senders):
        victims = [each if each.poll() is None else start_victim(number) for number, each in enumerate(victims)]
        if leader_kills < 4 and len(host.read("bodies")) >= 10 + 40 * leader_kills:
            leader = asyncio.run(cluster.wait_for_leader())["leader"]
            cluster.kill([leader])
            cluster.start([leader])
            leader_kills += 1
        time.sleep(0.2)
    wait_for_polls(url)

    kills = host.read("kills")
    print(f"killed {kills.count('worker')} workers, {kills.count('process')} pool processes and {leader_kills} leaders")  # noqa: T201  # for `-s`
    assert [sender.returncode for sender in senders] == [0, 0]
    assert sorted(map(int, host.read("bodies"))) == [*range(CHORD_COUNT)]
    assert (leader_kills, set(kills)) == (4, {"worker", "process"})


def test_hosts_that_are_members_keep_their_tasks_when_one_host_is_killed(tmp_path, stack):
    options = find_block('"members"').strip()
    for name, port in zip(("h1", "h2", "h3"), free_ports(3), strict=True):
        options = replace(options, f"{name}:5001", f"127.0.0.1:{port}")
    certificates = Certificates(tmp_path)
    hosts = []
    for name in "abc":
        own = replace(options, '"id": "a"', f'"id": "{name}"')
        own = replace(own, "/etc/shop/a.pem", str(certificates.member(name)))
        program = chord_program(f"copycat://{tmp_path}/{name}/data")
        program += f"app.conf.broker_transport_options |= {own}\napp.conf.result_backend_transport_options |= {own}\n"
        hosts.append(Host(tmp_path / name, program, stack))
    # The first host has the only worker for headers, which is killed at the end of the header.
    first = hosts[0].start_worker("--pool=solo", "--queues=images", IS_VICTIM="1")
    hosts[1].start_worker("--pool=solo", "--queues=celery")
    hosts[2].start_worker("--pool=solo", "--queues=other")

    sender = hosts[2].start_program(SEND_CHORDS.format(totals=[3]))

    assert (first.wait(), sender.wait()) == (-signal.SIGKILL, 0)
    assert hosts[1].read("bodies") == ["3"]


def test_settings_for_airflow_reach_copycat_without_the_import(tmp_path, stack):
    """Airflow is too large to install, so the program passes the variables to Celery as Airflow does."""
    lines = shlex.split(replace(find_block("AIRFLOW__"), "/srv/airflow", str(tmp_path)))
    program = """
import json, os
from celery import Celery
read = lambda name: os.environ[f"AIRFLOW__CELERY__{name}"]
settings = {"broker_url": read("BROKER_URL"), "result_backend": read("RESULT_BACKEND")}
app = Celery("shop", config_source=settings | json.loads(read("EXTRA_CELERY_CONFIG")))
@app.task
def add(one, other):
    return one + other
"""
    host = Host(tmp_path, program, stack, **dict(line.split("=", 1) for line in lines))
    host.start_worker("--pool=solo")

    assert host.start_program("assert add.delay(1, 2).get(timeout=300) == 3").wait() == 0
