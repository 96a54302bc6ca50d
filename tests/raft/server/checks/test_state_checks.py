"""Tests of state checks, in which running members compare their states and a diverged member halts.

Source: protocol §8.10.
"""

import asyncio
import re
from collections.abc import Iterable
from typing import Any

import pytest

from copycat.errors import ConfigurationError, CopycatError
from copycat.io.serializer import Serializer
from copycat.raft.machine import snapshot
from copycat.raft.machine.executor import LogExecutor
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.machine.single import SingleMachine
from copycat.raft.machine.snapshot import Section
from copycat.raft.machine.tables import Steps
from copycat.raft.protocol.entries import REGISTER, BlockKind, ItemKind, pack_item
from copycat.raft.protocol.members import Change
from copycat.raft.protocol.status import DIGEST_BYTES, NOT_HASHED, SectionHashes
from copycat.raft.protocol.wire import encode_operations
from copycat.raft.server.checks import state_hasher
from copycat.raft.server.checks.state_checks import RETAINED_CHECKS_MAX
from copycat.raft.server.checks.state_comparison import compare_state_hashes, differing_sections
from copycat.raft.server.checks.state_hasher import StateHasher
from copycat.raft.server.machines import new_executor
from copycat.raft.server.options import STATE_CHECK_INTERVAL_SECONDS
from copycat.raft.server.server import RaftServer
from copycat.replica import CopycatReplica
from copycat.resource import Commit, StateMachine
from copycat.resource import Executor as Operations
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.raft.server.checks.diverging import (
    OPTIONS,
    SECONDS,
    SEVERAL,
    Box,
    Cup,
    Dice,
    failure,
    open_box,
    rolls_in_dump,
    status,
    wait_for_state_check,
    wait_until_halted,
)
from tests.support.seeds import seeds

pytestmark = pytest.mark.usefixtures("no_early_snapshots")


# -- nothing is wrong --------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("members", [2, 3, 5])
def test_identical_states_pass_check_and_idle_cluster_stops_checking(members: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client, box = await open_box(cluster)
        for _ in range(20):
            await box.roll()
        await wait_for_state_check(cluster)
        await client.close()
        await asyncio.sleep(SEVERAL)
        index = await cluster.level()
        await asyncio.sleep(SEVERAL)
        assert await cluster.level() == index

    simulate(scenario, members, resources=[Dice], options=OPTIONS, seed=members)


@pytest.mark.slow
def test_single_member_runs_no_state_checks() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        await box.roll()
        await asyncio.sleep(SEVERAL)
        assert status(cluster, "a").checked_index == 0

    simulate(scenario, 1, resources=[Dice], options=OPTIONS)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_restarts_snapshots_elections_and_lag_cause_no_false_divergence(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        chooser = cluster.streams["test"]
        for turn in range(24):
            for _ in range(5):
                await box.roll()
            name = chooser.choice(list(cluster.nodes))
            match turn % 4:
                case 0:
                    cluster.crash(name, power=chooser.random() < 0.5)
                    await asyncio.sleep(chooser.uniform(0, 3))
                    cluster.start(name)
                case 1:
                    node = cluster.nodes[name]
                    assert node.server is not None
                    assert node.host is not None
                    await node.host.start(node.server.take_snapshot())
                case 2:
                    mend = cluster.isolate(name)
                    await asyncio.sleep(chooser.uniform(0, 6))
                    mend()
                case 3:
                    cluster.pause(name)
                    await asyncio.sleep(chooser.uniform(0, 3))
                    cluster.resume(name)
            await cluster.elected()
        await wait_for_state_check(cluster)
        assert await box.count() == 120
        await cluster.level()

    simulate(
        scenario, resources=[Dice], options={"check_interval": 0.3}, storage={"snapshot_log_size": 4096}, seed=seed
    )


@pytest.mark.long
def test_member_restored_from_snapshot_takes_part_in_later_checks() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        away = next(name for name in cluster.nodes if name != cluster.leader())
        cluster.crash(away)
        for _ in range(100):
            await cluster.run_on("client-1", _rolled(box))
            await asyncio.sleep(0.05)
        assert status(cluster, cluster.leader()).first_index > 1
        cluster.start(away)
        await cluster.level()
        assert status(cluster, away).first_index > 1
        await wait_for_state_check(cluster)

    large = {"snapshot_log_size": 1 << 16}
    simulate(scenario, resources=[Dice], options=OPTIONS, storage=large, seed=1)


async def _rolled(box: Box) -> None:
    await box.roll(**{"x" * 2000: 1})


# -- something is ------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("members", [3, 5])
def test_diverged_follower_halts_and_dumps_its_state(members: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        await wait_for_state_check(cluster)
        name = next(name for name in cluster.nodes if name != cluster.leader())
        await box.roll(**{name: 6})
        (error,) = await wait_until_halted(cluster, name)
        ((where, (own, theirs)),) = error.differences.items()
        assert where == "resource 'dice' of type 'test.dice' version 1"
        assert len(own) == len(theirs) == 32
        assert own != theirs
        for part in (f"at index {error.index}", name, where, own, theirs, error.dump, "copycat member remove"):
            assert part in str(error)
        seen = status(cluster, name)
        assert seen.role == "halted"
        assert seen.checked_index < error.index
        assert await box.count() == 1  # the others go on
        await box.roll()
        others = [other for other in cluster.nodes if other != name]
        await wait_for_state_check(cluster, *others)
        assert rolls_in_dump(cluster, name, error.dump) == [
            6,
            *[0] * (len(rolls_in_dump(cluster, name, error.dump)) - 1),
        ]

    simulate(scenario, members, resources=[Dice], options=OPTIONS, seed=members)


@pytest.mark.slow
@pytest.mark.parametrize("wrong", ["follower", "leader", "all"])
def test_divergence_error_names_the_differing_attribute(wrong: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        cup = (await client.create("cup", Cup)).with_timeout(30)
        leader, *others = sorted(cluster.nodes, key=lambda name: name != cluster.leader())
        names = {"follower": others[:1], "leader": [leader], "all": [leader, *others]}[wrong]
        await cup.roll({name: number for number, name in enumerate(names, 1)})
        for error in await wait_until_halted(cluster, *names):
            assert "resource 'cup' of type 'test.cup' version 1 (self.shown)" in str(error)
        if wrong == "all":
            with pytest.raises(CopycatError, match=f"{leader} has halted: at index .*self.shown"):
                await cup.roll({})

    simulate(scenario, resources=[Cup], options=OPTIONS, seed=3)


@pytest.mark.long
def test_diverged_leader_halts_and_other_members_continue() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        leader = cluster.leader()
        await box.roll(**{leader: 6})
        (error,) = await wait_until_halted(cluster, leader)
        assert f"with {', '.join(name for name in cluster.nodes if name != leader)}" in str(error)
        assert cluster.leader() != leader
        await box.roll()
        assert await box.count() == 2
        await wait_for_state_check(cluster, *(name for name in cluster.nodes if name != leader))

    simulate(scenario, resources=[Dice], options=OPTIONS, seed=7)


@pytest.mark.long
def test_two_differently_diverged_members_of_five_both_halt() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        await box.roll(a=1, d=2)
        errors = await wait_until_halted(cluster, "a", "d")
        assert len({next(iter(error.differences.values())) for error in errors}) == 2
        await box.roll()

    simulate(scenario, 5, resources=[Dice], options=OPTIONS, seed=8)


@pytest.mark.long
def test_diverged_learners_halt_without_affecting_voters() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        for name in ("p", "q"):
            cluster.join(name, vote=False)
            await cluster.until(lambda: not cluster.membership.is_changing, 20, "members that are certain")
        await wait_for_state_check(cluster)
        await box.roll(p=6, q=6)  # with one that votes they would be three of five
        await wait_until_halted(cluster, "p", "q")
        await box.roll()

    simulate(scenario, resources=[Dice], options=OPTIONS, seed=15)


@pytest.mark.long
def test_replacement_for_diverged_member_passes_state_check() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        wrong = next(name for name in cluster.nodes if name != cluster.leader())
        await box.roll(**{wrong: 6})
        await wait_until_halted(cluster, wrong)
        cluster.crash(wrong)
        cluster.membership.request_change_if_safe(Change.REMOVE, wrong)
        await cluster.until(lambda: not cluster.membership.is_changing, 20, "members that are certain")
        cluster.join("d")
        await cluster.until(lambda: not cluster.membership.is_changing, 20, "members that are certain")
        await box.roll()
        await wait_for_state_check(cluster, *(name for name in cluster.nodes if name != wrong))

    simulate(scenario, resources=[Dice], options=OPTIONS, seed=16)


@pytest.mark.long
@pytest.mark.parametrize(
    ("members", "faces"), [(3, {"a": 1, "b": 2}), (2, {"a": 1}), (5, {"a": 1, "b": 1, "c": 2, "d": 2})]
)
def test_all_members_halt_if_no_majority_shares_a_state(members: int, faces: dict[str, int]) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        await box.roll(**faces)
        errors = await wait_until_halted(cluster, *cluster.nodes)
        assert all(re.match(r"at index \d+ no majority of the members holds one state", str(error)) for error in errors)
        assert all(not error.differences for error in errors)
        assert (
            len(
                {rolls_in_dump(cluster, name, error.dump)[0] for name, error in zip(cluster.nodes, errors, strict=True)}
            )
            > 1
        )
        with pytest.raises(Exception, match="dice"):
            await box.with_timeout(2).roll()

    simulate(scenario, members, resources=[Dice], options=OPTIONS, seed=members)


async def transfer_leadership(cluster: SimulatedCluster) -> str:
    first = cluster.leader()
    resume = cluster.pause(first)
    await asyncio.sleep(3)
    resume()
    await asyncio.sleep(1)
    assert cluster.leader() != first
    return cluster.leader()


@pytest.mark.slow
def test_all_halted_members_name_the_leaders_file_even_after_a_restart() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        leader = await transfer_leadership(cluster)
        await wait_for_state_check(cluster)  # so the first leader no longer matters
        await box.roll(a=1, b=2)
        errors = await wait_until_halted(cluster, *"abc")
        cluster.crash(*"abc")
        cluster.start(*"abc")
        await asyncio.sleep(1)
        assert len(cluster.problems) == 3
        for error in [*errors, *cluster.problems]:
            assert f"from the .diverged file of the leader, {leader}:" in str(error)
            assert "No check has passed" not in str(error)
        cluster.problems.clear()

    simulate(scenario, resources=[Dice], options=OPTIONS, seed=3)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_halted_members_say_that_the_last_leaders_file_may_lack_writes(restarts: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        await box.roll(a=1, b=2)
        if restarts:
            cluster.crash(*"abc")
            cluster.start(*"abc")
            expected = f"No check has passed since {await cluster.elected()} started"
        else:
            expected = f"from the leaders {cluster.leader()}, {await transfer_leadership(cluster)}."
        for error in await wait_until_halted(cluster, *"abc"):
            assert expected in str(error)

    simulate(scenario, resources=[Dice], options={"check_interval": 15}, seed=3)


@pytest.mark.long
def test_no_member_halts_while_absent_member_could_break_the_tie() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        leader = cluster.leader()
        away, wrong = (name for name in cluster.nodes if name != leader)
        cluster.crash(away)
        await box.roll(**{wrong: 6})
        await asyncio.sleep(SEVERAL)
        problem = status(cluster, leader).check_problem
        assert problem is not None
        assert "more members must report" in problem
        assert f"{leader}: " in problem
        assert f"{wrong}: " in problem
        assert not cluster.problems
        cluster.start(away)
        await wait_until_halted(cluster, wrong)
        assert status(cluster, leader).check_problem is None

    simulate(scenario, resources=[Dice], options=OPTIONS, seed=9)


@pytest.mark.long
def test_divergence_is_detected_after_leader_change() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        first = cluster.leader()
        wrong = next(name for name in cluster.nodes if name != first)
        await box.roll(**{wrong: 6})
        cluster.crash(first)
        await cluster.elected()
        cluster.start(first)
        await wait_until_halted(cluster, wrong)

    simulate(scenario, resources=[Dice], options={"check_interval": 3.0}, seed=10)


# -- afterwards --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_diverged_member_refuses_to_restart_unless_checks_are_disabled() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        wrong = next(name for name in cluster.nodes if name != cluster.leader())
        await box.roll(**{wrong: 6})
        (error,) = await wait_until_halted(cluster, wrong)
        for power in (False, True):
            cluster.crash(wrong, power=power)
            cluster.start(wrong)
            (again,) = await wait_until_halted(cluster, wrong)
            assert again.index == error.index
            assert f"copycat member remove {wrong}" in str(again)
        assert cluster.nodes[wrong].disk.exists(error.dump)
        cluster.crash(wrong)
        cluster._server_options["check_interval"] = 0
        cluster.start(wrong)
        await cluster.elected()
        assert status(cluster, wrong).role == "follower"
        cluster.crash(wrong)  # the simulation ends by comparing the states of the running members

    simulate(scenario, resources=[Dice], options=OPTIONS, seed=11)


@pytest.mark.long
def test_member_with_checks_disabled_is_not_compared() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        wrong = next(name for name in cluster.nodes if name != cluster.leader())
        cluster.crash(wrong)
        cluster._server_options["check_interval"] = 0
        cluster.start(wrong)
        cluster._server_options["check_interval"] = SECONDS
        await cluster.elected()
        await box.roll(**{wrong: 6})
        await wait_for_state_check(cluster, *(name for name in cluster.nodes if name != wrong))
        assert status(cluster, wrong).checked_index == 0
        assert failure(cluster, wrong) is None
        cluster.crash(wrong)  # the simulation ends by comparing the states of the running members

    simulate(scenario, resources=[Dice], options=OPTIONS, seed=12)


@pytest.mark.long
def test_diverged_member_halts_even_if_disk_is_too_full_for_dump() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        wrong = next(name for name in cluster.nodes if name != cluster.leader())
        for _ in range(50):
            await box.roll(**{wrong: "6" * 10_000})
        node = cluster.nodes[wrong]
        await cluster.until(lambda: status(cluster, wrong).durable_index == status(cluster, wrong).last_index, 5, "it")
        node.disk.free_bytes = 100_000
        (error,) = await wait_until_halted(cluster, wrong)
        assert not node.disk.exists(error.dump)
        assert not [name for name in node.disk.list(wrong) if "diverged" in name]

    simulate(scenario, resources=[Dice], options=OPTIONS, seed=13)


@pytest.mark.long
def test_number_of_retained_state_check_reports_is_bounded() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, box = await open_box(cluster)
        for _ in range(40):
            await box.roll()
            await asyncio.sleep(0.5)
        for node in cluster.nodes.values():
            assert node.server is not None
            assert node.server.driver is not None
            checks = node.server.driver.requests.state_checks
            assert 0 < len(checks._own_reports) <= RETAINED_CHECKS_MAX
            assert len(checks._peer_reports) <= RETAINED_CHECKS_MAX
            assert len(checks._sent_verdicts) <= 2 * RETAINED_CHECKS_MAX * len(cluster.nodes)

    simulate(scenario, resources=[Dice], options={"check_interval": 0.2}, seed=14)


def test_check_interval_has_default_and_rejects_invalid_values() -> None:
    server = RaftServer("a", "a=127.0.0.1:5001", Dice)
    assert server._state_check_interval_ms == STATE_CHECK_INTERVAL_SECONDS * 1000
    for wrong in (-1, 0.001, float("nan"), float("inf")):
        with pytest.raises(ConfigurationError, match="check_interval"):
            RaftServer("a", "a=127.0.0.1:5001", Dice, check_interval=wrong)
    replica = CopycatReplica("a", "a=127.0.0.1:5001", check_interval=0)
    assert replica.server._state_check_interval_ms == 0


# -- state comparison --------------------------------------------------------------------------------------------------
#
# What follows from the hashes of several members at one index. Protocol §8.10.


def state(*digests: str, first: int = 0) -> SectionHashes:
    """Of the resources 0, 1, …; "-" for one that cannot be hashed."""
    return [(first + at, NOT_HASHED if each == "-" else each.encode()) for at, each in enumerate(digests)]


def test_compare_reports_agreement_once_majority_has_equal_states() -> None:
    early = compare_state_hashes({"a": state("x"), "b": state("x")}, "abc")
    assert (early.agreeing_quorum, early.differing_hashes_by_member, early.is_quorum_impossible) == (
        ["a", "b"],
        {},
        False,
    )
    late = compare_state_hashes({"a": state("x"), "b": state("x"), "c": state("x")}, "abc")
    assert late.agreeing_quorum == ["a", "b", "c"]


def test_compare_is_undecided_with_a_single_report() -> None:
    found = compare_state_hashes({"a": state("x")}, "abc")
    assert (found.agreeing_quorum, found.is_quorum_impossible) == ((), False)


def test_compare_reports_differing_section_and_majority_hash_for_minority() -> None:
    reports = {"a": state("x", "y", "z"), "b": state("x", "!", "z"), "c": state("x", "y", "z")}
    found = compare_state_hashes(reports, "abc")
    assert found.agreeing_quorum == ["a", "c"]
    assert found.differing_hashes_by_member == {"b": [(1, b"y")]}
    assert differing_sections(reports) == [1]


def test_compare_reports_each_minority_members_difference_separately() -> None:
    right = state("x", "y")
    found = compare_state_hashes(
        {"a": state("!", "y"), "b": right, "c": right, "d": state("x", "?"), "e": right}, "abcde"
    )
    assert found.differing_hashes_by_member == {"a": [(0, b"x")], "d": [(1, b"y")]}


def test_compare_treats_missing_or_extra_resource_as_difference() -> None:
    found = compare_state_hashes({"a": state("x"), "b": state("x"), "c": state("x", "more"), "d": []}, "abc")
    assert found.differing_hashes_by_member == {"c": [(1, NOT_HASHED)], "d": [(0, b"x")]}


@pytest.mark.parametrize(
    ("voters", "said", "is_hopeless"),
    [
        ("ab", "12", True),
        ("abc", "12", False),  # c decides
        ("abc", "123", True),
        ("abcde", "1122", False),
        ("abcde", "123", False),  # d and e may agree with one
        ("abcde", "1234", True),
        ("abcde", "11223", True),
    ],
)
def test_compare_detects_when_missing_reports_cannot_form_a_majority(voters: str, said: str, is_hopeless: bool) -> None:
    found = compare_state_hashes({member: state(digest) for member, digest in zip(voters, said, strict=False)}, voters)
    assert (found.agreeing_quorum, found.is_quorum_impossible) == ((), is_hopeless)


def test_compare_checks_learners_but_excludes_them_from_majority() -> None:
    reports = {"a": state("x"), "b": state("x"), "p": state("!"), "q": state("!"), "r": state("!")}
    assert list(compare_state_hashes(reports, "abc").differing_hashes_by_member) == ["p", "q", "r"]
    undecided = compare_state_hashes({"a": state("x"), "p": state("x")}, "abc")
    assert (undecided.agreeing_quorum, undecided.is_quorum_impossible) == ((), False)


def test_compare_skips_section_that_any_member_cannot_hash() -> None:
    reports = {"a": state("x", "y"), "b": state("x", "-"), "c": state("x", "?")}
    assert compare_state_hashes(reports, "abc").agreeing_quorum == ["a", "b", "c"]
    assert differing_sections(reports) == []
    reports["c"] = state("!", "?")
    assert compare_state_hashes(reports, "abc").differing_hashes_by_member == {"c": [(0, b"x")]}


# -- state hashes ------------------------------------------------------------------------------------------------------
#
# The hashes of a state, section by section: equal where states are, and made a piece at a time.


KEEP, COMPLAIN, LATER = 1, 2, 3


class Jar(StateMachine, name="test.jar"):
    """Keeps what it is given; complains in words of its own."""

    def __init__(self, words: str = "") -> None:
        self.kept: list[Any] = []
        self._words = words

    def configure(self, executor: Operations) -> None:
        self._executor = executor
        executor.register_command(KEEP, self._keep)
        executor.register_command(COMPLAIN, self._complain)
        executor.register_command(LATER, self._later)

    def _keep(self, commit: Commit, value: Any) -> int:
        self.kept.append(value)
        return len(self.kept)

    def _complain(self, commit: Commit) -> None:
        raise ValueError(self._words)

    def _later(self, commit: Commit, delay_ms: int) -> None:
        self._executor.schedule(delay_ms, self._fire)

    def _fire(self) -> None: ...

    def snapshot(self) -> Iterable[Any]:
        return iter(list(self.kept))

    def restore(self, parts: Iterable[Any]) -> None:
        self.kept = list(parts)


class Block:
    """A committed block of items."""

    kind = int(BlockKind.ITEMS)
    wall_ms = 0

    def __init__(self, index: int, time: int, *items: bytes) -> None:
        self.first_index, self.count, self.time, self.body = index, len(items), time, b"".join(items)


class Replica:
    """One state machine, with session 1 open, driven by hand."""

    def __init__(self, words: str = "") -> None:
        self.jar = Jar(words)

        def machines(context: ReplicaContext, codec: Any) -> Any:
            return SingleMachine(self.jar, context, codec)

        self.executor: LogExecutor = new_executor(machines, Serializer())
        self.sequence = 0
        self.apply(pack_item(ItemKind.REGISTER, 0, 0, 0, 1, REGISTER.pack(b"n" * 16, b"s" * 16, 5000)))

    def apply(self, *items: bytes, time: int = 0) -> list[Any]:
        return list(self.executor.apply(Block(self.executor.applied_index + 1, time, *items)))

    def command(self, operation: int, *arguments: Any) -> None:
        self.sequence += 1
        blob = encode_operations([[0, 0, operation, *arguments]])
        self.apply(pack_item(ItemKind.COMMANDS, 1, self.sequence, 0, 1, blob))

    def hashes(self) -> dict[int, bytes]:
        hasher = StateHasher(self.executor)
        for piece in hasher.pieces():
            hasher.add(piece)
        return dict(hasher.hashes())


def apart(one: Replica, other: Replica) -> list[int]:
    ours, theirs = one.hashes(), other.hashes()
    assert list(ours) == list(theirs)
    return [section for section in ours if ours[section] != theirs[section]]


def test_equal_states_have_equal_hashes_for_each_section() -> None:
    one, other = Replica(), Replica()
    for replica in (one, other):
        replica.command(KEEP, "x")
        replica.command(LATER, 1000)
    assert list(one.hashes()) == [Section.CLOCK, Section.SESSIONS, Section.TIMERS, 0]
    assert all(len(digest) == DIGEST_BYTES for digest in one.hashes().values())
    assert apart(one, other) == []


def test_state_difference_changes_only_hash_of_affected_section() -> None:
    one, other = Replica(), Replica()
    one.jar.kept.append("hidden")
    assert apart(one, other) == [0]
    one.jar.kept.clear()
    one.executor.sessions.get(1).ack = 1  # type: ignore[union-attr]  # there is one
    assert apart(one, other) == [Section.SESSIONS]
    one, other = Replica(), Replica()
    one.executor.context.time += 1
    assert apart(one, other) == [Section.CLOCK]
    one, other = Replica(), Replica()
    for replica, delay in ((one, 1000), (other, 1000)):
        replica.command(LATER, delay)
    one.executor.context.timers.get(0, 1).due += 1  # type: ignore[union-attr]  # there is one
    assert apart(one, other) == [Section.TIMERS]


def test_state_hash_ignores_exception_message_but_not_whether_command_failed() -> None:
    one, other = Replica("at 0x7f01"), Replica("at 0x7f02")
    for replica in (one, other):
        replica.command(KEEP, "x")
        replica.command(COMPLAIN)
    assert apart(one, other) == []
    one.command(KEEP, "y")
    other.command(COMPLAIN)
    assert apart(one, other) == [Section.SESSIONS, 0]


def test_state_hash_is_unaffected_by_later_commands() -> None:
    one, other = Replica(), Replica()
    hasher = StateHasher(one.executor)
    pieces = hasher.pieces()
    one.command(KEEP, "later")
    for piece in pieces:
        hasher.add(piece)
    assert dict(hasher.hashes()) == other.hashes()


def test_unserializable_section_is_unhashed_while_other_sections_are_hashed() -> None:
    replica = Replica()
    replica.jar.kept.append(object())
    hashes = replica.hashes()
    assert hashes[0] == NOT_HASHED
    assert NOT_HASHED not in [digest for section, digest in hashes.items() if section != 0]
    replica.jar.snapshot = lambda: 1 / 0  # type: ignore[method-assign,assignment,return-value]  # as broken code is
    assert replica.hashes()[0] == NOT_HASHED


def test_incremental_hashing_gives_same_hash_regardless_of_chunk_size(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica()
    for number in range(200):
        replica.command(KEEP, f"{number}" * 100)
    whole = replica.hashes()
    monkeypatch.setattr(state_hasher, "HASH_CHUNK_BYTES", 1000)
    hasher = StateHasher(replica.executor)
    count = 0
    for piece in hasher.pieces():
        assert sum(len(data or b"") for _, data in piece) < 2000
        hasher.add(piece)
        count += 1
    assert count > 50
    assert dict(hasher.hashes()) == whole


def test_state_machines_beyond_section_limit_share_one_hash(monkeypatch: pytest.MonkeyPatch) -> None:
    def sections(executor: LogExecutor) -> Steps[list[snapshot.SectionRecords]]:
        yield
        return [(Section.CLOCK, iter([[1]])), *((target, iter([[6, target]])) for target in range(5))]

    monkeypatch.setattr(state_hasher, "sections", sections)
    monkeypatch.setattr(state_hasher, "SECTIONS_MAX", 3)
    assert list(Replica().hashes()) == [Section.CLOCK, 0, 1, 2, Section.REMAINING_MACHINES]


def test_check_entry_yields_check_outcome_and_leaves_state_unchanged() -> None:
    one, other = Replica(), Replica()
    (outcome,) = one.apply(pack_item(ItemKind.CHECK, 0, 0, 0, 1, b""))
    assert type(outcome).__name__ == "StateCheckDue"
    other.apply(pack_item(ItemKind.TICK, 0, 0, 0, 1, b""))
    assert apart(one, other) == []
