"""Counts the processor instructions of a command of a user's state machine, in this checkout and in another.

    python -m benchmarks.instructions ../release

A command is encoded, given its verdict, applied, and its result is decoded. No network or disk is involved. The counts
come from valgrind, so other load on the machine does not affect them.
"""

import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.machines.members import Members

from copycat.raft.protocol.operations import TypedOperations
from copycat.resource import StateMachine, command

WARM_UP = 500
COMMANDS = 3000


@dataclass
class Order:
    """A small record."""

    item: str
    amount: int


class Shop(StateMachine):
    """A state machine whose commands do almost nothing."""

    total: int = 0

    @command
    def scalars(self, item: str, amount: int) -> int:
        """Take a str and an int."""
        self.total += amount
        return self.total

    @command
    def record(self, order: Order) -> int:
        """Take a dataclass."""
        self.total += order.amount
        return self.total


def run_commands(case: str, count: int) -> None:
    """Run commands on a single member."""
    cluster = Members(Shop)
    typed = TypedOperations(cluster.serializer, "shop")
    for _ in range(count):
        call = Shop.scalars("tea", 1) if case == "scalars" else Shop.record(Order("tea", 1))
        result = cluster.submit([cluster.target, 0, call.operation_id, typed.encode(call)])
        typed.decoder(call)(result)


def count_instructions(checkout: Path, case: str) -> float:
    """Return the instructions per command. The difference of two runs leaves out the start of the process."""
    environment = os.environ | {"PYTHONPATH": f"{checkout / 'src'}{os.pathsep}{checkout}", "PYTHONHASHSEED": "0"}
    program = [sys.executable, "-P", __file__, case]
    subprocess.run([*program, "1"], env=environment, check=True)  # compiles the modules
    valgrind = ["valgrind", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={os.devnull}"]
    totals = []
    for count in (WARM_UP, WARM_UP + COMMANDS):
        done = subprocess.run(
            [*valgrind, *program, str(count)], env=environment, check=True, capture_output=True, text=True
        )
        totals.append(int(re.findall(r"refs: +([\d,]+)", done.stderr)[0].replace(",", "")))
    return (totals[1] - totals[0]) / COMMANDS


if __name__ == "__main__":
    match sys.argv[1:]:
        case [name, number]:
            run_commands(name, int(number))
        case [other]:
            for name in ("scalars", "record"):
                here, there = (count_instructions(each, name) for each in (Path(__file__).parents[1], Path(other)))
                print(f"{name}: {here:,.0f} here, {there:,.0f} there: {here / there - 1:+.1%}")
        case _:
            sys.exit(__doc__)
