"""A class that is written without the manual works, or its author is told what to write."""

import asyncio
import decimal
import functools
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from enum import Enum
from typing import ClassVar, Final
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

import copycat
from copycat import blocking
from copycat.errors import ApplicationError, ClosedError, ConfigurationError, CopycatError, SnapshotError
from copycat.raft.machine.failures import EditedClassError, MissingCommandError
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.levels import Level
from copycat.raft.protocol.status import NOT_HASHED
from copycat.resource import EventStream, Resource, StateMachine, command, query
from copycat.testing import StateMachineHarness, simulate
from tests.machines.generator import loaded
from tests.machines.members import Members

# ruff: noqa: RUF012


@dataclass
class Rule:
    pass


@dataclass
class Both(Rule):
    rules: list[Rule]


class Color(Enum):
    RED = 1


class Poll(StateMachine):
    NAMES: ClassVar = ["soup"]
    votes: Final[dict[str, int]] = {}
    extra: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    voted = EventStream[str]()

    def __init__(self):
        self.votes["blank"] = self.votes.get("blank", 0) + 1
        self.calls = []

    @command
    def submit(self, option):
        self.votes[option] = self.count(option) + 1
        self.voted.publish(option)
        return self.votes[option]

    @query
    def count(self, option):
        return self.votes.get(option, 0)

    @query
    def peek(self, option):
        return self.extra[option]

    @query
    def cheat(self):
        return self.submit("soup")  # copycat: ignore

    @command
    def close(self, first=0, *more, last=1, **named):
        self.calls.append((first, more, last, named))

    @command
    def delete(self):
        self.votes.clear()

    @command
    def start(self, delay):
        self.executor.schedule(delay, self.expire, Both([]))

    @command
    def expire(self, rule: Rule):
        self.calls.append(rule)

    @query
    def snapshot(self):
        return self.calls


@pytest.mark.slow
def test_each_resource_keeps_its_own_state_through_restarts(tmp_path, caplog):
    for run in (1, 2):
        with blocking.open(tmp_path, resources=[Poll]) as cc:
            for poll in (cc.create("lunch", Poll), cc.create("dinner", Poll)):
                poll.close(Rule(), Color.RED, self_=2)
                assert (poll.submit("soup"), poll.count("blank")) == (run, 1)
                assert poll.snapshot() == [(Rule(), (Color.RED,), 1, {"self_": 2})] * run

    assert [each.message for each in caplog.records if "Poll" in each.message] == []


def test_operations_replace_the_methods_of_a_blocking_handle():
    with blocking.open(resources=[Poll]) as cc:
        poll = cc.create("poll", Poll).with_timeout(20)
        assert poll.start(Poll.submit, "soup").get() == 1
        assert poll.start(10**6) is None
        poll.delete()
        assert poll.count("soup") == 0


def test_blocking_handle_can_be_closed_beside_an_operation_called_close():
    with blocking.open(resources=[Poll]) as cc:
        poll = cc.create("poll", Poll)
        blocking.Resource.close(poll)

        with pytest.raises(ClosedError):
            poll.count("soup")
        assert cc.get("poll", Poll).snapshot() == []
        assert cc.delete("poll")


async def test_handle_can_be_closed_beside_an_operation_called_close():
    async with copycat.open(resources=[Poll]) as cc:
        poll = await cc.create("poll", Poll)
        await Resource.close(poll)

        with pytest.raises(ClosedError):
            await poll.count("soup")
        assert await (await cc.get("poll", Poll)).snapshot() == []


@pytest.mark.slow
def test_draft_runs_in_the_simulator():
    async def scenario(cluster):
        poll = await (await cluster.client()).create("poll", Poll)
        await poll.start(timedelta(seconds=1))
        assert await poll.submit("soup") == 1
        await asyncio.sleep(2)
        assert await poll.snapshot() == [Both([])]

    simulate(scenario, resources=[Poll])


def test_default_is_copied_without_running_the_hook_of_a_struct_again():
    class Price(msgspec.Struct):
        cents: int
        notes: list[str]

        def __post_init__(self):
            self.cents *= 100
            self.notes.append("checked")

    class Shop(Bare):
        prices: dict[str, list[Price]] = {"tea": [Price(2, [])] * 2}

    first, second = Shop().prices["tea"]

    assert (first.cents, first.notes) == (200, ["checked"])
    assert first is second
    assert first.notes is not Shop.prices["tea"][0].notes


def test_attribute_may_have_the_name_of_a_hook(caplog):
    class Candle(StateMachine):
        snapshot: dict = {}
        close: float = 0

        def __init__(self):
            self.restore = self.register = self.configure = False

        @command
        def trade(self, price):
            self.close = self.snapshot["last"] = price

    cluster = Members(Candle)
    cluster.call(Candle.trade(5))
    cluster.append(ItemKind.UNREGISTER, session=cluster.session)
    cluster.restart(0, snapshots=True)

    assert (cluster.machines[0].close, cluster.machines[0].snapshot, caplog.messages) == (5, {"last": 5}, [])


async def test_events_can_be_watched_beside_an_operation_called_submit():
    async with copycat.open(resources=[Poll]) as cc:
        poll = await cc.create("poll", Poll)
        async with poll.voted.watch() as watch:
            await poll.submit("soup")
            assert await anext(aiter(watch)) == ["soup"]
        assert await cc.delete("poll")


def test_query_cannot_change_the_state_through_a_command_or_a_field():
    poll = StateMachineHarness(Poll)
    assert poll.query(Poll.peek("soup")) == 0
    with pytest.raises(ApplicationError, match=r"cannot call the command Poll\.submit"):
        poll.query(Poll.cheat())


@pytest.mark.parametrize("delay", [0, 0.2, Decimal("1.5"), timedelta(0), timedelta(seconds=1)], ids=repr)
def test_timer_calls_a_command_after_any_kind_of_delay(delay):
    poll = StateMachineHarness(Poll)
    poll.apply(Poll.start(delay))
    poll.expire(poll.session())
    poll.advance(1)

    assert poll.machine.calls == [Both([])]
    poll.check_replay()


@pytest.mark.parametrize("delay", [-1, -0.5, float("nan"), Decimal("nan"), "5", None, timedelta(-1)], ids=repr)
def test_timer_refuses_what_is_no_delay(delay):
    with pytest.raises(CopycatError, match="a timer takes a timedelta or milliseconds"):
        StateMachineHarness(Poll).apply(Poll.start(delay))


def test_inner_calls_and_fields_begin_with_the_level_also_in_a_replay():
    cluster = Members(Poll, Poll, Poll, level=Level.PLAIN_MACHINES - 1)
    with pytest.raises(ApplicationError, match="only from feature level"):
        cluster.call(Poll.submit("soup"))
    cluster.members[1].snapshot()
    cluster.raise_level(Level.PLAIN_MACHINES)
    assert cluster.call(Poll.submit("soup")) == 1
    for number in range(3):
        cluster.restart(number, snapshots=number == 2)

    cluster.check()
    assert [(each.votes["soup"], each.extra["a"]) for each in cluster.machines] == [(1, 0)] * 3


class Bare(StateMachine, name="Rules"):
    def __init__(self):
        self.rules = []

    @command
    def add(self, rule: Rule, **options: int) -> None:
        self.rules.append(rule)


class Annotated(Bare, name="Rules"):
    rules: list[Rule]


@pytest.mark.parametrize(
    ("level", "error"), [(Level.PLAIN_MACHINES - 1, SnapshotError), (Level.PLAIN_MACHINES, EditedClassError)]
)
def test_annotation_of_an_attribute_can_be_added_but_not_removed(level, error):
    cluster = Members(Bare, Bare, level=level)
    cluster.call(Bare.add(Rule()))
    cluster.restart(0, Annotated, snapshots=True)
    cluster.check()
    assert cluster.machines[0].rules == [Rule()]

    cluster.restart(1, Annotated)
    with pytest.raises(error, match="the annotation"):
        cluster.restart(0, Bare, snapshots=True)


def test_unannotated_attribute_is_not_stored_in_the_ordinary_encoding():
    with pytest.raises(SnapshotError, match="as `rules: list`"):
        Members(Bare, level=Level.EXACT_STATE - 1).members[0].snapshot()


@pytest.mark.parametrize(
    ("level", "error"), [(Level.PLAIN_MACHINES - 1, MissingCommandError), (Level.PLAIN_MACHINES, EditedClassError)]
)
def test_parameter_before_kwargs_does_not_misread_old_calls(level, error):
    class Edited(Bare, name="Rules"):
        @command
        def add(self, rule: Rule, note=None, **options: int) -> None: ...

    cluster = Members(Bare, level=level)
    cluster.call(Bare.add(Rule(), size=1))
    with pytest.raises(error):
        cluster.restart(0, Edited)


def test_argument_keeps_only_subclasses_that_every_member_has(caplog):
    @dataclass
    class Local(Rule):
        pass

    cluster = Members(Annotated, Annotated)
    for rule in (Both([Both([])]), Local(), Both([Local()])):
        cluster.call(Bare.add(rule))

    assert cluster.machines[1].rules == [Both([Both([])]), Rule(), Rule()]
    assert "come back as Rule" in caplog.text


def test_lost_subclass_is_warned_of_in_a_call_that_is_not_sampled(caplog):
    cluster = Members(Annotated)
    for _ in range(110):
        cluster.call(Bare.add(Rule()))
    for name in ("First", "Second"):
        cluster.call(Bare.add(type(name, (Rule,), {})()))

        assert f"objects of {name} are stored" in caplog.text


def test_subclass_is_refused_below_the_level_of_the_exact_encoding():
    cluster = Members(Annotated, level=Level.EXACT_STATE - 1)
    with pytest.raises(CopycatError):
        cluster.call(Bare.add(Both([])))

    assert cluster.machines[0].rules == []


RULES = """
from dataclasses import dataclass
from copycat.resource import StateMachine, command
@dataclass
class Rule: pass
@dataclass
class Allow(Rule): user: str
class Rules(StateMachine):
    @command
    def add(self, rule: Rule) -> None: pass
"""


@pytest.mark.parametrize("source", [RULES, RULES.replace("rule: Rule", "rule")], ids=["annotated", "bare"])
def test_leader_does_not_take_a_new_subclass_for_one_with_the_same_fields(source):
    newer = source + "@dataclass\nclass Deny(Rule): user: str"
    with loaded(source) as old, loaded(newer) as new, pytest.raises(CopycatError, match="no class 'Deny'"):
        Members(old.Rules).call(new.Rules.add(new.Deny("eve")))


class Patch(pydantic.BaseModel):
    name: str | None = None
    tags: list[str] = []
    id: UUID = pydantic.Field(default_factory=uuid4)


class Patches(StateMachine):
    patches: list[Patch] = []
    colors: list[Color] = []

    @command
    def add(self, patch: Patch) -> None:
        self.patches.append(patch)

    @query
    def total(self) -> Decimal:
        return sum(())


def test_leader_converts_an_argument_once_and_keeps_which_fields_were_set():
    cluster = Members(Patches, Patches)
    cluster.call(Patches.add({"tags": {"a", "b"}}))
    cluster.restart(1)

    assert cluster.machines[0].patches == cluster.machines[1].patches
    assert cluster.machines[1].patches[0].model_fields_set == {"tags"}


@dataclass
class Note:
    tags: list[str]
    _id: str = field(default_factory=lambda: uuid4().hex)


@pytest.mark.parametrize("note", [Note(["a"]), Note({*"abcdef"}), {"tags": []}, {"tags": [], "other": ""}])
def test_dataclass_is_logged_as_built(note):
    class Notes(StateMachine):
        last: Note | None = None

        @command
        def add(self, note: Note) -> None:
            self.last = note

    cluster = Members(Notes, Notes)
    cluster.call(Notes.add(note))

    assert cluster.machines[0].last == cluster.machines[1].last
    assert cluster.serializer.value_encoder(Note)(cluster.machines[0].last) in cluster.blocks[-1].body


def test_sum_of_no_decimals_is_a_decimal():
    assert repr(StateMachineHarness(Patches).query(Patches.total())) == "Decimal('0')"


@pytest.mark.slow
def test_long_list_of_one_enum_member_is_compared():
    cluster = Members(Patches)
    cluster.machines[0].colors += [Color.RED] * 450_000
    cluster.check()

    (report,) = cluster.members[0].reports.values()
    assert dict(report.hashes)[cluster.target] != NOT_HASHED


def test_all_invalid_methods_are_named_at_once():
    with pytest.raises(ConfigurationError, match=r"(?s)`def path_\(`.*Wrong.pay is async"):

        class Wrong(StateMachine):
            @query
            def path(self): ...

            @command
            async def pay(self): ...


def test_annotated_table_in_capitals_must_say_that_it_is_a_constant():
    class Priced(Bare):
        RATES: dict[str, int] = {"a": 1}

    with pytest.raises(ConfigurationError, match="`RATES: ClassVar = "):
        Members(Priced)


def test_operation_cannot_hide_a_hook_of_a_base_class():
    class Base(StateMachine):
        def close(self, session): ...

    with pytest.raises(ConfigurationError, match=r"hides the hook Base\.close"):
        type("Sub", (Base,), {"close": command(lambda self: None)})


def test_what_cannot_be_refused_is_reported(caplog):
    with decimal.localcontext(prec=5):

        class Loose(Bare):
            RATES = {"a": 1}
            votes = {}
            grid: tuple[list[int]] = ([],)
            pay = functools.wraps(command(lambda self: None))(lambda self: None)
            count = query(lambda self: 0)

    Members(Loose)

    assert [each.count("\n- ") for each in caplog.messages] == [4]
    for line in ("`votes: dict = ...`", "`self.grid = ...`", "above its other decorators", "localcontext(prec=5)"):
        assert line in caplog.text
