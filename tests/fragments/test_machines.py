"""The tests of `machines.py` that need real processes, or events that the table's faults do not cause."""

import asyncio
import json
import signal
import sys
import threading
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.errors import WatchGapError
from copycat.plugins import Location
from copycat.testing import StateMachineHarness
from tests.fragments import blocking_program, machines
from tests.fragments import former_machines as former
from tests.fragments.blocking_program import LOCK, MANY_CALLS, OWN_RESOURCE, PLUG_IN, REGISTER, RESOURCE_CLASS, VIEW
from tests.fragments.inventory import FRAGMENTS
from tests.fragments.machines import ANNOTATIONS, FLAGS, FOLLOW, JOBS, NEW_JOBS, class_of, names_of
from tests.fragments.simulation import CANCELLATION, FAULTS, KILL, LOST_SESSION, NEW_LEADER, TIMEOUT, run_scenario
from tests.support import forked
from tests.support.locations import close_plugin_locations
from tests.support.process_cluster import ProcessCluster, running
from tests.support.repository import ROOT
from tests.support.waiting import wait_until

WAIT_SECONDS = 120


class Program:
    """A process of `blocking_program.py`."""

    def __init__(self, key, url, log):
        self._log = log
        with log.open("w") as output:
            command = [sys.executable, "-m", blocking_program.__name__, key, url, log.name]
            self.process = forked.Popen(command, cwd=ROOT, stdout=output)

    def reports(self, event):
        """Return the results that came with each report of `event`."""
        lines = self._log.read_text().split("\n")[:-1]
        return [results for reported, results in map(json.loads, lines) if reported == event]

    async def wait_for(self, event, count=1, prod=lambda: None):
        """Wait until `event` has been reported `count` more times."""
        wanted = len(self.reports(event)) + count

        def is_reported():
            assert self.process.poll() is None
            prod()
            return len(self.reports(event)) >= wanted

        await wait_until(is_reported, interval=0.01)


async def inject(fault, cluster, target, other, start_program):
    if fault == LOST_SESSION:
        target.process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(2 * blocking_program.OPTIONS["session_timeout"])  # the length of the pause is the fault
        await other.wait_for("ended")
        target.process.send_signal(signal.SIGCONT)
    elif fault == TIMEOUT:
        for name in cluster.members:
            cluster.pause(name)
        await asyncio.sleep(2 * blocking_program.OPTIONS["timeout"])  # a wait for a lock has no timeout to observe
        for name in cluster.members:
            cluster.resume(name)
    elif fault == CANCELLATION:
        await target.wait_for("failed", 3, partial(target.process.send_signal, signal.SIGUSR1))
    elif fault == KILL:
        await target.wait_for("began")
        target.process.kill()
        target = start_program()
    else:
        stopped = [await cluster.leader()] if fault == NEW_LEADER else [*cluster.members]
        cluster.kill(stopped)
        cluster.start(stopped)
    return target


async def check_invariant(key, cc, results, round_count, ended_count):
    """Each result is unique, and what the rounds have stored is there. A round that did not end may have counted."""
    assert len(set(results)) == len(results)
    if key in (VIEW, MANY_CALLS):
        expected = {"ann": 41} if key == VIEW else {f"user-{number}": number for number in range(1000)}
        for label in results:
            assert dict(await (await cc.get(label, DistributedMap[str, int])).items()) == expected
    elif key == REGISTER:
        assert set(results) <= set(await (await cc.get("users", DistributedMap[str, int])).keys())
    else:
        if key in (OWN_RESOURCE, RESOURCE_CLASS):
            total = await (await cc.get("bank", blocking_program.Bank)).balance("ann")
        else:
            path, name = ("numbers", "count") if key == LOCK else ("visits/pages", "home")
            total = await (await cc.get(path, DistributedMap[str, int])).get(name)
        amount = {LOCK: 1, PLUG_IN: 2, RESOURCE_CLASS: 5, OWN_RESOURCE: 15}[key]
        assert amount * ended_count <= total <= amount * round_count


class BankCluster(ProcessCluster):
    def command(self, name):
        return [*super().command(name), "--resources", "examples.custom_resource:Bank"]


@pytest.mark.posix
@pytest.mark.process
@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("key", blocking_program.ROUNDS)
async def test_blocking_fragment_keeps_its_invariant(key, fault, tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)  # the servers import the example
    programs = []

    def start_program():
        programs.append(Program(key, url, tmp_path / f"program-{len(programs)}"))
        return programs[-1]

    async with running(tmp_path, kind=BankCluster) as cluster:
        url = f"copycat://{cluster.addresses}"
        try:
            target, other = start_program(), start_program()
            await asyncio.gather(target.wait_for("ended", 2), other.wait_for("ended", 2))
            target = await inject(fault, cluster, target, other, start_program)
            await asyncio.gather(target.wait_for("ended", 2), other.wait_for("ended", 2))
            for program in (target, other):
                program.process.terminate()
            await wait_until(lambda: all(program.process.poll() is not None for program in programs), interval=0.01)
            assert (target.process.returncode, other.process.returncode) == (0, 0)
        finally:
            for program in programs:
                program.process.kill()
                program.process.wait()

        ended = [results for program in programs for results in program.reports("ended")]
        round_count = sum(len(program.reports("began")) for program in programs)
        async with copycat.open(url) as cc:
            await check_invariant(key, cc, [each for results in ended for each in results], round_count, len(ended))


@pytest.mark.slow
@pytest.mark.parametrize("text", [FRAGMENTS[PLUG_IN].text, former.OPENS_ON_THE_EVENT_LOOP], ids=["present", "former"])
async def test_plug_in_lets_the_event_loop_run_while_the_server_is_down(text, tmp_path, monkeypatch):
    """Opening is what waits for a server, so it must not happen on the event loop's thread."""
    waiting_threads, wait_until_open = set(), Location._wait_until_open

    def record_thread(location):
        waiting_threads.add(threading.current_thread())
        return wait_until_open(location)

    monkeypatch.setattr(Location, "_wait_until_open", record_thread)
    try:
        assert await names_of(text.partition("\nvisits = ")[0])["Visits"](tmp_path).acount("home") == 1
    finally:
        await asyncio.to_thread(close_plugin_locations)

    assert waiting_threads
    assert (threading.current_thread() in waiting_threads) == (text == former.OPENS_ON_THE_EVENT_LOOP)


@pytest.mark.slow
def test_printed_loss_of_a_lock_cancels_the_body():
    printed = []
    text = FRAGMENTS["test-your-program#test-what-happens-when-a-lock-is-lost/1"].text

    exec(text, {"print": lambda first, *_: printed.append(first)})

    assert printed == ["the body was cancelled:"]


@pytest.mark.long
async def test_followers_read_again_after_a_gap():
    flags_class, bank_class = class_of(FLAGS, "Flags"), class_of("write-a-resource#events/1", "PayingBank")
    printed, saved, has_read = [], [], asyncio.Event()

    def define_follow(text, **names):
        exec(text, names := {"suppress": suppress, "WatchGapError": WatchGapError, **ANNOTATIONS, **names})
        return names["follow"]

    async with copycat.open(resources=[flags_class, bank_class]) as cc:
        flags, bank = await cc.create("flags", flags_class), await cc.create("bank", bank_class)
        await flags.turn("search", True)
        async with bank.payments.watch() as watch:
            saved.append(watch.version)
        async with (
            aclosing(define_follow(FRAGMENTS[FOLLOW].text)(flags)) as present,
            aclosing(define_follow(former.WATCHES_THEN_READS)(flags)) as earlier,
        ):
            assert (await anext(present)).is_on
            assert (await anext(earlier)).is_on
            for _ in range(20):  # these displace the events that the followers need
                await asyncio.gather(flags.turn("x" * 500_000, True), bank.pay("x" * 500_000, 1))
            await asyncio.gather(flags.turn("search", False), bank.pay("ann", 5))

            assert not (await anext(present)).is_on
            with pytest.raises(WatchGapError):
                await anext(earlier)

        payments = FRAGMENTS["write-a-resource#events/1"].text
        follow = define_follow(
            payments[payments.index("async def") :],
            PayingBank=bank_class,
            load=lambda: saved[-1],
            save=saved.append,
            print=lambda shown: (printed.append(shown), has_read.set()),
        )
        following = asyncio.create_task(follow(bank))
        await has_read.wait()
        following.cancel()
        await asyncio.wait([following])

    assert printed == [5]


@pytest.mark.long
def test_former_planner_repeats_a_report_when_its_leader_changes():
    (row,) = (row for row in machines.ROWS if row.key.endswith("morning.py"))
    row = replace(row, scenario=partial(row.scenario, days_without_planner=0))

    def cancel_shortly_before_nine(text):
        run_scenario(row, text, CANCELLATION, run_scenario(row, text) * 2 // 3)

    cancel_shortly_before_nine(FRAGMENTS[row.key].text)
    with pytest.raises(AssertionError, match="a report was repeated"):
        cancel_shortly_before_nine(former.PLANS_BY_THE_CLOCK)


@pytest.mark.parametrize(
    ("text", "holder_count"),
    [(FRAGMENTS[NEW_JOBS].text, 1), (former.ADDS_A_FAILED_JOB_AGAIN, 2)],
    ids=["present", "former"],
)
def test_job_that_was_set_aside_and_added_again_has_one_worker(text, holder_count):
    machine = names_of(text)["Jobs"]
    jobs = StateMachineHarness(machine)
    jobs.apply(machine.add("report", 0))
    jobs.advance(1)
    for _ in range(3):
        worker = jobs.session()
        assert jobs.apply(machine.take(), session=worker) == ["report"]
        jobs.expire(worker)

    jobs.apply(machine.add("report", 0))
    jobs.advance(1)
    taken = jobs.apply(machine.take(), session=jobs.session())
    assert jobs.apply(machine.retry()) == 1
    taken += jobs.apply(machine.take(), session=jobs.session())

    assert taken == ["report"] * holder_count


@pytest.mark.parametrize("key", [JOBS, NEW_JOBS])
def test_log_of_the_former_scheduler_leads_to_the_same_state(key):
    """`take` has another result, but must have the same effect, or existing logs would be replayed differently."""

    def states(text):
        machine = names_of(text)["Jobs"]
        jobs = StateMachineHarness(machine)
        ann, bob = jobs.session(), jobs.session()
        for name in "abcde":
            jobs.apply(machine.add(name, 0))
        jobs.advance(1)
        for call, session in ((machine.take(), ann), (machine.take(2), ann), (machine.take(), bob)):
            jobs.apply(call, session=session)
            yield repr((jobs.machine.due, jobs.machine.taken))

    assert [*states(FRAGMENTS[key].text)] == [*states(former.returning_only_new_jobs(key))]
