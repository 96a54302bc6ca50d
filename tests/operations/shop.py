"""A user's program, which runs on this release and on 0.18. It calls the method that each line of its input names."""

import asyncio
import json
import sys
from contextlib import AsyncExitStack

import copycat
from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.resource import Resource, StateMachine, command, query


class Bank(StateMachine, name="shop.bank"):
    accounts: dict[str, int]

    def __init__(self) -> None:
        self.accounts = {}

    @command
    def deposit(self, name: str, amount: int) -> None:
        self.accounts[name] = self.accounts.get(name, 0) + amount

    @command(frees=True)
    def close_accounts(self) -> None:
        self.accounts.clear()

    @query
    def balances(self) -> dict[str, int]:
        return self.accounts


class Accounts(Resource, machine=Bank):
    async def import_state(self, machine: Bank) -> None:
        for name, balance in machine.accounts.items():
            await self.submit(Bank.deposit(name, balance))


class Shop:
    def __init__(self, cc):
        self.cc = cc

    async def create(self, options):
        await self.cc.create("orders/bank", Bank)
        carts = await self.cc.create("orders/carts", DistributedMap, **options)
        async with carts.mirror():  # from now on, the map keeps a history
            pass

    async def _handles(self):
        return await self.cc.get("orders/bank", Bank), await self.cc.get("orders/carts", DistributedMap)

    async def write(self, name, number):
        bank, carts = await self._handles()
        await bank.deposit(name, number)
        await carts.put(name, number)

    async def read(self):
        bank, carts = await self._handles()
        return [await bank.balances(), dict(await carts.items())]

    async def clear(self):
        bank, carts = await self._handles()
        await bank.close_accounts()
        await carts.clear()

    async def backup(self, path):
        await self.cc.backup(path)


async def main(target, options, etcd):
    if not target.startswith("copycat:"):
        options["resources"] = [Bank]
    async with copycat.open(target, **options) as cc, AsyncExitStack() as stack:
        if etcd:
            from copycat.web import EtcdServer

            await stack.enter_async_context(EtcdServer(cc, etcd))
        print("ready", flush=True)  # noqa: T201
        while line := await asyncio.to_thread(sys.stdin.readline):
            method, *arguments = json.loads(line)
            try:
                result = await getattr(Shop(cc), method)(*arguments)
            except CopycatError as error:
                result = f"{type(error).__name__}: {error}"
            print(json.dumps(result), flush=True)  # noqa: T201


def run():
    asyncio.run(main(*json.loads(sys.argv[1])))
