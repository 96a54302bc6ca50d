"""Compare the cost of a user-defined command that is declared as a method, as a class, or by an operation number."""

import statistics
import time
from asyncio import Future
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.reporting.figures import MEDIAN_MS, PER_SECOND, Column, Ratio
from copycat.cli.measuring import LoadGenerator, Measurements
from copycat.io.transport import LocalTransport
from copycat.replica import CopycatReplica
from copycat.resource import Command, Commit, Executor, Resource, StateMachine, command

IN_FLIGHT = 256
DEPOSIT_OPERATION_ID = 2
CPU_US = Column("cpu_us", "CPU µs", 1)


@dataclass
class Deposit(Command[int], id=1):
    name: str
    amount: int = 1


class Bank(StateMachine):
    """A state machine that accepts deposits as a method, as a command class and as a numbered operation."""

    accounts: dict[str, int]

    def __init__(self) -> None:
        self.accounts = {}

    def configure(self, executor: Executor) -> None:
        executor.register(Deposit, lambda commit, command: self.add(command.name, command.amount))
        executor.register_command(DEPOSIT_OPERATION_ID, self.deposit_by_number)

    @command
    def deposit(self, name: str, amount: int = 1) -> int:
        return self.add(name, amount)

    def deposit_by_number(self, commit: Commit, name: str, amount: int) -> int:
        return self.add(name, amount)

    def add(self, name: str, amount: int) -> int:
        self.accounts[name] = self.accounts.get(name, 0) + amount
        return self.accounts[name]


class Accounts(Resource, machine=Bank):
    """A client-side resource that sends deposits to `Bank` as a command class or as a numbered operation."""

    def deposit(self, name: str, amount: int = 1) -> Future[int]:
        return self.submit(Deposit(name, amount))

    def deposit_by_number(self, name: str, amount: int = 1) -> Future[int]:
        return self.command(DEPOSIT_OPERATION_ID, name, amount, what="deposit")


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with CopycatReplica("a", "a=127.0.0.1:1", transport=LocalTransport(), resources=[Bank]) as cc:
        bank, accounts = await cc.create("bank", Bank), await cc.create("bank", Accounts)
        ways: dict[str, Callable[[str, int], Future[Any]]] = {
            "method": bank.deposit,
            "class": accounts.deposit,
            "number": accounts.deposit_by_number,
        }

        def case(way: str, in_flight: int) -> Case:
            async def measure() -> Measurements:
                load = LoadGenerator([lambda: ways[way]("ann", 5)], in_flight)
                before = time.process_time()
                seconds = await load.run(options.seconds)
                count = len(load.latencies)
                return {
                    "per_second": count / seconds,
                    "cpu_us": (time.process_time() - before) / count * 1e6,
                    "median_ms": statistics.median(load.latencies) * 1e3,
                }

            return Case(f"{way}, {in_flight}", measure)

        yield Plan([case(way, in_flight) for in_flight in (1, IN_FLIGHT) for way in ways])


BENCHMARK = Benchmark(
    name="resources",
    description=(
        "The cost of a user-defined command that is declared as a method, a class or a number, in memory, one at a "
        f"time and {IN_FLIGHT} in flight. The CPU time includes the embedded replica."
    ),
    columns=(PER_SECOND, CPU_US, MEDIAN_MS),
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
    ratios=[
        Ratio(
            name=f"CPU, method / class, {size} in flight",
            key="cpu_us",
            case=f"method, {size}",
            baseline_case=f"class, {size}",
        )
        for size in (1, IN_FLIGHT)
    ],
)
