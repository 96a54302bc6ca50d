"""Measures the CPU time of snapshots and commands of a user's state machine.

python -m benchmarks.state_machines [--against CHECKOUT] [--rounds 5]

With `--against`, the rounds alternate between this checkout and the other one.
"""

import argparse
import asyncio
import gc
import json
import logging
import os
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from pydantic import BaseModel

import copycat
from copycat.raft.machine.snapshot import capture_in_steps, restore
from copycat.raft.machine.tables import run_to_completion
from copycat.raft.protocol.wire import decode_chunks, encode_chunks
from copycat.raft.server.checks.state_checks import StateHasher
from copycat.resource import StateMachine, command
from copycat.testing import Replicas, connect

CALLS = 10_000
CALLS_AT_ONCE = 250


@dataclass
class Item:
    id: int
    name: str
    price: float


@dataclass
class TaggedItem:
    id: int
    tags: list[str]


class Model(BaseModel):
    id: int
    name: str
    price: float


class Shop(StateMachine):
    """Holds one kind of record at a time."""

    items: dict[int, Item]
    tagged: dict[int, TaggedItem]
    models: dict[int, Model]

    @command
    def count(self, name: str, amount: int) -> int:
        return len(name) + amount

    @command
    def echo(self, item: Item) -> Item:
        return item


def cpu_ms(work: Callable[[], Any]) -> tuple[float, Any]:
    """Return the CPU time that `work` takes, and its result."""
    gc.collect()
    began = time.process_time()
    result = work()
    return (time.process_time() - began) * 1000, result


async def measure_snapshots(title: str, attribute: str, state: dict[int, Any]) -> dict[str, float]:
    """Measure the first snapshot of new objects, its restore, and a state check."""
    replicas = Replicas(Shop)
    await (await connect(replicas)).create("shop", Shop)
    executor = replicas.replicas[0].executor
    (host,) = executor.context.user_defined_hosts.values()
    setattr(host.machine, attribute, state)
    pause, records = cpu_ms(lambda: run_to_completion(capture_in_steps(executor)))
    wait = pause + cpu_ms(lambda: executor.context.capture_before_change(host.target))[0]
    rest, chunks = cpu_ms(lambda: [each for each in encode_chunks(records) if each])
    return {
        f"{title}: snapshot, ms": wait + rest,
        f"{title}: others wait, ms": pause,
        f"{title}: a command on it waits, ms": wait,
        f"{title}: restore, ms": cpu_ms(lambda: restore(replicas.make().executor, decode_chunks(chunks)))[0],
        f"{title}: state check, ms": cpu_ms(lambda: deque(StateHasher(executor).pieces(), 0))[0],
    }


async def measure() -> dict[str, float]:
    """Run one round. The cost of a command includes its client and its server."""
    found = {}
    async with copycat.open(resources=[Shop]) as cc:
        shop = await cc.create("shop", Shop)
        calls = {"scalars": lambda: shop.count("ann", 5), "a dataclass": lambda: shop.echo(Item(1, "apple", 1.5))}
        for name, call in calls.items():
            for at_once, count in ((1, CALLS // 10), (CALLS_AT_ONCE, CALLS)):
                times = []
                for _ in range(count // at_once):
                    began = time.process_time()
                    await asyncio.gather(*(call() for _ in range(at_once)))
                    times.append((time.process_time() - began) / at_once * 1e6)
                found[f"command with {name}, {at_once} at once, µs"] = median(times)
    ids = range(100_000)
    found |= await measure_snapshots("100,000 dataclasses", "items", {n: Item(n, "apple", 1.5) for n in ids})
    found |= await measure_snapshots("100,000 with a list", "tagged", {n: TaggedItem(n, ["a", "b"]) for n in ids})
    models = {n: Model(id=n, name="apple", price=1.5) for n in ids[:10_000]}
    return found | await measure_snapshots("10,000 models", "models", models)


def main() -> None:
    """Print the median of each figure, for this checkout first."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", type=Path)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--one-round", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.one_round:
        logging.disable(logging.WARNING)
        json.dump(asyncio.run(measure()), sys.stdout)
        return
    rounds: dict[Path, list[Any]] = {each: [] for each in (Path(__file__).parents[1], options.against) if each}
    for _ in range(options.rounds):
        for checkout, results in rounds.items():
            environment = os.environ | {"PYTHONPATH": str(checkout / "src")}
            output = subprocess.check_output([sys.executable, "-P", __file__, "--one-round"], env=environment)
            results.append(json.loads(output))
    for name in next(iter(rounds.values()))[0]:
        own, *others = [median(each[name] for each in results) for results in rounds.values()]
        sys.stdout.write(f"{name:48}{own:9.1f}{''.join(f'{each:9.1f}{own / each:7.2f}' for each in others)}\n")


if __name__ == "__main__":
    main()
