"""Tests of deployments that add or delete a command or a field, on servers with and without resources."""

import asyncio
import enum
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from decimal import Decimal
from fractions import Fraction
from functools import wraps

import pytest
from msgspec.structs import replace

from copycat import Command, Copycat, Query, StateMachine
from copycat.builtin_resources import machine_factory
from copycat.cli.status import format_cluster_status
from copycat.errors import ApplicationError, HandshakeError, NotYetSupportedError, UnknownResourceTypeError
from copycat.raft.inquiry import summary
from copycat.raft.machine.failures import MissingCommandError
from copycat.resource import Resource, command, query
from copycat.testing import simulate
from copycat.testing.simulator.network import LinkRule
from copycat.testing.simulator.releases import Release
from tests.support.loop_cluster import LoopCluster
from tests.support.virtual_time import virtual


@dataclass
class Note(Command[None], id=1):
    text: str


@dataclass
class SignedNote(Command[None], id=1):
    text: str
    author: str = ""
    tags: list[str] = field(default_factory=list)


@dataclass
class Clear(Command[None], id=2):
    pass


@dataclass
class Notes(Query[list[str]], id=3):
    pass


@dataclass
class Count(Query[int], id=4):
    pass


def release(*commands, until_2=(), since_2=(), **head):
    """Return a class that stores the text of each call of `commands`, with its author."""

    class Board(StateMachine, name="test.board", **head):
        notes: list[str]

        def __init__(self):
            self.notes = []

        def configure(self, executor):
            executor.register(Notes, lambda commit, query: self.notes)
            for each in commands:
                executor.register(each, self.store)
            for each in until_2:
                executor.register(each, self.store, until=2)
            for each in since_2:
                executor.register(each, self.store if issubclass(each, Command) else lambda *_: 0, since=2)

        def store(self, commit, call):
            self.notes.append(getattr(call, "text", "cleared") + getattr(call, "author", ""))

    return Board


EDIT_PROBLEMS = "edited_class", "classes_differ"


class Deployment:
    """Three members that run one class, as their only state machine or as a resource."""

    def __init__(self, is_bare, first, **options):
        self.is_bare = is_bare
        self.first = first
        self.cluster = LoopCluster(faulty=True, check_interval=1, **self.options(first), **options)

    def options(self, cls):
        return {"machine": cls} if self.is_bare else {"machine": None, "machines": machine_factory([cls])}

    async def __aenter__(self):
        await self.cluster.__aenter__()
        await asyncio.sleep(1)
        self.client = self.target = await self.cluster.client()
        if not self.is_bare:

            class Handle(Resource, machine=self.first):
                pass

            self.target = await Copycat(self.client).create("board", Handle)
        return self

    async def __aexit__(self, *_):
        await self.cluster.close()

    async def deploy(self, names, cls):
        for name in names:
            await self.cluster.stop(name)
            await self.cluster.start(name, **self.options(cls))
            await asyncio.sleep(1)

    async def deploy_without_c(self, cls):
        await self.cluster.stop()
        await self.cluster.start("a", "b", **self.options(cls))
        await asyncio.sleep(1)

    async def lead(self, name):
        if (leader := await self.cluster.elected()) != name:
            await self.cluster.servers[leader].transfer_leadership(name)
        await asyncio.sleep(1)

    def submit(self, call):
        return self.target.submit(call)

    async def assert_all_have(self, notes):
        await asyncio.sleep(3)
        assert not any(self.cluster.fatal.values())
        for server in self.cluster.servers.values():
            (host,) = server.driver.executor.context.user_defined_hosts.values()
            assert host.machine.notes == notes
            # A member that keeps other code than the leader's says so.
            assert (
                not [each for each in server.status().problems if each.name not in EDIT_PROBLEMS]
                or len(self.cluster.servers) < 3
            )


both_kinds = pytest.mark.parametrize("is_bare", [True, False], ids=["bare", "resource"])


@both_kinds
@pytest.mark.parametrize("leader", ["a", "b"], ids=["new leader", "old leader"])
@virtual
async def test_new_command_and_new_field_wait_for_all_members_but_a_default_does_not(is_bare, leader):
    new = release(SignedNote, Clear)
    async with Deployment(is_bare, release(Note)) as deployment:
        await deployment.deploy("a", new)
        await deployment.lead(leader)
        for call in (Clear(), SignedNote("early", " by ann"), SignedNote("early", tags=["x"])):
            with pytest.raises(NotYetSupportedError):
                await deployment.submit(call)
        await deployment.submit(SignedNote("default"))
        await deployment.submit(Note("old"))
        await deployment.assert_all_have(["default", "old"])

        await deployment.deploy("bc", new)
        await deployment.submit(Clear())
        await deployment.submit(SignedNote("late", " by ann"))
        await deployment.assert_all_have(["default", "old", "cleared", "late by ann"])


@both_kinds
@virtual
async def test_refusals_and_status_name_the_absent_voter_that_may_return_with_the_old_class(is_bare):
    old = release(Note)
    async with Deployment(is_bare, old) as deployment:
        await deployment.deploy_without_c(release(SignedNote, Clear))
        await deployment.submit(SignedNote("default"))
        advice = (
            "member c is absent, and holds back the new code of test.board: start it, or run `copycat member remove c`"
        )
        for call in (Clear(), SignedNote("signed", " by ann")):
            with pytest.raises(NotYetSupportedError, match=advice):
                await deployment.submit(call)
        statuses = {name: deployment.cluster.status(name).as_dict() for name in "ab"}
        assert advice in format_cluster_status(summary(statuses | {"c": {"unreachable": "refused"}}))

        await deployment.deploy("c", old)
        await deployment.assert_all_have(["default"])


@both_kinds
@virtual
async def test_refused_query_names_the_member_that_holds_back_its_level(is_bare):
    async with Deployment(is_bare, release(Note), level_after=0) as deployment:
        await deployment.deploy_without_c(release(Note, since_2=[Count], version=2, upgrades=1))
        with pytest.raises(NotYetSupportedError, match=r"level 2 of test.board: .* `copycat member remove c`"):
            await deployment.submit(Count())


@virtual
async def test_refused_creation_names_the_member_that_holds_back_the_class():
    class Till(StateMachine):
        @command
        def ring(self) -> None: ...

    old = release(Note)
    async with Deployment(False, old) as deployment:
        await deployment.cluster.stop()
        await deployment.cluster.start("a", "b", machines=machine_factory([old, Till]))
        with pytest.raises(UnknownResourceTypeError, match=r"new code of Till: .* `copycat member remove c`"):
            await Copycat(deployment.client).create("till", Till)


@both_kinds
@virtual
async def test_absent_member_that_holds_nothing_back_is_not_blamed(is_bare):
    async with Deployment(is_bare, old := release(Note)) as deployment:
        await deployment.deploy_without_c(old)
        with pytest.raises(NotYetSupportedError) as refusal:
            await deployment.submit(Clear())
        assert "absent" not in str(refusal.value)


def test_new_command_begins_although_some_write_is_always_in_flight():
    class Handle(Resource, machine=release(Note)):
        pass

    new = Release.of(release(Note, Clear))

    async def scenario(cluster):
        board = await (await cluster.client()).create("board", Handle)
        for name in "ab":
            cluster.releases.upgrade(name, new)
            await cluster.elected()
        while await cluster.elected() == "c":  # a new leader would list the command at its start
            cluster.crash("c")
            await asyncio.sleep(3)
            cluster.start("c")
        writes = []
        for step in range(200):
            writes.append(asyncio.ensure_future(board.submit(Note("x"))))
            if step == 50:
                cluster.releases.upgrade("c", new)
            await asyncio.sleep(0.01)
        await asyncio.gather(board.submit(Clear()), *writes)

    simulate(scenario, 3, resources=[Handle], rule=LinkRule(latency=(0.02, 0.02)), options={"observer": None})


@virtual
async def test_list_of_a_bare_server_survives_in_snapshots():
    async with Deployment(True, release(Note)) as deployment:
        await deployment.submit(Note("first"))
        await deployment.cluster.level()
        for server in deployment.cluster.servers.values():
            await server.take_snapshot()
        await deployment.deploy_without_c(release(Note, Clear))
        with pytest.raises(NotYetSupportedError):
            await deployment.submit(Clear())


@both_kinds
@virtual
async def test_start_that_lacks_a_logged_command_stops_with_advice(is_bare):
    async with Deployment(is_bare, release(Note, Clear)) as deployment:
        await deployment.submit(Clear())
        await deployment.cluster.level()
        await deployment.cluster.stop("c")
        await asyncio.gather(deployment.deploy("c", release(Note)), return_exceptions=True)

        (error,) = deployment.cluster.fatal["c"]
        assert isinstance(error, MissingCommandError)
        assert "register the command with id=2 again" in str(error)


@pytest.mark.parametrize("is_c_down", [True, False])
@virtual
async def test_call_of_a_deleted_command_halts_no_bare_server(is_c_down):
    async with Deployment(True, release(Note, Clear)) as deployment:
        await (deployment.deploy_without_c(release(Note)) if is_c_down else deployment.deploy("ab", release(Note)))
        with pytest.raises(NotYetSupportedError):
            await deployment.submit(Clear())
        await deployment.assert_all_have([])


@virtual
async def test_bare_server_with_an_outdated_version_is_refused_in_the_handshake():
    async with Deployment(True, release(Note, version=2, upgrades=1)) as deployment:
        async with LoopCluster(faulty=True, machine=release(Note)) as outdated:
            theirs = outdated.servers["b"].identity
        hello = replace(deployment.cluster.servers["b"].identity.hello(), types=theirs.types, levels=theirs.levels)
        with pytest.raises(HandshakeError, match=r"level 2 of 'test.board'"):
            deployment.cluster.servers["a"].identity.process_hello(hello)


class Mood(enum.Enum):
    CALM = 1
    LOUD = 2


@pytest.mark.parametrize("text", ["plain", Fraction(1, 3)], ids=["ordinary encoding", "exact encoding"])
@virtual
async def test_method_of_a_bare_server_may_leave_new_parameters_at_their_defaults(text):
    class Old(StateMachine, name="test.board"):
        notes: list[str]

        def __init__(self):
            self.notes = []

        @command
        def note(self, text: type(text)) -> None:
            self.notes.append(str(text))

    class New(Old, name="test.board"):
        @command
        def note(self, text: type(text), mood: Mood = Mood.CALM, *, times: int = 1) -> None:
            self.notes += [str(text)] * times

    async with Deployment(True, Old) as deployment:
        await deployment.deploy_without_c(New)
        await deployment.submit(New.note(text))
        with pytest.raises(NotYetSupportedError):
            await deployment.submit(New.note(text, Mood.LOUD))
        await deployment.deploy("c", Old)
        await deployment.assert_all_have([str(text)])


@pytest.mark.parametrize(
    ("default", "is_constant"),
    [
        (field(default=None), True),
        (field(default=Decimal("0.00")), True),
        (field(default_factory=lambda: ["a", Decimal(1)]), True),
        (field(default_factory=date.today), False),  # a replay would compute another value
    ],
)
@virtual
async def test_only_a_constant_default_does_not_wait_for_all_members(default, is_constant):
    cls = make_dataclass("Note", [("text", str), ("more", object, default)], bases=(Command,))
    cls.operation_id = 1
    async with Deployment(True, release(Note)) as deployment:
        await deployment.deploy("a", release(cls))
        (outcome,) = await asyncio.gather(deployment.submit(cls("new")), return_exceptions=True)
        assert outcome is None if is_constant else isinstance(outcome, NotYetSupportedError)


@both_kinds
@virtual
async def test_call_with_too_few_fields_keeps_the_error_of_its_class(is_bare):
    @dataclass
    class Empty(Command[None], id=1):
        pass

    async with Deployment(is_bare, release(Note)) as deployment:
        with pytest.raises(ApplicationError, match="missing 1 required") as refusal:
            await deployment.submit(Empty())
        assert not isinstance(refusal.value, NotYetSupportedError)


def with_prefix(function):
    return wraps(function)(lambda self, *arguments: function(self, "", *arguments))


class Decorated(Command[None], id=1):
    @with_prefix
    def __init__(self, prefix, text, *more):
        self.text = prefix + text

    def arguments(self):
        return self.text, 1, 2


MANY = [make_dataclass(f"Other{n}", [(f, int, 0) for f in "abcdef"], bases=(Command,)) for n in range(300)]
for number, each in enumerate(MANY, 10):
    each.operation_id = number


@both_kinds
@pytest.mark.parametrize(
    ("commands", "call"), [([Decorated], Decorated("x")), ([Note, *MANY], Note("x"))], ids=["variadic", "many"]
)
@virtual
async def test_commands_whose_fields_cannot_be_announced_work(is_bare, commands, call):
    async with Deployment(is_bare, release(*commands)) as deployment:
        await deployment.submit(call)
        assert await deployment.submit(Notes()) == ["x"]


@virtual
async def test_messages_of_a_bare_server_do_not_advise_pickle(caplog):
    class Account:
        pass

    class Bank(StateMachine):
        accounts: list[Account]
        spare = Account()

        def __init__(self):
            self.accounts = [Account()]

        @query
        def size(self) -> int:
            return len(self.accounts)

    async with LoopCluster(1, faulty=True, machine=Bank) as cluster:
        (error,) = await asyncio.gather(cluster.servers["a"].take_snapshot(), return_exceptions=True)
        await asyncio.sleep(2)

    assert "Account" in str(error)
    assert "pickle=True" not in f"{error}{caplog.text}"


def note_with(default):
    cls = make_dataclass("Note", [("text", str), ("author", object, default)], bases=(Command,))
    cls.operation_id = 1
    return cls


@both_kinds
@pytest.mark.parametrize("leader", ["a", "b"])
@virtual
async def test_members_and_replays_with_another_default_apply_the_value_of_the_call(is_bare, leader):
    async with Deployment(is_bare, release(Note)) as deployment:
        await deployment.deploy_without_c(release(note_with(" on a")))
        await deployment.deploy("b", release(note_with(" on b")))
        await deployment.lead(leader)
        await deployment.submit(note_with(" on a")("sent"))
        await deployment.deploy("c", release(note_with(" on c")))
        await deployment.assert_all_have(["sent on a"])


@both_kinds
@virtual
async def test_deployment_that_drops_an_earlier_version_refuses_no_field_that_all_members_have(is_bare):
    both = release(until_2=[Note], since_2=[SignedNote], version=2, upgrades=1)
    async with Deployment(is_bare, both) as deployment:
        await deployment.deploy("a", release(SignedNote, version=2, upgrades=1))
        await deployment.submit(SignedNote("signed", " by ann"))
        await deployment.assert_all_have(["signed by ann"])


DRAWN = []


def draw_number():
    DRAWN.append(len(DRAWN))
    return DRAWN[-1]


class Ticket(int):
    def __new__(cls):
        return draw_number()


@both_kinds
@pytest.mark.parametrize(
    "factory",
    [
        draw_number,
        Ticket,
        lambda draw=draw_number: draw(),
        (lambda draw: lambda: draw())(draw_number),
        lambda: [draw_number() for _ in "a"],
    ],
    ids=["function", "class", "parameter", "closure", "comprehension"],
)
@virtual
async def test_members_call_no_factory_that_could_have_an_effect(is_bare, factory):
    DRAWN.clear()
    cls = make_dataclass("Note", [("text", str), ("number", object, field(default_factory=factory))], bases=(Command,))
    cls.operation_id = 1
    async with Deployment(is_bare, release(cls)) as deployment:
        await deployment.submit(cls("first"))
        await deployment.assert_all_have(["first"])

    assert DRAWN == [0]


@dataclass
class Line:
    text: str

    def __post_init__(self):
        self.words = self.text.split()

    def __str__(self):
        return " ".join(self.words)


def signing_release(kind, signature=None):
    class Board(StateMachine, name="test.board"):
        notes: list[str]

        def __init__(self):
            self.notes = []

        if signature is None:

            @command
            def note(self, text: kind) -> None:
                self.notes.append(str(text))
        else:

            @command
            def note(self, text: kind, author: str = signature) -> None:
                self.notes.append(f"{text}{author}")

    return Board


@pytest.mark.parametrize("leader", ["a", "b"])
@pytest.mark.parametrize("text", ["1/3", Fraction(1, 3), Line("1/3")], ids=["ordinary", "exact", "derived attribute"])
@virtual
async def test_method_gets_the_argument_of_the_call_although_its_default_has_changed(text, leader):
    on_a, on_b, on_c = (signing_release(type(text), f" on {name}") for name in "abc")
    async with Deployment(True, signing_release(type(text))) as deployment:
        await deployment.deploy_without_c(on_a)
        await deployment.deploy("b", on_b)
        await deployment.lead(leader)
        await deployment.submit(on_a.note(text))
        await deployment.deploy("c", on_c)
        await deployment.assert_all_have(["1/3 on a"])


@virtual
async def test_new_argument_of_a_method_waits_for_all_members_while_the_log_could_not_keep_it():
    new = signing_release(str, "")
    async with Deployment(True, signing_release(str), level_max=34) as deployment:
        await deployment.deploy("a", new)
        for leader in "ab":
            await deployment.lead(leader)
            with pytest.raises(NotYetSupportedError):
                await deployment.submit(new.note("early"))
        await deployment.deploy("bc", new)
        await deployment.submit(new.note("late"))
        await deployment.assert_all_have(["late"])


@virtual
async def test_member_that_halts_with_outdated_code_takes_no_command_from_the_others():
    async with Deployment(True, release(Note, Clear)) as deployment:
        await deployment.lead("a")
        await deployment.cluster.stop("c")
        await deployment.submit(Clear())
        await deployment.cluster.start("c", **deployment.options(release(Note)))
        await asyncio.sleep(3)
        assert deployment.cluster.fatal["c"]

        await deployment.submit(Clear())


@virtual
async def test_deleted_command_stays_refused_while_the_member_that_has_run_without_it_is_down():
    async with Deployment(True, release(Note, Clear)) as deployment:
        await deployment.lead("a")
        await deployment.deploy("c", release(Note))
        await asyncio.sleep(40)
        await deployment.cluster.stop("c")
        await asyncio.sleep(3)

        with pytest.raises(NotYetSupportedError):
            await deployment.submit(Clear())


@both_kinds
@pytest.mark.parametrize("options", [{"kw_only": True}, {"init": False}], ids=["keyword", "no parameter"])
@virtual
async def test_field_that_the_constructor_cannot_take_gets_the_error_of_the_constructor(is_bare, options):
    cls = make_dataclass("Note", [("text", str), ("more", int, field(default=0, **options))], bases=(Command,))
    cls.operation_id = 1
    async with Deployment(is_bare, release(cls)) as deployment:
        with pytest.raises(ApplicationError, match="positional arguments") as refusal:
            await deployment.submit(cls("text"))
        assert not isinstance(refusal.value, NotYetSupportedError)


@dataclass
class Price:
    euros: float


@pytest.mark.parametrize("leader", ["a", "b"])
@pytest.mark.parametrize(
    ("kind", "text", "stored"), [(Price, Price(1), "Price(euros=1.0)"), (list[int], (1, 2), "[1, 2]")]
)
@virtual
async def test_new_default_argument_beside_a_converted_one_waits_for_no_member(kind, text, stored, leader):
    new = signing_release(kind, "")
    async with Deployment(True, signing_release(kind)) as deployment:
        await deployment.deploy("a", new)
        await deployment.lead(leader)
        await deployment.submit(new.note(text))
        await deployment.assert_all_have([stored])
