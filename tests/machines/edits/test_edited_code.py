"""What happens when the body of a command is edited: early snapshots, digests, refusals and warnings."""

import asyncio
import re
import shutil
import sys
from pathlib import Path
from random import Random

import pytest

import copycat
from copycat.builtin_resources import machine_factory
from copycat.io.serializer import Serializer
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.inspection import inspect_directory, read_valid_blocks
from copycat.io.storage.storage import Storage
from copycat.raft.machine.failures import EditedClassError
from copycat.raft.offline import restore
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.resource.checks.code_digests import code_digest, implicit_digests, is_edited
from copycat.testing import simulate
from copycat.testing.simulator.releases import Release
from copycat.util.clock import SystemClock
from tests.machines.edits.headings import EDITED
from tests.machines.edits.loading import load
from tests.machines.edits.support import problems

SOURCE = """
import functools
from dataclasses import dataclass
from copycat.resource import StateMachine, command, query

FEE = 10
RATES = {"gold": 1, "tags": {"a", "b"}}

def doubled(function):
    @functools.wraps(function)
    def call(cents):
        return 2 * function(cents)
    return call

@doubled
@functools.cache
def taxed(cents):
    return cents + 0

@dataclass
class Order:
    cents: int
    coupon: str = ""
    def __post_init__(self):
        self.cents += 0
    @property
    def price(self):
        return self.cents * 1

class Shop(StateMachine):
    BONUS = 0
    total: int = 0
    note: str = ""
    orders: list[Order] = []

    @command
    def add(self, cents: int) -> int | None:
        self.total += taxed(Order(cents).price) * RATES["gold"] + FEE + self.BONUS

    @command
    def write(self, note: str) -> None:
        self.note = f"{note!s:>{1}}"
        self.executor.schedule(50, self.ship)

    def ship(self):
        self.total -= 1

    @query
    def show(self) -> int:
        return self.total

    #hook
"""
HARMFUL = {"FEE = 10": "FEE = 25"}
HARMLESS = {"+ FEE": "+ 0 + FEE"}


def program(changes=None, on_disk=None):
    text = SOURCE
    for old, new in (changes or {}).items():
        assert old in text
        text = text.replace(old, new)
    return load(text, on_disk).Shop


def digest(cls):
    return code_digest(cls, [cls.add, cls.write], ["total", "note"])


def test_digest_is_the_same_in_every_process_and_python():
    assert digest(program()) == 4054267761
    cls = program(
        {
            "@dataclass": "@dataclass(slots=True)",
            "self.cents += 0": "assert super() and root",
            "FEE = 10": "import pathlib; folder = 'a'; root = pathlib.Path(folder)",
        }
    )
    assert implicit_digests(cls, ()) == {"Order.__post_init__": 663885460, "Order.coupon": 523244754}


@pytest.mark.parametrize(
    "changes",
    [
        {"        self.total +=": '        """Sell."""\n\n        # why\n        self.total  +='},
        {'RATES["gold"]': "(RATES[\n'gold'])"},
        {"cents: int) -> int | None": "cents: float)"},
        {"return self.total": "return -self.total"},
        {"    cents: int\n": "    cents: int\n    count: int = 0\n"},
        {"FEE = 10": "FEE: int = (10)  # cents"},
        {"#hook": "\nif __name__:\n    total = cents = price = 1"},
        {"self.note = f": "self.note: str = f"},
        {"total": "income", "#hook": '__renamed__ = {"total": "income"}'},
        {"ship": "send", "#hook": '__renamed__ = {"ship": "send"}'},
        {"self.cents": "self.amount", "    cents: int\n": '    __renamed__ = {"cents": "amount"}\n    amount: int\n'},
    ],
)
def test_digest_ignores_what_commands_do_not_run(changes):
    assert digest(program(changes)) == digest(program())


@pytest.mark.parametrize("on_disk", [None, "", SOURCE, "def ("], ids=["source", "none", "replaced", "broken"])
@pytest.mark.parametrize("old", ["return 2", "cents + 0", "cents += 0", "cents * 1", "total -= 1"])
def test_digest_follows_helpers_and_timers(old, on_disk):
    assert digest(program({old: old[:-1] + "7"}, on_disk)) != digest(program(None, on_disk))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("FEE = 10", "FEE = ?"),
        ("FEE = 10", "BASE = ?\nif BASE:\n    FEE = 2 * BASE"),
        ("FEE = 10", "FEE = [" + "\n    0," * 7000 + "?\n]"),
        ("def doubled", "RATES['gold'] = ?\ndef doubled"),
        ("BONUS = 0", "BONUS = ?"),
        (
            "    @command\n    def add(self, cents: int",
            "    LEAST = ?\n    @command\n    def add(self, cents: int = LEAST",
        ),
    ],
    ids=["plain", "derived", "table", "item", "class", "default"],
)
def test_digest_follows_the_source_of_constants(old, new):
    assert digest(program({old: new.replace("?", "1")})) != digest(program({old: new.replace("?", "2")}))


@pytest.mark.parametrize("line", ["from {} import FEE", "from {} import *", "import {} as fees; FEE = fees.FEE"])
def test_digest_follows_imported_constants(line):
    modules = [program(changes).__module__ for changes in ({}, {}, HARMFUL)]
    first, same, edited = (digest(program({"FEE = 10": line.format(each)})) for each in modules)
    assert first == same != edited


FEES = "class Fees:\n    def of(self, cents): return {}\n"


@pytest.mark.parametrize(
    ("definitions", "members", "fee"),
    [
        (FEES.format("?") + "fees = Fees()", "", "fees.of(cents)"),
        (FEES.format("?") + "fee_of = Fees().of", "", "fee_of(cents)"),
        (FEES.format("?"), "def __init__(self): self.fees = Fees()", "self.fees.of(cents)"),
        (FEES.format(0) + "class Low(Fees):\n    def of(self, cents): return ?", "fees: Fees", "self.fees.of(cents)"),
        ("base = ?\nfee = 2 * base", "", "fee"),
        ("fees = {}\nfees.update(tea=?)", "", "fees['tea']"),
        ("fees = {}\nfor each in range(?):\n    fees[0] = each", "", "fees[0]"),
        ("def of(a, b): return ?\nfee = functools.partial(of, 1)", "", "fee(1)"),
        ("fee = functools.singledispatch(abs)\n@fee.register\ndef _(cents: int): return ?", "", "fee(1)"),
        (FEES.format(0) + "fees = Fees(); fees.tea = ?", "", "fees.tea"),
        ("", "__FEE = ?", "self.__FEE"),
        ("", "def __fee(self): return ?", "self.__fee()"),
        ("", "BASE = ?; DOUBLE = 2 * BASE", "self.DOUBLE"),
    ],
    ids=range(13),
)
def test_digest_follows_objects_and_variables(definitions, members, fee):
    changes = {"FEE = 10": definitions, "#hook": members, "+ FEE": f"+ {fee}"}
    first, same, edited = (digest(program({a: b.replace("?", n) for a, b in changes.items()})) for n in "112")
    assert first == same != edited


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "is_edit"),
    [
        ("size: int", "size: PositiveInt", True),
        ("size: int", "size: int = Field(le=3)", True),
        ("size: list[Annotated[int, Field(le=9)]]", "size: list[Annotated[int, Field(le=3)]]", True),
        ("size: Literal[1, 2]", "size: Literal[1]", True),
        ("size: str", "size: str; model_config = {'str_to_lower': True}", True),
        ("size: int", "size: int\n    @field_validator('size')\n    def half(cls, size): return size // 2", True),
        ("size: int", "size: int | None; count: PositiveInt = 1", False),
    ],
)
def test_validation_of_a_model_counts_as_code(old, new, is_edit):
    head = "from typing import *\nfrom pydantic import BaseModel, Field, PositiveInt, field_validator\n"
    changes = ({"FEE = 10": f"{head}class Box(BaseModel):\n    {each}", "#hook": "box: Box"} for each in (old, new))
    before, after = (implicit_digests(program(each), ()) for each in changes)
    assert any(before[key] != after[key] for key in before) == is_edit


def test_bytecode_of_another_python_is_no_edit(monkeypatch):
    changes = {"return 2": "return 3"}
    before = digest(program(on_disk=""))
    assert is_edited(before, digest(program(changes, on_disk="")))
    monkeypatch.setattr("copycat.resource.checks.code_digests._COMPILER", 990)
    assert not is_edited(before, digest(program(changes, on_disk="")))


LOCAL_IMPORTS = """
from pydantic import BaseModel, field_validator
from copycat.resource import StateMachine, command

class Box(BaseModel):
    size: int
    @field_validator("size")
    def rounded(cls, size):
        from math import ceil
        return ceil(size)

class Shop(StateMachine):
    @command
    def add(self, box: Box) -> str:
        import json
        return json.dumps(box.size)
"""


@pytest.mark.slow
def test_import_in_a_function_matches_what_0_18_has_stored_on_each_python():
    def digests(text):
        cls = load(text).Shop
        return [code_digest(cls, [cls.add], ()), implicit_digests(cls, ())["the validation of Box"]]

    on_3_11, on_3_15 = [2535467442, 3116371773], [1317186007, 3079647444]
    same, edited = digests(LOCAL_IMPORTS), digests(LOCAL_IMPORTS.replace("size)\n", "size + 1)\n"))

    assert same == on_3_11
    assert not any(map(is_edited, on_3_15, same))
    assert all(map(is_edited, on_3_11 + on_3_15, edited * 2))


def test_digest_ignores_the_values_of_constants():
    changes = {"FEE = 10": "import os; FEE = os.urandom(8)", "def taxed(cents)": "def taxed(cents, fee=FEE)"}
    assert digest(program(changes)) == digest(program(changes))


async def show(directory, cls, **options):
    async with copycat.open(directory, resources=[cls], **options) as cc:
        return await (await cc.create("shop", cls)).show()


def copy_as_if_killed(directory, name):
    def sockets(folder, names):
        return [each for each in names if Path(folder, each).is_socket()]

    return shutil.copytree(directory, directory.with_name(name), ignore=sockets)


@pytest.fixture
async def killed(tmp_path, no_early_snapshots):
    """Return a directory whose log has a call of `add` that is in no snapshot."""
    async with copycat.open(tmp_path / "stopped", resources=[old := program()]) as cc:
        await (await cc.create("shop", old)).add(100)
        return copy_as_if_killed(tmp_path / "stopped", "killed")


def stored_data(directory):
    """Return the snapshots and the log's blocks. Any start begins a new file of the log, and seals the last one."""
    snapshots = {each.name: each.read_bytes() for each in directory.glob("*.snapshot")}
    disk = OsDisk()
    return snapshots, [each.body for each in read_valid_blocks(disk, inspect_directory(disk, str(directory)), 1)]


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
async def test_edited_replay_is_refused_until_the_earlier_code_has_closed(killed, shared):
    before = stored_data(killed)
    for _ in range(2):
        with pytest.raises(EditedClassError, match=r"\(Shop\.add\).*Start it once more, close it.*Supervisor"):
            await show(killed, program(HARMFUL), shared=shared)
    assert stored_data(killed) == before != ({}, [])

    assert await show(killed, program(), shared=shared) == 210
    assert await show(killed, program(HARMFUL), shared=shared) == 210


EDITED_TIMER = {"self.total -= 1": "self.total -= 2"}


@pytest.fixture
async def restored(tmp_path, no_early_snapshots):
    """Return a directory that is restored from a backup whose timer has become overdue since."""
    async with copycat.open(tmp_path / "lost", resources=[old := program({"schedule(50": "schedule(600_000"})]) as cc:
        await (await cc.create("shop", old)).write("note")
        await cc.backup(tmp_path / "backup")
    an_hour_later = SystemClock().wall_ms() + 3_600_000
    machines = machine_factory([program(EDITED_TIMER)])
    state = restore.read_backup(OsDisk(), str(tmp_path / "backup"), machines, Serializer(), an_hour_later)
    storage = Storage(tmp_path / "restored")
    restore.write_restored_directory(storage, state, STANDALONE_MEMBER, [STANDALONE_MEMBER], Random(0))
    return tmp_path / "restored"


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
async def test_restore_runs_an_overdue_timer_with_its_edited_code(restored, shared):
    assert await show(restored, program(EDITED_TIMER), shared=shared) == -2


@pytest.mark.slow
async def test_overdue_timer_of_a_restore_is_not_repeated_with_other_code_once_a_caller_has_seen_it(restored):
    async with copycat.open(restored, resources=[first := program(EDITED_TIMER)]) as cc:
        assert await (await cc.get("shop", first)).show() == -2
        killed = copy_as_if_killed(restored, "killed")

    with pytest.raises(EditedClassError, match=r"Shop\.ship"):
        await show(killed, program())
    assert await show(killed, program(EDITED_TIMER)) == -2


@pytest.mark.slow
async def test_only_the_named_variable_lifts_the_refusal_and_is_needed_once(killed, monkeypatch, caplog):
    monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
    with pytest.raises(EditedClassError, match="COPYCAT_REPEAT_EDITED=1"):
        await show(killed, program(HARMFUL))
    monkeypatch.delenv("COPYCAT_ACCEPT_EDITS")

    monkeypatch.setenv("COPYCAT_REPEAT_EDITED", "1")
    with pytest.raises(EditedClassError, match="__renamed__"):
        await show(killed.with_name("stopped"), program({"total": "income"}))
    assert await show(killed, program(HARMFUL)) == 225
    assert "repeats calls with edited code (Shop.add)" in caplog.text
    assert "accepts the results of its edited code, because COPYCAT_REPEAT_EDITED is set\n" in caplog.text
    monkeypatch.delenv("COPYCAT_REPEAT_EDITED")
    assert await show(killed, program(HARMFUL)) == 225


@pytest.mark.slow
async def test_refusal_has_a_step_for_code_whose_source_was_replaced(tmp_path, no_early_snapshots, monkeypatch):
    old = program(on_disk=SOURCE.replace("+ FEE", "+ 2 * FEE"))
    async with copycat.open(tmp_path / "stopped", resources=[old]) as cc:
        await (await cc.create("shop", old)).add(100)
        killed = copy_as_if_killed(tmp_path / "stopped", "killed")
    with pytest.raises(EditedClassError, match=r"its source was replaced while it ran.*COPYCAT_REPEAT_EDITED=1"):
        await show(killed, program())

    monkeypatch.setenv("COPYCAT_REPEAT_EDITED", "1")
    assert await show(killed, program()) == 210
    monkeypatch.delenv("COPYCAT_REPEAT_EDITED")
    assert await show(killed, program({"+ FEE": "+ 2 * FEE"})) == 210


SECOND_VERSION = {"(StateMachine)": "(StateMachine, version=2, upgrades=1)"}
LATER_ADD = "@command(id='add', since=2)\n    def add_more(self, cents: int) -> int | None: self.total += 1"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("stopped", HARMFUL),
        ("killed", {}),
        ("killed", {'coupon: str = ""': 'coupon: str = ""; count: int = 1'}),
        ("killed", {"total -= 1": "total -= 2"}),
        ("killed", SECOND_VERSION),
        ("killed", SECOND_VERSION | {"+ FEE": "+ (FEE if self.executor.version == 1 else 25)"}),
        ("killed", SECOND_VERSION | {"@command\n    def add": "@command(until=2)\n    def add", "#hook": LATER_ADD}),
    ],
)
async def test_start_works_if_no_repeated_call_differs(killed, name, changes):
    assert await show(killed.with_name(name), program(changes)) == 210


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "name"),
    [
        (SECOND_VERSION | HARMFUL, "Shop.add"),
        (SECOND_VERSION | {"+ FEE": "+ self.version", "#hook": "version: int = 25"}, "Shop.add"),
        ({"total: int = 0": "total: int = 5"}, "initial value of Shop.total"),
    ],
)
async def test_new_version_without_a_branch_or_another_initial_value_is_refused(killed, changes, name):
    with pytest.raises(EditedClassError, match=name):
        await show(killed, program(changes))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "is_refused"),
    [
        (HARMFUL, True),
        ({"self.cents += 0": "self.cents += 1"}, True),
        ({"total -= 1": "total -= 2"}, False),
        ({"+ FEE": "+ (FEE if self.executor.version == 1 else 25)"}, False),
        ({"@command\n    def add": "@command(until=2)\n    def add", "#hook": LATER_ADD}, False),
    ],
)
async def test_rollback_after_a_kill_is_refused_unless_the_later_version_has_a_branch(killed, changes, is_refused):
    later = program(SECOND_VERSION | changes)
    async with copycat.open(stopped := killed.with_name("stopped"), resources=[later]) as cc:
        await (shop := await cc.create("shop", later)).add(100)
        total = await shop.show()
        directory = copy_as_if_killed(stopped, "later")

    if is_refused:
        with pytest.raises(EditedClassError, match=r"Shop\.add"):
            await show(directory, program())
        assert await show(directory, later) == total
    assert await show(directory, program()) == total


@pytest.mark.slow
@pytest.mark.parametrize("member", ["token: str = ", "def __init__(self):\n        self.token = "])
async def test_initial_value_that_differs_in_each_process_is_no_edit(tmp_path, no_early_snapshots, member):
    changes = {"import functools": "import functools, uuid", "#hook": f"{member}uuid.uuid4().hex  # copycat: ignore"}
    async with copycat.open(tmp_path / "stopped", resources=[old := program(changes)]) as cc:
        await (await cc.create("shop", old)).add(100)
        killed = copy_as_if_killed(tmp_path / "stopped", "killed")

    assert await show(killed, program(changes)) == 210


@pytest.mark.slow
@pytest.mark.parametrize("has_parameter", [False, True])
async def test_edited_default_counts_only_for_a_call_that_lacks_its_argument(
    tmp_path, no_early_snapshots, has_parameter
):
    def release(default):
        parameters = f"cents: int, order: Order | None = None, tip: int = {default}"
        return program({"cents: int) -> int | None": f"{parameters})", "+ FEE": "+ FEE + tip"})

    async with copycat.open(tmp_path / "stopped", resources=[old := release(0)]) as cc:
        shop = await cc.create("shop", old if has_parameter else program())
        await shop.add(100, *[sys.modules[old.__module__].Order(1)] * has_parameter)
        killed = copy_as_if_killed(tmp_path / "stopped", "killed")

    if has_parameter:
        assert await show(killed, release(5)) == 210
    else:
        with pytest.raises(EditedClassError, match=r"Shop\.add"):
            await show(killed, release(5))


@pytest.mark.slow
async def test_shared_directory_needs_to_accept_an_edit_for_only_one_start(killed, monkeypatch, caplog):
    stopped = killed.with_name("stopped")
    new = program({"total": "income"})
    monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
    caplog.set_level("INFO")
    async with asyncio.timeout(30), copycat.open(stopped, resources=[new], shared=True):
        while "took a snapshot" not in caplog.text:  # noqa: ASYNC110  # only the log reports it
            await asyncio.sleep(0.01)
        accepted = copy_as_if_killed(stopped, "accepted")
    monkeypatch.delenv("COPYCAT_ACCEPT_EDITS")
    assert await show(accepted, new, shared=True) == 0


def run(scenario, members=1, draft=None, check_interval=600.0):
    async def with_shop(cluster):
        await scenario(cluster, await (await cluster.client()).create("shop", old))

    simulate(
        with_shop,
        members,
        resources=[old := program(draft)],
        options={"observer": None, "check_interval": check_interval},
    )


async def refusal_of(cluster, cls, name="a"):
    """Kill a member, and start it with `cls`. Return why that start is refused, or ""."""
    cluster.releases.upgrade(name, Release.of(cls))
    node = cluster.nodes[name]
    if not node.is_up:
        cluster.start(name)
    while node.failure is None and node.server.driver is None:  # noqa: ASYNC110  # in virtual time
        await asyncio.sleep(0.02)
    if not isinstance(failure := node.failure, EditedClassError):
        return ""
    cluster.problems[:] = [each for each in cluster.problems if "EditedClassError" not in each]
    cluster.crash(name)
    return str(failure)


async def assert_refused(cluster, cls, name, earlier):
    assert f"({name}" in await refusal_of(cluster, cls)
    assert await refusal_of(cluster, earlier) == ""


def totals(cluster):
    contexts = (each.server.driver.executor.context for each in cluster.nodes.values())
    return {host.machine.total for each in contexts for host in each.user_defined_hosts.values()}


@pytest.mark.parametrize("names", ["a", pytest.param("abc", marks=pytest.mark.slow)])
@pytest.mark.parametrize("check_interval", [0, 600])
def test_kill_after_a_pause_replays_nothing(names, check_interval):
    async def scenario(cluster, shop):
        for _ in range(3):
            await shop.add(100)
            await asyncio.sleep(3)
        for name in names:
            cluster.releases.upgrade(name, Release.of(program(HARMFUL)))
        await asyncio.sleep(4)
        assert totals(cluster) == {630}
        assert EDITED not in problems(cluster, "a")

    run(scenario, len(names), check_interval=check_interval)


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0.3, 3])
@pytest.mark.parametrize("check_interval", [0, 600])
def test_killed_members_repeat_the_same_calls_or_are_repaired(pause, check_interval, monkeypatch):
    monkeypatch.setattr("copycat.testing.simulator.invariants.Invariants.allows_repairs", True)

    async def scenario(cluster, shop):
        for name in "abc":
            for _ in range(round(3 / pause)):
                await shop.add(100)
                await asyncio.sleep(pause)
            cluster.releases.upgrade(name, Release.of(program(HARMFUL)))
        await asyncio.sleep(8)
        assert len(totals(cluster)) == 1

    run(scenario, 3, check_interval=check_interval)


def test_idle_member_takes_no_snapshot():
    async def scenario(cluster, shop):
        await shop.add(100)
        await asyncio.sleep(3)
        taker = cluster.nodes["a"].server.driver.snapshots.taker
        index = taker.newest_snapshot_index
        await shop.show()
        await asyncio.sleep(30)
        assert taker.newest_snapshot_index == index > 0

    run(scenario)


def test_requested_snapshot_shortens_the_log_even_at_the_index_of_an_early_one():
    async def scenario(cluster, shop):
        server = cluster.nodes["a"].server
        regular = await server.take_snapshot()
        await shop.add(100)
        taker = server.driver.snapshots.taker
        await cluster.until(lambda: taker.newest_snapshot_index > regular, 5, "an early snapshot")
        assert taker.newest_snapshot_index == await server.take_snapshot()
        await shop.show()
        assert server.driver.raft.log.base_index == regular

    run(scenario)


def test_simulation_of_a_user_takes_no_early_snapshot():
    async def scenario(cluster):
        await (await (await cluster.client()).create("shop", cls)).add(100)
        await asyncio.sleep(5)
        assert cluster.nodes["a"].server.driver.snapshots.taker.newest_snapshot_index == 0

    simulate(scenario, 1, resources=[cls := program()])


@pytest.mark.parametrize("reason", ["none", "code", "accepted"])
def test_only_a_start_that_may_misread_takes_no_early_snapshot_before_a_regular_one(monkeypatch, reason):
    changes = {"code": HARMFUL, "accepted": {"coupon": "voucher"}}.get(reason)

    async def scenario(cluster, shop):
        await shop.add(100)
        monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1" if reason == "accepted" else "")
        monkeypatch.setenv("COPYCAT_REPEAT_EDITED", "1")
        cluster.releases.upgrade("a", Release.of(program(changes)))
        await shop.show()
        server = cluster.nodes["a"].server

        async def takes_early_snapshot():
            before = server.driver.snapshots.taker.newest_snapshot_index
            await shop.add(100)
            await asyncio.sleep(10)
            return server.driver.snapshots.taker.newest_snapshot_index > before

        assert await takes_early_snapshot() == (reason != "accepted")
        await server.take_snapshot()
        assert await takes_early_snapshot()
        assert reason == "accepted" or EDITED not in problems(cluster, "a")

    run(scenario)


def test_early_snapshots_keep_the_log_and_wait_longer_for_a_large_state():
    async def scenario(cluster, shop):
        driver = cluster.nodes["a"].server.driver

        async def count_snapshots():
            indices = {driver.snapshots.taker.newest_snapshot_index}
            for _ in range(40):
                await shop.add(1)
                await asyncio.sleep(0.5)
                indices.add(driver.snapshots.taker.newest_snapshot_index)
            return len(indices) - 1

        assert 8 <= await count_snapshots() <= 24
        assert driver.raft.log.base_index == 0
        regular, early = driver.snapshots._files.store.last_indices
        assert early - regular > 30
        await shop.write("x" * 200_000)
        assert await count_snapshots() == 2

    run(scenario)


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"total -= 1": "total -= 2"}, "Shop.ship"),
        ({"#hook": "def register(self, _): self.total = 0"}, "a session hook"),
    ],
)
def test_replayed_timers_and_hooks_are_refused(no_early_snapshots, changes, name):
    async def scenario(cluster, shop):
        await shop.write("")
        await cluster.nodes["a"].server.take_snapshot()
        await cluster.client()
        await asyncio.sleep(1)
        await assert_refused(cluster, program(changes), name, program())

    run(scenario)


@pytest.mark.parametrize(
    ("draft", "changes", "name"),
    [
        ({}, {'coupon: str = ""': 'coupon: str = "none"'}, "Order.coupon (used by Shop)"),
        (
            {"FEE = 10": "import typing\nclass Fees(typing.TypedDict): pass\nFEE = Fees().get(0, 1)"},
            {"(0, 1)": "(0, 2)"},
            "Shop.add",
        ),
        ({"Order(cents).price": "cents"}, {"cents += 0": "cents += 1"}, "Order.__post_init__ (used by Shop)"),
        (
            {"#hook": "def configure(self, executor): executor.schedule(10, self.ship)"},
            {"total -= 1": "total -= 2"},
            "Shop.configure",
        ),
    ],
)
def test_code_that_no_replayed_command_names_is_refused(no_early_snapshots, draft, changes, name):
    async def scenario(cluster, shop):
        await shop.add(100)
        await assert_refused(cluster, program(draft | changes), name, program(draft))

    run(scenario, draft=draft)


def test_timer_that_fell_due_during_downtime_is_refused(no_early_snapshots):
    draft = {"schedule(50": "schedule(60_000"}

    async def scenario(cluster, shop):
        await shop.write("")
        await cluster.nodes["a"].server.take_snapshot()
        cluster.crash("a")
        await asyncio.sleep(100)
        cluster.start("a")
        await asyncio.sleep(3)
        assert totals(cluster) == {-1}
        await assert_refused(cluster, program(draft | {"total -= 1": "total -= 2"}), "Shop.ship", program(draft))

    run(scenario, draft=draft)


def test_timer_that_the_edited_code_has_fired_first_does_not_refuse_that_code(no_early_snapshots):
    draft = {"schedule(50": "schedule(60_000"}
    new = program(draft | {"total -= 1": "total -= 2"})

    async def scenario(cluster, shop):
        await shop.write("")
        await cluster.nodes["a"].server.take_snapshot()
        cluster.crash("a")
        await asyncio.sleep(100)
        for _ in range(2):
            assert await refusal_of(cluster, new) == ""
            await asyncio.sleep(3)
            assert totals(cluster) == {-2}

    run(scenario, draft=draft)


def test_timers_and_hooks_after_the_closing_snapshot_are_no_edited_calls(no_early_snapshots):
    draft = {"self.ship)": "self.ship, interval_ms=50)", "#hook": "def register(self, _): self.total -= 1"}

    async def scenario(cluster, shop):
        await shop.write("")
        server = cluster.nodes["a"].server
        server.driver.leader_tasks.pause_commands()
        await asyncio.sleep(0.1)
        await server.take_snapshot()
        (saved,) = totals(cluster)
        await cluster.client()
        await asyncio.sleep(1)
        assert max(totals(cluster)) < saved - 2
        assert await refusal_of(cluster, program(draft | {"total -= 1": "total -= 2", "= 1": "= 2"})) == ""

    run(scenario, draft=draft)


def test_commands_that_a_pause_has_deferred_are_applied_once_it_ends():
    async def scenario(cluster, shop):
        tasks = cluster.nodes["a"].server.driver.leader_tasks
        tasks.pause_commands()
        calls = asyncio.gather(*(shop.add(100) for _ in range(3)))
        await asyncio.sleep(0.5)
        assert totals(cluster) == {0}
        tasks.resume_commands()
        await asyncio.wait_for(calls, 0.1)
        assert totals(cluster) == {630}

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [HARMFUL, {"total: int = 0": "total: int = 5"}], ids=["code", "initial value"])
def test_leader_logs_its_own_digests_although_a_follower_differs(changes, no_early_snapshots, monkeypatch):
    monkeypatch.setattr("copycat.testing.simulator.invariants.Invariants.allows_repairs", True)

    async def scenario(cluster, shop):
        old = cluster.leader()
        await cluster.nodes[old].server.take_snapshot()
        for name in sorted({*"abc"} - {old}):
            await cluster.nodes[name].server.take_snapshot()
            assert await refusal_of(cluster, program(changes), name) == ""
            await asyncio.sleep(1)
        await cluster.until(lambda: cluster.leader() not in (None, old), 10, "the handover")
        await shop.show()
        lineages = {name: node.server.driver.executor.context.lineages for name, node in cluster.nodes.items()}
        await (await (await cluster.client()).create("other", program())).add(100)
        await asyncio.sleep(0.2)
        assert {name for name, each in lineages.items() if each.edited_index} == {old}

    run(scenario, 3)


@pytest.mark.slow
def test_start_with_peers_is_refused_if_no_snapshot_can_hold_the_state(monkeypatch):
    draft = {"self.note = f": "self.orders = [Plain()]; self.note = f", "FEE = 10": "class Plain: pass\nFEE = 10"}

    async def scenario(cluster, shop):
        await shop.write("")
        await asyncio.sleep(4)
        for name in sorted("abc", key=cluster.leader().__eq__):
            (variable,) = re.findall(r"set (\w+)=1", refusal := await refusal_of(cluster, program(), name))
            assert "Start" not in refusal
            with monkeypatch.context() as patched:
                patched.setenv(variable, "1")
                assert await refusal_of(cluster, program(), name) == ""
                await asyncio.sleep(3)
        assert await shop.show() == -1

    run(scenario, 3, draft=draft)


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [False, True])
def test_harmful_edit_is_reported_by_the_first_member_and_can_be_undone(is_leader, monkeypatch):
    monkeypatch.setattr("copycat.testing.simulator.invariants.Invariants.allows_repairs", True)

    async def scenario(cluster, shop):
        first = cluster.leader() if is_leader else min({*"abc"} - {cluster.leader()})
        await asyncio.sleep(2)
        cluster.releases.upgrade(first, Release.of(program(HARMFUL)))
        await asyncio.sleep(4)
        assert "Shop.add differs" in problems(cluster, first)[EDITED]
        assert "if it computes something else, members are repaired" in problems(cluster, first)[EDITED]

        await shop.add(100)
        await asyncio.sleep(10)
        assert cluster.nodes[first].server.failure is None

        cluster.releases.upgrade(first, Release.of(program()))
        await asyncio.sleep(4)
        (host,) = cluster.nodes[first].server.driver.executor.context.user_defined_hosts.values()
        assert host.machine.total == 210
        assert EDITED not in problems(cluster, first)

    run(scenario, 3)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [HARMLESS, {"+ self.BONUS": "+ self.BONUS; return 1"}], ids=["same", "result"])
def test_harmless_edit_is_deployed_and_its_problem_ends(changes, monkeypatch):
    monkeypatch.setattr("copycat.testing.simulator.invariants.Invariants.allows_repairs", True)

    async def scenario(cluster, shop):
        new = Release.of(program(changes))
        for name in "abc":
            await shop.add(100)  # the member replays this call
            cluster.releases.upgrade(name, new)
            await asyncio.sleep(4)
        assert await shop.show() == 630
        assert [name for name in "abc" if EDITED in problems(cluster, name)] == []

    run(scenario, 3)


@pytest.mark.slow
def test_edited_code_is_logged_once_and_stays_in_the_status(caplog, no_early_snapshots):
    async def scenario(cluster, shop):
        await shop.add(100)
        await asyncio.sleep(0.2)
        follower = min({*"abc"} - {cluster.leader()})
        cluster.releases.upgrade(follower, Release.of(program(HARMLESS)))
        await asyncio.sleep(5)
        assert EDITED in problems(cluster, follower)

    run(scenario, 3)
    assert sum("the code of Shop.add differs" in each for each in caplog.messages) == 1
