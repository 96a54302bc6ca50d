"""Tests of a newer release of a class that lacks a command.

No member skips a command that was applied, and no client can prevent a member from starting.
"""

import asyncio
from pathlib import Path

import pytest

import copycat
from copycat import CopycatReplica, Storage
from copycat.errors import CopycatError, NotYetSupportedError
from copycat.io.transport import LocalTransport
from copycat.raft.protocol.entries import COMMAND_RECORDING_MARKER, capabilities_to_record
from copycat.raft.server.shutdown import Shutdown
from copycat.resource import Commit, Executor, StateMachine, command, query

BONUS = 7


class Bank(StateMachine, name="acme.bank"):
    """The first release."""

    cents: int = 0

    def configure(self, executor: Executor) -> None:
        executor.register_command(BONUS, self.registered_bonus)

    def registered_bonus(self, commit: Commit) -> None:
        self.cents += 500

    @command
    def deposit(self, cents: int) -> None:
        self.cents += cents

    @command
    def bonus(self) -> None:
        self.cents += 1000

    @query
    def balance(self) -> int:
        return self.cents


class Poorer(StateMachine, name="acme.bank"):
    """A release without the bonus."""

    cents: int = 0

    @command(id="deposit")
    def put_in(self, cents: int) -> None:
        self.cents += cents

    @query
    def balance(self) -> int:
        return self.cents


class Renewed(StateMachine, name="acme.bank", version=2, upgrades=1):
    """One that ends the bonus as it should."""

    cents: int = 0

    @command
    def deposit(self, cents: int) -> None:
        self.cents += cents

    @command(until=2)
    def bonus(self) -> None:
        self.cents += 1000

    @query
    def balance(self) -> int:
        return self.cents


@pytest.fixture(autouse=True)
def _keep_commands_in_the_log(monkeypatch: pytest.MonkeyPatch, no_early_snapshots: None) -> None:
    """Prevent the early snapshot and the closing snapshot, because a restart replays no command that they cover."""
    monkeypatch.setattr(Shutdown, "_snapshot_before_stopping", lambda *_: asyncio.sleep(0))


@pytest.mark.long
async def test_open_fails_if_class_lacks_a_command_in_the_log(tmp_path: Path) -> None:
    async with copycat.open(tmp_path, resources=[Bank]) as cc:
        bank = await cc.create("bank", Bank)
        await bank.deposit(5)
        await bank.bonus()

    with pytest.raises(
        CopycatError, match=r"resource 'bank' .*: the log calls 'bonus', .* but Poorer on this member lacks it"
    ):
        async with copycat.open(tmp_path, resources=[Poorer]):
            pass

    async with copycat.open(tmp_path, resources=[Bank]) as cc:
        assert await (await cc.create("bank", Bank)).balance() == 1005


@pytest.mark.slow
async def test_error_names_missing_registered_command_by_id(tmp_path: Path) -> None:
    async with copycat.open(tmp_path, resources=[Bank]) as cc:
        handle = await cc.create("bank", Bank)
        await handle.command(BONUS)  # type: ignore[attr-defined]  # a Resource

    with pytest.raises(CopycatError, match="the log calls '7'"):
        async with copycat.open(tmp_path, resources=[Poorer]):
            pass


@pytest.mark.long
async def test_uncalled_or_unknown_command_does_not_block_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COPYCAT_REPEAT_EDITED", "1")  # the log repeats the creation, whose `configure` is edited
    for release, unknown in ((Bank, 4711), (Poorer, Bank.bonus.operation_id), (Poorer, 4711)):
        async with copycat.open(tmp_path, resources=[release]) as cc:
            bank = await cc.create("bank", release)
            with pytest.raises(NotYetSupportedError):
                await bank.command(unknown)  # type: ignore[attr-defined]  # a Resource
            await (bank.deposit if release is Bank else bank.put_in)(5)  # type: ignore[attr-defined]  # each class has one of them

    async with copycat.open(tmp_path, resources=[Poorer]) as cc:
        assert await (await cc.create("bank", Poorer)).balance() == 15


@pytest.mark.long
async def test_new_class_version_may_drop_a_command(tmp_path: Path) -> None:
    async with copycat.open(tmp_path, resources=[Bank]) as cc:
        await (await cc.create("bank", Bank)).bonus()

    async with copycat.open(tmp_path, resources=[Renewed]) as cc:
        assert await (await cc.create("bank", Renewed)).balance() == 1000


def test_command_stays_recorded_until_no_member_supports_it() -> None:
    bank, deposit, bonus = ("acme.bank", 1), ("acme.bank 1: deposit()", 7), ("acme.bank 1: bonus()", 8)
    first, second, earlier = (
        sorted([COMMAND_RECORDING_MARKER, bank, deposit, bonus]),
        sorted([COMMAND_RECORDING_MARKER, bank, deposit]),
        [bank],
    )

    assert capabilities_to_record([first, second], []) == second
    assert capabilities_to_record([first, first], []) == first
    assert capabilities_to_record([first, second], first) == first
    assert capabilities_to_record([second, second], first) == second
    assert capabilities_to_record([first, earlier], first) == [bank]  # a member that knows nothing of it


@pytest.mark.long
async def test_member_lacking_a_command_halts_while_other_members_continue(tmp_path: Path) -> None:
    """If the member continued, its state would diverge."""
    transport, members = LocalTransport(), "a=127.0.0.1:1,b=127.0.0.1:2,c=127.0.0.1:3"

    def member(name: str, release: type[StateMachine]) -> CopycatReplica:
        storage = Storage(tmp_path / name)
        return CopycatReplica(name, members, storage=storage, transport=transport, thread=False, resources=[release])

    a, b, c = (member(name, Bank) for name in "abc")
    await asyncio.gather(a.open(), b.open(), c.open())
    later = member("c", Poorer)
    try:
        bank = await a.create("bank", Bank)
        await c.close()
        await later.open()
        await bank.bonus()
        while (health := await later.health()).live:  # noqa: ASYNC110  # it tells nobody
            await asyncio.sleep(0.01)
        assert "lacks it" in (health.why_not or "")
        assert await bank.balance() == 1000
    finally:
        await asyncio.gather(a.close(), b.close(), later.close())
