"""Deploys allowed edits to simulated servers, and compares every member's data with a plain list.

    python -m tests.machines.edits.edit_histories FIRST_SEED COUNT

A history has five rolling deployments, and at least one more that is rolled back. One member misses two deployments,
a new member joins, and the last release restores a backup of the first. State checks run all the time. Whenever a start
is refused, the history does what the message says.
"""

# ruff: noqa: T201

import asyncio
import gc
import logging
import os
import re
import sys
from collections import Counter
from contextlib import ExitStack
from random import Random
from unittest.mock import patch

from copycat.io.serializer import Serializer
from copycat.raft.machine.failures import EditedClassError
from copycat.raft.offline.restore import read_backup, write_restored_directory
from copycat.testing import simulate
from copycat.testing.simulator.disk import FaultyDisk
from copycat.testing.simulator.node import SmallSegmentStorage
from copycat.testing.simulator.releases import Release
from tests.machines.generator import loaded

PROGRAM = """
import enum
from dataclasses import dataclass
from typing import Any
from copycat.resource import StateMachine, command, query

class Status(enum.Enum):
    NEW = enum.auto()
    PAID = enum.auto()
    #member

@dataclass
class Unused:
    unused: int = 0

@dataclass
class Order:
    __renamed__ = dict(**{})
    cents: int = 0
    status: Status = Status.NEW
    coupon: str = ""
    #field

class Shop(StateMachine, name="shop"):
    __renamed__ = dict([])
    orders: list[Order]; total: int  #annotations

    def __init__(self):
        self.orders = []
        self.total = 0
        #attribute

    @command(id="sale")
    def buy(self, order: Order, delay: int, ):
        if delay:
            self.executor.schedule(delay, self.deliver, order)
        else:
            self.deliver(order)

    def deliver(self, item: Order):
        self.orders.append(item)
        self.total += item.cents

    def contents(self):
        return sorted((each.cents, each.status.name) for each in self.orders), self.total
    #method

Machine = Shop

def sell(handle, price, status, delay):
    return handle.buy(Order(price, Status[status]), delay)
"""
UNTYPED = {"orders: list[Order]; total: int  #annotations": "", "order: Order": "order"}
EDITS = {  # `@@` becomes a number that no other edit has
    "field added": {"#field": "note@@: str = ''\n    #field"},
    "field removed": {'coupon: str = ""': ""},
    "field renamed": {"cents": "amount", "**{}": "cents='amount', **{}"},
    "member added": {"#member": "STAGE@@ = enum.auto()\n    #member"},
    "attribute added": {
        "#attribute": "self.tags@@ = []\n        #attribute",
        "  #annotations": "; tags@@: list  #annotations",
    },
    "attribute renamed": {"total": "income", "dict([": "dict([('total', 'income'), "},
    "timer renamed": {"deliver": "ship", "dict([": "dict([('deliver', 'ship'), "},
    "command added": {"#method": "@command\n    def ping@@(self): pass\n    #method"},
    "command renamed": {"buy": "purchase"},
    "parameter added": {", ):": ", tip@@: int = 0, ):"},
    "parameter loosened": {"delay: int": "delay: Any"},
    "machine renamed": {"Shop": "Store"},
    "unused class edited": {"unused": "unused@@"},
}
TIMER_MS = 3000
OPTIONS = {"check_interval": 1.0, "observer": None}  # the members' own state checks compare them


def edited(text, changes, number=0):
    for old, new in changes.items():
        text = text.replace(old, new.replace("@@", str(number)))
    return text


class History:
    def __init__(self, seed, stack):
        self.counts = Counter()
        self.random = Random(seed)
        self.text = edited(PROGRAM, self.random.choice([{}, UNTYPED]))
        self.sold = []
        self._stack = stack
        self._programs = {}
        self._dropped = set()  # the fields that refusals have named
        self._edits = self.random.sample([*EDITS], len(EDITS))
        self._handles = []
        self._backup = FaultyDisk()
        self._sold_before_backup = []

    def program(self, text):
        drops = "".join(f"{name}=None, " for name in sorted(self._dropped) if f" {name}:" not in text)
        text = text.replace("**{}", drops)
        if text not in self._programs:
            self._programs[text] = self._stack.enter_context(loaded(text))
        return self._programs[text]

    def release(self, text):
        return Release.of(self.program(text).Machine)

    def next_text(self, names):
        text = self.text
        for name in names:
            self.counts["edits"] += 1
            text = edited(text, EDITS[name], self.counts["edits"])
        return text

    async def deploy(self, cluster):
        client = await cluster.client()
        await self.connect(client)
        for _ in range(3):
            await self.sell()
        await self.back_up(cluster)
        away = self.random.choice("abc")
        leaves = self.random.randrange(4)
        joins = self.random.choice([each for each in range(5) if each > leaves])
        rollbacks = self.random.sample(range(5), self.random.randint(1, 2))
        for number in range(5):
            if number == leaves:
                await self.stop(cluster, away)
            names = [name for name, node in cluster.nodes.items() if node.is_up]
            self.random.shuffle(names)
            if number in rollbacks:
                reached = names[: self.random.choice([1, len(names)])]
                await self.roll(cluster, reached, self.next_text(self.random.sample(self._edits, 2)))
                await self.roll(cluster, reached, self.text)
                self.counts["rollbacks"] += 1
            self.text = self.next_text([self._edits.pop(), self._edits.pop()])
            await self.roll(cluster, names + [away] * (number == leaves + 1), self.text)
            if number == joins:
                cluster.releases.latest = self.release(self.text)
                cluster.join("d")
                await cluster.until(lambda: not cluster.membership.is_changing, 30, "the new member")
            if number != leaves and "tip" not in self.text:  # a new parameter works only once the log records it
                await self.connect(client)
        await self.verify(cluster, self.sold)

    async def connect(self, client):
        program = self.program(self.text)
        self._handles.append((program, await client.create("shop", program.Machine)))

    async def sell(self):
        program, handle = self.random.choice(self._handles)
        order = self.random.randrange(1, 10_000), self.random.choice(["NEW", "PAID"])
        await program.sell(handle, *order, self.random.choice([0, TIMER_MS]))
        self.sold.append(order)

    async def roll(self, cluster, names, text):
        for name in names:
            await self.stop(cluster, name)
            await self.start(cluster, name, text)
            await self.sell()
        await asyncio.sleep(0.3)

    async def stop(self, cluster, name):
        node = cluster.nodes[name]
        cluster.check()
        if node.is_up and self.random.random() < 0.6:
            await node.host.start(node.server.take_snapshot())
            await node.host.start(node.server.close())
        cluster.crash(name)

    async def start(self, cluster, name, text):
        self.counts["starts"] += 1
        if (message := await self.try_start(cluster, name, text)) is None:
            return
        drops = re.findall(r'\{"(\w+)": None\} to drop', message)
        environment = {}
        if drops and "stored by value" not in message:
            self.counts["refusals resolved by __renamed__"] += 1
            self._dropped.update(drops)
        else:
            self.counts["refusals resolved by the override"] += 1
            environment = dict(re.findall(r"set (\w+)=(\w+)", message))
        with patch.dict(os.environ, environment):
            assert await self.try_start(cluster, name, text) is None, message

    async def try_start(self, cluster, name, text):
        node = cluster.nodes[name]
        cluster.releases.upgrade(name, self.release(text))
        cluster.start(name)
        while node.failure is None and node.server.driver is None:  # noqa: ASYNC110  # in virtual time
            await asyncio.sleep(0.02)
        if not isinstance(node.failure, EditedClassError):
            return cluster.check()
        cluster.problems[:] = [each for each in cluster.problems if f"member {name}: EditedClassError" not in each]
        cluster.crash(name)
        return str(node.failure)

    async def back_up(self, cluster):
        node = cluster.nodes[cluster.leader()]
        await node.host.start(node.server.take_snapshot())
        _, data = max(each for each in node.copy().items() if each[0].endswith(".snapshot"))
        self._backup.make_directory("old")
        self._backup.open("old/backup", create=True).write_at(0, data)
        self._sold_before_backup = [*self.sold]

    async def restore(self, cluster):
        node = cluster.nodes["a"]
        machines = self.release(self.text).machines
        state = read_backup(self._backup, "old/backup", machines, Serializer(), node.clock.wall_ms() + 100_000)
        write_restored_directory(
            SmallSegmentStorage("a", disk=node.disk), state, node.member, cluster.members, self.random
        )
        await self.start(cluster, "a", self.text)
        await self.verify(cluster, self._sold_before_backup)

    async def verify(self, cluster, sold):
        await asyncio.sleep(TIMER_MS / 1000 + 2)
        for name, node in cluster.nodes.items():
            (host,) = node.server.driver.executor.context.user_defined_hosts.values()
            assert host.machine.contents() == (sorted(sold), sum(price for price, _ in sold)), name
            assert host.recorded_schema
            assert len(cluster.nodes) == 1 or node.server.status().checked_index


def run(seed):
    """Run one history, and return its counts."""
    with ExitStack() as stack:
        # Members are killed in the middle of deployments, and none of these edits changes a result.
        stack.enter_context(patch.dict(os.environ, COPYCAT_REPEAT_EDITED="1"))
        history = History(seed, stack)
        simulate(history.deploy, seed=seed, resources=[history.program(history.text).Machine], options=OPTIONS)
        simulate(history.restore, 1, seed=seed, late="a", options=OPTIONS)
    return history.counts


def main(first, count):
    logging.disable()
    totals = Counter(failed=0)
    for seed in range(first, first + count):
        gc.collect()
        gc.freeze()  # each start that examines its data collects garbage
        try:
            totals.update(run(seed))
        except Exception as error:
            totals["failed"] += 1
            print(f"seed {seed}: {error!r}", flush=True)
    print(count, "histories:", dict(totals))
    return totals["failed"] > 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
