"""A program without `await`, as users have had them since 0.2.0: all that `program.py` does not store.

    python threaded.py write DIRECTORY    makes the data of a shared directory and of etcd's clients, and is killed
    python threaded.py read DIRECTORY     tells what is in them

What stands here stays as it is, as in `program.py`.
"""

import asyncio
import json
import os
import sys
from contextlib import ExitStack
from inspect import signature
from itertools import islice
from pathlib import Path
from typing import Any

import copycat
from copycat import PersistenceMode, blocking
from copycat.access import Right
from copycat.blocking import (
    DistributedCounter,
    DistributedGroup,
    DistributedLock,
    DistributedMap,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    Transaction,
)
from copycat.coordination import HeldItem
from copycat.errors import ApplicationError
from copycat.etcd import Etcd
from copycat.portable import export_state
from copycat.resource import StateMachine, command, query
from tests.etcd.caller import Caller, text

HOUR = 3600.0


class Bank(StateMachine):
    """Accounts, by methods."""

    accounts: dict[str, int]

    def __init__(self) -> None:
        self.accounts = {}

    def can_withdraw(self, owner: str, amount: int) -> None:
        if amount > self.accounts.get(owner, 0):
            raise ValueError("too little")

    @command
    def deposit(self, owner: str, amount: int) -> int:
        self.accounts[owner] = self.accounts.get(owner, 0) + amount
        return self.accounts[owner]

    @command(check=can_withdraw)
    def withdraw(self, owner: str, amount: int) -> int:
        self.can_withdraw(owner, amount)
        self.accounts[owner] -= amount
        return self.accounts[owner]

    @query
    def balance(self, owner: str) -> int:
        return self.accounts.get(owner, 0)


def shared(directory: Path) -> blocking.Copycat:
    """One of the processes that use the directory."""
    return blocking.open(directory / "shared", shared=True, resources=[Bank], session_timeout=HOUR)


HELD = ExitStack()
"""What is held until the end, for which nobody leaves a `with`."""


def write(cc: blocking.Copycat) -> None:
    """Make one of everything, and hold what can be held."""
    lock = cc.create("lock", DistributedLock)
    held = HELD.enter_context(lock.hold(timeout=5))
    stock = cc.create("stock", DistributedMap[str, int])
    HELD.enter_context(stock.mirror())  # from now on there is a history
    for put in [stock.start.put(fruit, 3, guard=held) for fruit in ("apples", "pears", "plums")]:
        put.join()
    stock.update("apples", lambda count: (count or 0) + 1)
    stock.put("cherries", 1, mode=PersistenceMode.EPHEMERAL)
    stock.remove("plums")

    sold = cc.create("sold", DistributedCounter)
    sold.add(2)
    bank = cc.create("bank", Bank)
    bank(Bank.deposit, "ann", 50)
    mail = cc.create("mail", DistributedQueue[str])
    for letter in ("dead", "returned", "held", "waiting"):
        mail.put(letter)
    mail.put("later", delay=HOUR)

    def sell(t: Transaction) -> int:
        left = (t.use(stock).get("apples") or 0) - 1
        t.use(stock).put("apples", left)
        t.use(sold).add()
        t.use(mail).put(f"{left} left")
        t.submit(bank, Bank.withdraw("ann", 20))
        return left

    cc.transaction(sell)
    fail(mail, attempts=1)
    fail(mail, attempts=5)
    HELD.enter_context(mail.take(lease=HOUR))

    HELD.enter_context(cc.create("workers", DistributedGroup[str]).join("w1", "10.0.0.1"))
    HELD.enter_context(cc.create("gpus", DistributedSemaphore).hold(limit=4, permits=2))
    HELD.enter_context(cc.create("rules", DistributedReadWriteLock).read())
    options = {"prepare": True} if "prepare" in signature(cc.access.grant).parameters else {}
    cc.access.grant("orders", "stock", Right.READ | Right.WRITE, **options)


def fail(mail: DistributedQueue[str], attempts: int) -> None:
    """Take an item, and do not get it done."""

    def work(_job: HeldItem[str]) -> None:
        raise OSError("no mail server")

    try:
        with mail.take(attempts=attempts) as job:
            work(job)
    except OSError:
        pass


def read(cc: blocking.Copycat) -> dict[str, Any]:
    """All that is there, as it is told."""
    stock, mail = cc.get("stock", DistributedMap[str, int]), cc.get("mail", DistributedQueue[str])
    bank, pears = cc.get("bank", Bank), stock.entry("pears")
    assert pears is not None
    try:
        refused = str(bank(Bank.withdraw, "ann", 1000))
    except ApplicationError as error:
        refused = str(error)
    return {
        "paths": cc.paths(),
        "stock": {fruit: repr(stock.entry(fruit)) for fruit in stock.keys(reverse=True)},
        "changes": [repr(step) for step in islice(stock.watch(after=pears.version), 5)],
        "sold": cc.get("sold", DistributedCounter).get(),
        "bank": [bank(Bank.balance, "ann"), refused],
        "mail": [mail.size(), *(repr(dead) for dead in mail.dead())],
        "workers": cc.get("workers", DistributedGroup[str]).members(),
        "gpus": cc.get("gpus", DistributedSemaphore).in_use(),
        "rules": cc.get("rules", DistributedReadWriteLock).is_locked(),
        "lock": cc.get("lock", DistributedLock).is_locked(),
        "access": repr(cc.access.show()),
    }


async def write_etcd(directory: Path) -> None:
    """As etcd's clients write."""
    a, b = text("a"), text("b")
    async with copycat.open(directory / "etcd") as cc, Etcd(cc) as app:
        etcd = Caller(app)
        await etcd.post("lease/grant", ID=7, TTL=3600)
        await etcd.post("kv/put", key=a, value=text("1"))
        await etcd.post("kv/put", key=b, value=text("2"), lease=7)
        compare = [{"key": a, "target": "VERSION", "version": 1}]
        await etcd.post("kv/txn", compare=compare, success=[{"request_put": {"key": a, "value": text("3")}}])
        await etcd.post("kv/deleterange", key=b)


async def read_etcd(directory: Path) -> list[Any]:
    """The keys now and before, the changes between, and the lease."""
    everything = {"key": text(b"\0"), "range_end": text(b"\0")}
    async with copycat.open(directory / "etcd") as cc, Etcd(cc) as app:
        etcd = Caller(app)
        found = [await etcd.post("kv/range", **everything, revision=revision) for revision in (0, 3)]
        found.append(await etcd.post("lease/leases"))
        async with etcd.stream("/v3/watch", {"create_request": {**everything, "start_revision": 2}}) as watch:
            await watch.line()
            events = (await watch.result())["events"]
    return [*({name: value for name, value in each.items() if name != "header"} for each in found), events]


async def export(directory: Path) -> None:
    """What is shared, as lines of JSON."""
    async with copycat.open(directory / "shared", shared=True, resources=[Bank]) as cc:
        await export_state(cc, directory / "export.jsonl")


def main(action: str, directory: Path) -> None:
    """Do it, and end as a process that is killed: what is held stays held."""
    if action == "write":
        asyncio.run(write_etcd(directory))
        write(shared(directory))
        asyncio.run(export(directory))
    else:
        told = {"shared": read(shared(directory)), "etcd": asyncio.run(read_etcd(directory))}
        sys.stdout.write(json.dumps(told))
        sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
