"""Tests that the scripts on the page about the shell do their jobs on several hosts, and through faults."""

import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from copycat import blocking
from tests.fragments.hosts import CLUSTER_FAULTS, PROGRAMS, Hosts, running_hosts, typed_lines
from tests.fragments.inventory import FRAGMENTS
from tests.support.waiting import block_until

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long]

SCRIPT = FRAGMENTS["use-the-shell#in-scripts/1"].text
LOCKED = FRAGMENTS["use-the-shell#run-a-program-on-one-host-at-a-time/1"].text
CRONTAB = FRAGMENTS["use-the-shell#run-a-program-on-one-host-at-a-time/2"].text
STALE = FRAGMENTS["use-the-shell#look-without-a-leader/1"].text
REFUSAL = FRAGMENTS["use-the-shell#tell-a-refusal-from-an-outage/1"].text

SIGNALS = {"SIGTERM": "SIGTERM", "kill": "SIGKILL"}
NIGHTLY_FAULTS = [pytest.param(name, marks=pytest.mark.nightly) for name in (*CLUSTER_FAULTS, *SIGNALS)]

# The job lasts until the test creates the file `finish`. `COPYCAT_TOKEN` tells the runs apart.
JOB = """
echo "began $COPYCAT_TOKEN $HOST" >> log
trap 'echo "ended $COPYCAT_TOKEN $HOST" >> log' EXIT
trap 'exit 143' TERM
until [ -e finish ]; do /bin/sleep 0.05; done
exit 7
"""
SLEEP = 'echo "$1" > asleep; until [ -e wake ]; do /bin/sleep 0.05; done'

needs_jq = pytest.mark.skipif(shutil.which("jq") is None, reason="needs jq")


@pytest.fixture
def hosts(tmp_path):
    with running_hosts(tmp_path) as hosts:
        hosts.write_script("nightly.sh", JOB)
        (tmp_path / "log").touch()
        yield hosts


def read_log(hosts):
    return [line.split() for line in (hosts.folder / "log").read_text().splitlines()]


def interrupt_first_run(hosts, shells, fault):
    """Inject `fault` while the job runs for the first time, and let all runs finish. Return that run's host."""
    block_until(lambda: read_log(hosts) or all(shell.poll() is not None for shell in shells))
    holder = shells[int(read_log(hosts)[0][2])]
    if fault in CLUSTER_FAULTS:
        CLUSTER_FAULTS[fault](hosts)
    elif fault in SIGNALS:
        holder.send_signal(signal.Signals[SIGNALS[fault]])
        block_until(lambda: len(read_log(hosts)) > 1)
    (hosts.folder / "finish").touch()
    return holder


def test_script_uses_its_default_only_for_a_missing_key(hosts):
    script = f"jq() {{ cat; }}\n{SCRIPT}"
    hosts.copycat("put", "users", "bob", '{"age": 42}')
    assert hosts.run(script).stdout.startswith("the limit is 100\n")

    hosts.copycat("put", "config", "limit", "5")
    assert hosts.run(script).stdout.startswith("the limit is 5\n")

    failed = hosts.run(script, COPYCAT_TLS="missing.pem")
    assert (failed.returncode, failed.stdout) == (1, "")


def test_script_fails_instead_of_listing_no_users(tmp_path):
    fails_for_users = 'jq() { cat; }; copycat() { [ "$2" != users ] || return 3; echo 5; }'

    assert Hosts(tmp_path, 1).run(f"{fails_for_users}\n{SCRIPT}").returncode == 3


@needs_jq
@pytest.mark.nightly
@pytest.mark.parametrize("fault", CLUSTER_FAULTS)
def test_scripts_read_stored_values_beside_a_writer_and_through_a_fault(hosts, fault):
    hosts.copycat("put", "users", "ann", '{"age": 39}')
    hosts.copycat("put", "users", "bob", '{"age": 42}')
    with blocking.open(f"copycat://{hosts.cluster.addresses}", timeout=None) as cc, ThreadPoolExecutor() as pool:
        config = cc.create("config", blocking.DistributedMap[str, int])
        config.put("limit", 1000)
        shells = [hosts.start(SCRIPT, COPYCAT_TIMEOUT="120") for _ in range(3)]
        injected = pool.submit(CLUSTER_FAULTS[fault], hosts)
        while any(shell.poll() is None for shell in shells):
            config.add("limit")
        injected.result()

    for shell in shells:
        limit, *names = shell.stdout.read().removeprefix("the limit is ").split()
        assert (shell.returncode, int(limit) >= 1000, names) == (0, True, ["bob"])


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["no fault", *CLUSTER_FAULTS, *SIGNALS])
def test_hosts_run_the_locked_program_one_after_another(hosts, fault):
    quick = {"COPYCAT_SESSION_TIMEOUT": "9", "COPYCAT_KILL_AFTER": "1"} if fault == "kill" else {}
    shells = [hosts.start(f"exec {LOCKED}", HOST=str(number), **quick) for number in range(3)]
    block_until(lambda: hosts.copycat("locks").count("nightly.sh[") == 3)

    holder = interrupt_first_run(hosts, shells, fault)

    statuses = [shell.wait() for shell in shells if shell is not holder or fault not in SIGNALS]
    assert set(statuses) == {7}
    tokens = sorted({token for _, token, _ in read_log(hosts)}, key=int)
    assert [line[:2] for line in read_log(hosts)] == [[word, each] for each in tokens for word in ("began", "ended")]
    assert len(tokens) == 3


@pytest.mark.parametrize("fault", ["no fault", *NIGHTLY_FAULTS])
def test_crontab_runs_the_job_on_one_host_only(hosts, fault):
    *settings, line = hosts.localize(CRONTAB).splitlines()
    command = line.split(maxsplit=5)[5].replace("/opt/copycat/bin", str(PROGRAMS))
    assert "%" not in command, "cron would end the command there"
    hosts.write_script("sleep", SLEEP)
    of_cron = {"PATH": f"{hosts.folder}:/usr/bin:/bin", **dict(each.split("=", 1) for each in settings)}

    shells = [hosts.start(f"exec {command}", environment=of_cron, HOST=str(number)) for number in range(3)]
    block_until(lambda: sum(shell.poll() is None for shell in shells) <= 1)
    holder = interrupt_first_run(hosts, shells, fault)
    if fault not in SIGNALS:
        block_until(lambda: (hosts.folder / "asleep").exists() or holder.poll() is not None)
        assert hosts.run(command, environment=of_cron, HOST="late").returncode == 124
        assert (hosts.folder / "asleep").read_text() == "60\n"
        (hosts.folder / "wake").touch()
        assert holder.wait() == 7

    assert [shell.wait() for shell in shells if shell is not holder] == [124, 124]
    assert [word for word, _, _ in read_log(hosts)] == ["began", "ended"]


@pytest.mark.nightly
def test_without_a_majority_the_stale_read_works_and_the_write_reports_no_answer(hosts):
    (command,) = typed_lines(STALE)
    value = STALE.splitlines()[1]
    hosts.copycat("put", "users", "bob", value)
    assert (hosts.run(REFUSAL).returncode, hosts.copycat("get", "config", "limit")) == (0, "100\n")
    leader = hosts.leader()
    hosts.cluster.kill([name for name in hosts.cluster.members if name != leader])

    read = hosts.run(command)
    written = hosts.run(f"{REFUSAL}echo continued", COPYCAT_TIMEOUT="2")

    assert (read.stdout, "may be missing" in read.stderr) == (f"{value}\n", True)
    assert (written.returncode, written.stdout) == (1, "no answer: the write may still take effect\n")
