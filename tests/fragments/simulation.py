"""Runs a fragment's text as several programs on a simulated cluster, and injects one fault.

Most fragments take milliseconds, so a fault at a random time would miss them. A run therefore counts the *steps* of its
first program, which are the calls of `Process.work` and the messages on its connection, and injects the fault at a
given step. A run without a fault tells how many steps there are.
"""

import ast
import asyncio
import builtins
import inspect
import itertools
import sys
from contextlib import asynccontextmanager
from types import ModuleType, SimpleNamespace

import copycat
from copycat.errors import CopycatError
from copycat.raft import RaftConfig
from copycat.testing import simulate

NO_FAULT = "no fault"
NEW_LEADER = "new leader"
LOST_SESSION = "lost session"
TIMEOUT = "timeout"
CANCELLATION = "cancellation"
KILL = "kill"
RESTART_OF_MEMBERS = "restart of all members"
FAULTS = (NEW_LEADER, LOST_SESSION, TIMEOUT, CANCELLATION, KILL, RESTART_OF_MEMBERS)

CONFIG = RaftConfig(election_timeout_ms=1000, heartbeat_ms=300)  # idle heartbeats are most of a run's cost
SESSION_SECONDS = 5.0
CALL_TIMEOUT_SECONDS = 1.0  # of the first program's calls, in runs with the fault TIMEOUT
FAULT_SECONDS = {
    NEW_LEADER: 3.0,
    LOST_SESSION: 9.0,
    TIMEOUT: 1.5,
    CANCELLATION: 0.1,
    KILL: 1.0,
    RESTART_OF_MEMBERS: 8.0,
}
RETRY_SECONDS = 0.5
SETTLE_SECONDS_MAX = 120.0


def run_scenario(row, text, fault=NO_FAULT, step=0, seed=0):
    """Run a row's scenario with `text`, inject `fault` at `step`, and return the number of steps."""

    async def main(cluster):
        run = Run(cluster, text, resources, fault, step)
        run.cc = await cluster.client("observer", session_timeout=60, timeout=SETTLE_SECONDS_MAX)
        try:
            await row.scenario(run)
            assert run.is_fault_over, "the scenario must await `run.settle` before it checks the invariant"
            run.raise_errors()
        finally:
            for process in run.processes:
                process.stop()
        return run.step_count

    resources = row.resources(text)
    return simulate(main, seed=seed, config=CONFIG, resources=resources)


def define(text, **names):
    """Run a file's text as a module that is not `__main__`, and return its names, such as its state machine classes."""
    module = ModuleType("fragment")
    vars(module).update(names)
    sys.modules[module.__name__] = module  # annotations are resolved there
    exec(text, vars(module))
    return vars(module)


class Run:
    """What a scenario works with.

    Attributes:
        text: The fragment.
        resources: The row's classes, which the members have.
        cc: A Copycat for the scenario's own calls. Faults delay these calls, but never fail them.
        processes: The programs that were started. Only the first is the target of a client's fault.
    """

    def __init__(self, cluster, text, resources, fault, step):
        self.cluster = cluster
        self.text = text
        self.resources = resources
        self.fault = fault
        self.cc = None
        self.processes = []
        self.step_count = 0
        self.is_fault_over = False
        self._fault_step = step
        self._fault_task = None
        self._is_counting = False
        self._writers = []
        record_delivery = cluster.network.on_delivery

        def on_delivery(source, target, connection, data):
            record_delivery(source, target, connection, data)
            if self.processes and self.processes[0].host_name in (source, target):
                self.count_step()

        cluster.network.on_delivery = on_delivery

    @property
    def is_fault_active(self):
        return self._fault_task is not None and not self._fault_task.done()

    @property
    def attempt_count(self):
        """How often a program has begun, in all processes together."""
        return sum(process.attempt_count for process in self.processes)

    async def start(self, program, count=2, **options):
        """Start `count` processes that each await `program(process)`, and return them. `options` are for the client.

        Like a service manager, a process starts its program again after an error of Copycat, a cancellation or a kill.
        """
        started = [
            Process(self, number, program, options)
            for number in range(len(self.processes), len(self.processes) + count)
        ]
        self.processes += started
        for process in started:
            await process.open()
        self._is_counting = True
        for process in started:
            process.begin()
        return started

    def write_concurrently(self, write, count=12, pause=0.004):
        """Await `write(number)` `count` times beside the programs, and as often again in the course of the fault."""

        async def write_all():
            numbers = itertools.count()
            for _ in range(count):
                await write(next(numbers))
                await asyncio.sleep(pause * self.cluster.streams["writer"].uniform(0, 2))
            for _ in range(count):
                await write(next(numbers))
                await asyncio.sleep(FAULT_SECONDS.get(self.fault, 0.0) / count if self._fault_task else pause)

        self._writers.append(asyncio.create_task(write_all()))

    async def settle(self, condition=None, what="the programs to end"):
        """Wait for the writers, the end of the fault, and `condition()`: by default, that all programs have ended.

        The condition may be a coroutine function. If it stays false, the scenario fails.
        """
        condition = condition or (lambda: all(process.has_ended for process in self.processes))
        await asyncio.gather(*self._writers)
        await self.until(condition, what)
        self._is_counting = False
        if self._fault_task is not None:
            await self._fault_task
            await self.until(lambda: all(process.is_back for process in self.processes), "the programs to reconnect")
            await self.until(condition, what)
        self.is_fault_over = True

    async def until(self, condition, what):
        deadline, pause = self.cluster.now + SETTLE_SECONDS_MAX, 0.01
        while not (await found if inspect.isawaitable(found := condition()) else found):
            self.raise_errors()
            assert self.cluster.now < deadline, f"waited in vain for {what}"
            await asyncio.sleep(pause)
            pause = min(1.5 * pause, 5.0)

    def raise_errors(self):
        for process in self.processes:
            if process.error is not None:
                raise process.error

    def count_step(self):
        if self._is_counting:
            if self.step_count == self._fault_step and self.fault != NO_FAULT:
                observer = self.cluster.hosts["observer"]  # the task must not die with the host that took the step
                self._fault_task = observer.call(asyncio.create_task, self._inject_fault())
            self.step_count += 1

    async def _inject_fault(self):
        cluster, target, members = self.cluster, self.processes[0], list(self.cluster.nodes)
        seconds = FAULT_SECONDS[self.fault]
        if self.fault in (NEW_LEADER, RESTART_OF_MEMBERS):
            stopped = [cluster.leader()] if self.fault == NEW_LEADER else members
            cluster.crash(*stopped, power=self.fault == RESTART_OF_MEMBERS)
            await asyncio.sleep(seconds)
            cluster.start(*stopped)
        elif self.fault in (LOST_SESSION, TIMEOUT):
            heal = cluster.partition([target.host_name], members)
            await asyncio.sleep(seconds)
            heal()
        elif self.fault == CANCELLATION:
            target.cancel()
            await asyncio.sleep(seconds)
        else:
            cluster.crash(target.host_name)
            await asyncio.sleep(seconds)
            await target.open()
            if not target.has_ended:
                target.begin()
            await asyncio.sleep(SESSION_SECONDS + 1)  # the killed session ends meanwhile


class Process:
    """One of the reader's programs, on a host of its own.

    Attributes:
        name: "p0", "p1" and so on. The name and `files` outlast a kill.
        files: What the program has stored outside Copycat.
        printed: The arguments of each call of `print`.
        names: The fragment's globals in the latest call of `execute`.
        failures: The errors of Copycat that have ended the program, which was then started again.
    """

    def __init__(self, run, number, program, options):
        self.run = run
        self.number = number
        self.name = f"p{number}"
        self.files = {}
        self.printed = []
        self.names = {}
        self.failures = []
        self.start_count = 0
        self.attempt_count = 0
        self.has_ended = False
        self.error = None
        self.cc = None
        self.host_name = None
        self._program = program
        self._options = {"session_timeout": SESSION_SECONDS, **options}
        if run.fault == TIMEOUT and number == 0:
            self._options["timeout"] = CALL_TIMEOUT_SECONDS
        self._supervision = self._attempt = None

    @property
    def is_running(self):
        """Whether the program runs, and neither waits for its restart nor has ended."""
        return self._attempt is not None and not self._attempt.done() and not self.run.cluster.is_dead(self.host_name)

    @property
    def is_back(self):
        return self.has_ended or self.cc.state is copycat.ClientState.CONNECTED

    async def open(self):
        self.host_name = f"{self.name}-{self.start_count}"
        self.start_count += 1
        self.cc = await self.run.cluster.client(self.host_name, **self._options)

    def begin(self):
        self._supervision = self.run.cluster.run_on(self.host_name, self._supervise())

    def cancel(self):
        """Cancel the program, as `asyncio.timeout` does. The process keeps its session."""
        if self._attempt is not None:
            self._attempt.cancel()

    def stop(self):
        self._supervision.cancel()

    async def _supervise(self):
        while True:
            self.attempt_count += 1
            self._attempt = asyncio.create_task(self._program(self))
            try:
                await self._attempt
            except asyncio.CancelledError:
                if asyncio.current_task().cancelling():
                    raise
            except CopycatError as error:
                self.failures.append(error)
            except Exception as error:
                self.error = error
                return
            else:
                self.has_ended = True
                return
            await asyncio.sleep(RETRY_SECONDS)

    async def work(self, seconds=0.005):
        """Spend time as the reader's own functions do. The fault can come meanwhile."""
        if self.number == 0:
            self.run.count_step()
        await asyncio.sleep(seconds * self.run.cluster.streams[self.name].uniform(0.5, 1.5))

    async def execute(self, text=None, /, **names):
        """Run the fragment, or `text`, with `names` as its globals, and return them.

        `cc`, `asyncio` and `copycat` are always defined. In a whole program, `copycat.open` returns this process's
        Copycat, and `asyncio.run` awaits its argument.
        """
        mains = []
        modules = {
            "asyncio": _replace_in(asyncio, run=mains.append),
            "copycat": _replace_in(copycat, open=self._open_again),
        }

        def import_module(name, outer=None, inner=None, wanted=(), level=0):
            return modules[name] if name in modules and not wanted else __import__(name, outer, inner, wanted, level)

        own_builtins = {
            **vars(builtins),
            "__import__": import_module,
            "print": lambda *all, **_: self.printed.append(all),
        }
        names = self.names = {"__name__": "__main__", "__builtins__": own_builtins, "cc": self.cc, **modules, **names}
        source = self.run.text if text is None else text
        running = eval(compile(source, "<fragment>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
        for each in (running, *mains):
            if each is not None:
                await each
        return names

    @asynccontextmanager
    async def _open_again(self, *_, **__):
        yield self.cc


def _replace_in(module, **replacements):
    return SimpleNamespace(
        **{name: getattr(module, name) for name in module.__all__ if name not in replacements}, **replacements
    )
