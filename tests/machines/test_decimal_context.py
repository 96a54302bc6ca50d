"""Tests that state machines compute with the decimal context that their program had at `open`."""

import decimal
from typing import Any

import pytest

import copycat
from copycat import blocking
from copycat.resource import StateMachine, command, query

pytestmark = pytest.mark.slow


class Precision(StateMachine):
    @command
    def in_command(self) -> int:
        return decimal.getcontext().prec

    @query
    def in_query(self) -> int:
        return decimal.getcontext().prec


@pytest.mark.parametrize("shared", [False, True])
def test_only_settings_from_before_open_reach_the_state_machine(tmp_path, shared):
    with decimal.localcontext(prec=9) as opening, blocking.open(tmp_path, shared=shared, resources=[Precision]) as cc:
        handle: Any = cc.create("precision", Precision)
        opening.prec = 7
        with decimal.localcontext(prec=5):
            assert {call() for call in (handle.in_command, handle.in_query) * 10} == {9}


async def test_process_that_takes_over_uses_its_settings_from_before_open(tmp_path):
    with decimal.localcontext(prec=9) as opening:
        async with (
            copycat.open(tmp_path, shared=True, resources=[Precision]) as first,
            copycat.open(tmp_path, shared=True, resources=[Precision]) as second,
        ):
            handle = await second.create("precision", Precision)
            opening.prec = 7
            assert await handle.in_command() == 9
            await first.close()
            assert [await handle.in_command(), await handle.in_query()] == [9, 9]


class Shares(StateMachine):
    def __init__(self) -> None:
        self.count = 1
        self.share = decimal.Decimal(1)

    @command
    def split(self, count: int) -> None:
        self.restore([count])

    @query
    def read(self) -> str:
        return str(self.share)

    def snapshot(self) -> list[int]:
        return [self.count]

    def restore(self, parts: Any) -> None:
        [self.count] = parts
        self.share = decimal.Decimal(1) / self.count


async def test_restore_on_a_worker_thread_uses_the_settings_from_before_open(tmp_path, monkeypatch):
    monkeypatch.setattr("copycat.raft.server.server.LARGE_STATE_BYTES", 0)
    with decimal.localcontext(prec=4):
        async with copycat.open(tmp_path, resources=[Shares]) as cc:
            await (await cc.create("shares", Shares)).split(3)
        async with copycat.open(tmp_path, resources=[Shares]) as cc:
            assert await (await cc.create("shares", Shares)).read() == "0.3333"
