"""Users' state machines behave as in 0.10.0 until the level rises, and no member halts after the upgrade."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

import pytest
from tools.release.released import HERE, released

from copycat.io.serializer import encode_value
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.testing.processes import free_ports
from tests.resource import large_results


@dataclass
class Account:
    balance: float = 0


@dataclass
class Order:
    lines: list[str] = field(default_factory=list)

    def __post_init__(self):
        self.lines.append("created")


def bank(release):
    resource = release.module("resource")

    class Bank(resource.StateMachine, name="test.amplifier", errors=[KeyError]):
        accounts: dict[str, Account]
        orders: list[Order]
        opened = resource.EventStream[Account]()

        def __init__(self):
            self.accounts = {}
            self.orders = []

        @resource.command(id=1)
        def open_account(self, name: str) -> list[Account]:
            self.accounts[name] = Account()
            for account in self.accounts.values():
                self.opened.publish(account)
                self.executor.schedule(3_600_000, self.remind, account)
            return [*self.accounts.values()]

        @resource.command(id=2)
        def order(self, order: Order) -> None:
            self.orders.append(order)
            raise KeyError(1)

        def remind(self, account: Account) -> None:
            pass

    return Bank


@pytest.mark.long
def test_results_snapshots_restores_and_hashes_are_those_of_0_10_below_the_level(monkeypatch):
    monkeypatch.setattr(large_results, "amplifier", bank)
    seen = []
    for release in (released("9cfc85f5"), HERE):
        member = large_results.Member(release, Level.MODELS_IN_MACHINES)
        snapshot = release.module("raft.machine.snapshot")
        for operation_id, argument in ((1, "ann"), (2, {"lines": ["apples"]})):
            member.run([member.amplifier, 0, operation_id, encode_value((argument,))])
        before = [*snapshot.capture(member.executor)], member.hashes()
        classes = [*member.executor.machines._types.values()]
        member.executor = release.module("testing.local").ResourceReplica(classes, {}).executor
        snapshot.restore(member.executor, before[0])
        seen.append([before, [*snapshot.capture(member.executor)], member.hashes()])

    assert seen[0] == seen[1]


@pytest.mark.long
@pytest.mark.nightly
async def test_upgrade_with_staggered_snapshots_of_whole_numbers_in_float_fields(tmp_path):
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))
    old = released("9cfc85f5")
    classes = {each: bank(each) for each in (old, HERE)}
    replicas = {}

    def create(name, release):
        storage = release.module("io.storage.storage").Storage(tmp_path / name)
        options = {"check_interval": 0.3, "level_after": 1, "thread": False, "session_timeout": 30}
        replica = release.module("replica").CopycatReplica
        replicas[name] = replica(name, members, storage=storage, resources=[classes[release]], **options)
        stack.push_async_callback(replicas[name].close)
        return replicas[name].open()

    async def pass_a_check(name, release, level=1):
        handle = await replicas[name].create("bank", classes[release])
        index = None
        while True:
            accounts = await handle.open_account(f"{name} of {release}")
            statuses = [each.server.status() for each in replicas.values()]
            assert [each.failure for each in statuses] == [None] * 3
            if index is None and statuses[0].levels.get(CORE_LEVEL_NAME, 1) >= level:
                index = max(each.applied_index for each in statuses)
            if index is not None and min(each.checked_index for each in statuses) > index:
                return accounts
            await asyncio.sleep(0.1)

    async with AsyncExitStack() as stack:
        await asyncio.gather(*(create(name, old) for name in "abc"))
        for name in "abc":
            await pass_a_check(name, old)
            await replicas[name].take_snapshot()
        await asyncio.gather(*(replicas[name].close() for name in "abc"))
        await asyncio.gather(*(create(name, HERE) for name in "abc"))
        for name in "abc":
            await pass_a_check(name, HERE)
        for _ in range(2):
            assert await pass_a_check("a", HERE, Level.EXACT_STATE) == [Account()] * 6

        hosts = [each.server.driver.executor.context.user_defined_hosts.values() for each in replicas.values()]
        assert len({repr(host.machine.accounts) for (host,) in hosts}) == 3, "each has its own mixture of 0 and 0.0"
