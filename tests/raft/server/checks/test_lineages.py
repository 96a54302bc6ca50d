"""Tests of deployments that edit the code for data which state checks skip.

Source: protocol §8.10.
"""

import asyncio
import itertools
from dataclasses import dataclass
from typing import Any

import pytest

from copycat.raft.machine.snapshot import SnapshotRecordKind, capture
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.status import NOT_HASHED, StateReport
from copycat.raft.server.checks.state_comparison import compare_state_hashes, with_lineages
from copycat.resource import StateMachine, command, query
from copycat.testing.simulator.cluster import simulate
from copycat.testing.simulator.invariants import Invariants
from copycat.testing.simulator.releases import Release
from tests.raft.server.checks.diverging import status, wait_for_state_check
from tests.raft.server.checks.repairs import by_role, deploy, driver, hand_over, repairs
from tests.raft.server.checks.repairs import repeat_edited as repeat_edited
from tests.raft.server.held_levels import hold_levels
from tests.support.seeds import seeds

pytestmark = pytest.mark.slow
OPTIONS = {"check_interval": 5}


@pytest.fixture(autouse=True)
def allow_repairs(monkeypatch):
    monkeypatch.setattr(Invariants, "allows_repairs", True)


class Plain:
    cents = reads = 0


@dataclass(eq=False)
class Node:
    cents: int = 0
    parent: "Node | None" = None


@dataclass
class WithoutFields:
    def __post_init__(self):
        self.cents = 0


@dataclass
class Unsafe:
    """Without `pickle=True`, a restore resets `_total`, which looks like a cache."""

    def __post_init__(self):
        self._total = None

    @property
    def cents(self):
        return self._total.cents if self._total else 0

    @cents.setter
    def cents(self, cents):
        self._total = Plain()
        self._total.cents = cents


def bank_class(kind, edit=""):
    class Bank(StateMachine, name="test.bank", pickle=kind == "plain"):
        accounts: list[Node | WithoutFields | Unsafe | Any] = []  # noqa: RUF012

        @command
        def start(self, kind: str) -> None:
            self.accounts.append({"plain": Plain, "attribute": WithoutFields, "unsafe": Unsafe}.get(kind, Node)())
            if kind == "cycle":
                self.accounts[0].parent = self.accounts[0]

        if edit == "fee":

            def add(self) -> None:
                self.accounts[0].cents += 90

        elif edit == "harmless":

            def add(self) -> None:
                self.accounts[0].cents += 50 + 50

        else:

            def add(self) -> None:
                self.accounts[0].cents += 100

        @command
        def deposit(self) -> None:
            self.add()

        @command
        def deposit_later(self) -> None:
            self.executor.schedule(20_000, self.add)

        @command
        def withdraw(self) -> None:
            self.accounts[0].cents -= 1

        @query
        def balance(self) -> int:
            if type(self.accounts[0]) is Plain:
                self.accounts[0].reads += 1  # copycat: ignore
            return self.accounts[0].cents

    return Bank


async def opened(cluster, cls, kind):
    bank = (await (await cluster.client(session_timeout=30)).create("bank", cls)).with_timeout(None)
    await bank.start(kind)
    return bank


def balances(cluster):
    hosts = [driver(cluster, name).executor.context.user_defined_hosts for name in cluster.nodes]
    return {host.machine.accounts[0].cents for each in hosts for host in each.values()}


@pytest.mark.long
@pytest.mark.parametrize("kind", ["plain", "cycle", "attribute"])
@pytest.mark.parametrize(("place", "is_orderly"), [*itertools.product((0, 2), (True, False))])
@pytest.mark.parametrize("seed", seeds(2, quick=1))
@pytest.mark.nightly_after(3)
@pytest.mark.usefixtures("repeat_edited")
def test_rolling_edit_ends_with_one_state_and_orderly_stops_keep_all_results(seed, kind, place, is_orderly):
    old, new = bank_class(kind), bank_class(kind, "fee")

    async def scenario(cluster):
        bank = await opened(cluster, old, kind)
        leader, *names = by_role(cluster)
        names.insert(place, leader)
        for name in names:
            await asyncio.sleep(cluster.streams["test"].choice([1.5, 8]))
            await bank.deposit()
            told = await bank.balance()
            await deploy(cluster, name, is_orderly=is_orderly, cls=new)
        await wait_for_state_check(cluster)
        assert balances(cluster) == {told if is_orderly else await bank.balance()}
        before = repairs(cluster)
        await bank.deposit()
        await bank.balance()
        await wait_for_state_check(cluster)
        assert repairs(cluster) == before
        assert [status(cluster, name).check_problem for name in names] == [None] * 3

    simulate(scenario, resources=[old], options=OPTIONS, seed=seed)


@pytest.mark.long
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("case", ["timer", "transaction", "first resource", "leads", "goes back"])
def test_one_member_with_edited_code_wins_only_if_it_has_answered_the_call(case):
    old, new = bank_class("plain"), bank_class("plain", "fee")

    async def scenario(cluster):
        client = await cluster.client()
        bank = None if case == "first resource" else await opened(cluster, old, "plain")
        if case == "timer":
            await bank.deposit_later()
        await wait_for_state_check(cluster)
        canary = by_role(cluster)[1]
        await deploy(cluster, canary, cls=new)
        await wait_for_state_check(cluster)
        bank = await client.create("bank", old) if bank else await opened(cluster, old, "plain")
        if case == "leads":
            await hand_over(cluster, canary)
        if case == "timer":
            await asyncio.sleep(20)
        elif case == "transaction":

            async def deposit(transaction):
                transaction.submit(bank, old.deposit())

            await client.transaction(deposit)
        else:
            await bank.deposit()
        await cluster.level()
        if case == "goes back":
            await deploy(cluster, canary, cls=old)
            await cluster.level()
            await hand_over(cluster, canary)
        await wait_for_state_check(cluster)
        assert balances(cluster) == {90 if case == "leads" else 100}

    simulate(scenario, resources=[old], options=OPTIONS)


def test_edit_of_a_default_in_the_class_body_ends_with_one_state():
    def with_amount(cents):
        class Bank(bank_class("plain"), name="test.bank", pickle=True):
            amount: int = cents

            def add(self) -> None:
                self.accounts[0].cents += self.amount

        return Bank

    old, new = with_amount(100), with_amount(90)

    async def scenario(cluster):
        bank = await opened(cluster, old, "plain")
        for name in by_role(cluster)[::-1]:
            await bank.deposit()
            await asyncio.sleep(2)
            await deploy(cluster, name, cls=new)
        await wait_for_state_check(cluster)
        assert balances(cluster) == {300}

    simulate(scenario, resources=[old], options=OPTIONS)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["plain", "record"])
@pytest.mark.parametrize(("members", "is_orderly"), [(3, True), (3, False), (2, True)])
@pytest.mark.parametrize("seed", seeds(4, quick=1))
@pytest.mark.nightly_after(2)
@pytest.mark.usefixtures("repeat_edited")
def test_repairs_that_an_edit_explains_log_no_error(seed, members, is_orderly, kind, caplog):
    old, new = bank_class(kind), bank_class(kind, "fee")

    async def scenario(cluster):
        bank = await opened(cluster, old, kind)
        for name in cluster.streams["test"].sample([*cluster.nodes], members):
            await deploy(cluster, name, is_orderly=is_orderly, cls=new)
            for _ in range(8):
                await bank.deposit()
                await asyncio.sleep(1)
        await wait_for_state_check(cluster)
        assert len(balances(cluster)) == 1

    simulate(scenario, members, resources=[old], options=OPTIONS, seed=seed)

    assert "has replaced its state" in caplog.text
    assert [each.message for each in caplog.records if each.levelname == "ERROR"] == []


def test_repair_without_an_edit_is_an_error_that_names_the_usual_cause(caplog):
    cls = bank_class("record")

    async def scenario(cluster):
        await opened(cluster, cls, "record")
        await cluster.level()
        (host,) = driver(cluster, by_role(cluster)[1]).executor.context.user_defined_hosts.values()
        host.machine.accounts[0].cents += 1
        await wait_for_state_check(cluster)

    simulate(scenario, resources=[cls], options=OPTIONS)

    (record,) = (each for each in caplog.records if each.name.endswith("repairs") and "has replaced" in each.message)
    assert record.levelname == "ERROR"
    assert "sorted(the_set)" in record.message


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("leads_again", [False, True])
def test_last_member_with_the_earlier_code_is_repaired_only_after_its_update(leads_again):
    old, new = bank_class("plain"), bank_class("plain", "fee")

    async def scenario(cluster):
        bank = await opened(cluster, old, "plain")
        last, *updated = by_role(cluster)
        for name in updated:
            await deploy(cluster, name, cls=new)
            await wait_for_state_check(cluster)
        await cluster.until(lambda: cluster.leader() in updated, 5, "the handover")
        await bank.deposit()
        await asyncio.sleep(60)
        assert (repairs(cluster)[last], status(cluster, last).check_problem) == (0, None)
        if leads_again:
            leader = cluster.nodes[cluster.leader()]
            await leader.host.start(leader.server.transfer_leadership(last))
        await deploy(cluster, last, cls=new)
        await wait_for_state_check(cluster)
        assert balances(cluster) == {90}
        assert [status(cluster, name).check_problem for name in cluster.nodes] == [None] * 3

    simulate(scenario, resources=[old], options=OPTIONS)


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize(
    ("kind", "edit", "call"),
    [("plain", "", "deposit"), ("plain", "fee", "withdraw"), ("record", "harmless", "deposit")],
)
def test_no_repair_without_an_edited_call_on_skipped_data(kind, edit, call):
    old, new = bank_class(kind), bank_class(kind, edit)

    async def scenario(cluster):
        bank = await opened(cluster, old, kind)
        await asyncio.sleep(1)
        for name in by_role(cluster):
            await deploy(cluster, name, is_orderly=bool(edit), cls=new)
            await getattr(bank, call)()
            await bank.balance()
            await wait_for_state_check(cluster)
            assert not any(repairs(cluster).values())

    simulate(scenario, resources=[old], options=OPTIONS)


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("caching_members", [1, 3])
def test_lineages_of_a_past_edit_do_not_help_a_damaged_leader(caching_members):
    old, new = bank_class("record"), bank_class("record", "harmless")

    async def scenario(cluster):
        bank = await opened(cluster, old, "record")
        for name in by_role(cluster):
            await bank.deposit()
            await asyncio.sleep(1)
            await deploy(cluster, name, cls=new)
        for _ in range(3):
            await bank.withdraw()
            await wait_for_state_check(cluster)
        for place, name in enumerate(by_role(cluster)[:caching_members]):
            (host,) = driver(cluster, name).executor.context.user_defined_hosts.values()
            host.machine.accounts[0].label = "cached"
            host.machine.accounts[0].cents += place == 0
        await bank.withdraw()
        await wait_for_state_check(cluster)
        assert balances(cluster) == {296}
        assert sum(bool(status(cluster, name).check_problem) for name in cluster.nodes) == 1  # the damaged member

    simulate(scenario, resources=[old], options=OPTIONS)


def test_lineages_of_deleted_resources_do_not_help_a_bad_release():
    old, new, bad = (bank_class("plain", edit) for edit in ("", "harmless", "fee"))

    async def scenario(cluster):
        for name in by_role(cluster)[::-1]:
            await (await opened(cluster, old, "plain")).delete()
            await cluster.level()
            await cluster.nodes[name].host.start(cluster.nodes[name].server.take_snapshot())
            await deploy(cluster, name, cls=new)
        await asyncio.sleep(5)
        canary = by_role(cluster)[1]
        await deploy(cluster, canary, cls=bad)
        await (await opened(cluster, old, "plain")).deposit()
        await cluster.level()
        await deploy(cluster, canary, cls=new)
        await cluster.level()
        await hand_over(cluster, canary)
        await wait_for_state_check(cluster)
        assert balances(cluster) == {100}

    simulate(scenario, resources=[old], options={"check_interval": 600})


@pytest.mark.long
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("new_kind", ["unsafe", "plain"])  # "plain" corrects the class, with `pickle=True`
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.usefixtures("repeat_edited")
def test_harmless_edit_keeps_the_state_that_a_snapshot_would_lose(new_kind, order):
    old, new = bank_class("unsafe"), bank_class(new_kind, "harmless")

    async def scenario(cluster):
        bank = await opened(cluster, old, "unsafe")
        for name in by_role(cluster)[::order]:
            await bank.deposit()
            await deploy(cluster, name, cls=new)
            await wait_for_state_check(cluster)
        assert balances(cluster) == {300}

    simulate(scenario, resources=[old], options=OPTIONS)


def test_lineages_of_a_past_edit_raise_no_alarm_while_a_voter_is_down():
    old, new = bank_class("record"), bank_class("record", "harmless")

    async def scenario(cluster):
        bank = await opened(cluster, old, "record")
        for name in by_role(cluster):
            await bank.deposit()
            await asyncio.sleep(1)
            await deploy(cluster, name, cls=new)
        await wait_for_state_check(cluster)
        *names, lost = by_role(cluster)
        cluster.crash(lost)
        (host,) = driver(cluster, names[0]).executor.context.user_defined_hosts.values()
        host.machine.accounts[0].label = "cached"
        await bank.withdraw()
        await asyncio.sleep(70)
        assert [status(cluster, name).check_problem for name in names] == [None, None]

    simulate(scenario, resources=[old], options=OPTIONS)


def test_edit_below_the_level_explains_the_repair_of_a_member_whose_snapshot_had_no_lineage(monkeypatch):
    held = hold_levels(monkeypatch, Level.LINEAGES - 1)
    old, new = bank_class("plain"), bank_class("plain", "harmless")

    async def scenario(cluster):
        bank = await opened(cluster, old, "plain")
        await bank.deposit()
        for name in "abc":
            cluster.releases.upgrade(name, Release.of(new))
        await bank.deposit()
        leader = cluster.nodes[cluster.leader()]
        await leader.host.start(leader.server.take_snapshot())
        held.clear()
        cluster.join("c", vote=False)
        await asyncio.sleep(30)
        assert (repairs(cluster)["c"], status(cluster, "c").check_problem) == (1, None)

    simulate(scenario, 2, resources=[old], options=OPTIONS, quiet_ms=10_000)


@pytest.mark.parametrize("level", [Level.LINEAGES - 1, Level.LINEAGES])
def test_snapshots_have_lineages_only_from_their_level_on(level, monkeypatch):
    hold_levels(monkeypatch, level)
    old, new = bank_class("record"), bank_class("record", "harmless")

    async def scenario(cluster):
        bank = await opened(cluster, old, "record")
        await deploy(cluster, "a", cls=new)
        await bank.deposit()
        await cluster.level()
        kinds = [each[0] for each in capture(driver(cluster, "a").executor)]
        assert (SnapshotRecordKind.LINEAGES in kinds) == (level == Level.LINEAGES)

    simulate(scenario, resources=[old])


@pytest.mark.parametrize(
    ("lineages", "partial", "unhashed", "groups"),
    [
        ("xxx", "a", "", ["abc"]),  # a query has cached an object on one member
        ("xyz", "", "", ["abc"]),
        ("xyz", "c", "", ["ab", "c"]),
        ("xxy", "abc", "", ["ab", "c"]),
        ("xxy", "", "abc", ["ab", "c"]),
        ("xyz", "", "a", ["bc", "a"]),  # one member without a hash does not split the others
    ],
)
def test_lineages_decide_only_where_hashes_cannot(lineages, partial, unhashed, groups):
    assert groups_of(lineages, partial, unhashed) == groups


@pytest.mark.parametrize("reason", ["exempt", "without_source"])
def test_lineage_that_would_differ_for_ever_is_ignored(reason):
    assert groups_of("xxy", "abc", **{reason: "c"}) == ["abc"]


def groups_of(lineages, partial, unhashed="", exempt="", without_source=""):
    reports = {
        name: StateReport(
            9,
            2,
            [(7, NOT_HASHED if name in unhashed else b"1")],
            sections_by_type={"bank 1": [7]},
            lineages={"bank 1": lineage.encode()},
            partial_sections=[7] * (name in partial),
            compiler=110 * (name in without_source),
        )
        for name, lineage in zip("abc", lineages, strict=True)
    }
    hashes = {name: each.hashes for name, each in with_lineages(reports, "a", exempt).items()}
    return [*map("".join, compare_state_hashes(hashes, "abc").member_groups_by_state)]
