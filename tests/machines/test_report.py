"""One report names the mistakes of a class when it is registered, and correct classes get none."""

import importlib
import sys
from textwrap import dedent, indent

import pytest

import copycat
from copycat.errors import ConfigurationError
from copycat.testing import StateMachineHarness
from copycat.testing.processes import free_ports
from tests.machines.members import Members

HEAD = """
import enum, functools, heapq, logging, random, time
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import *
from uuid import UUID, uuid4
import pydantic
from copycat.resource import *

class Plain:
    pass

class Index(Derived):
    pass

class Size(enum.Enum):
    SMALL = 1

@dataclass
class Order:
    item: str = ""

@dataclass
class Gift(Order):
    note: str = ""

@dataclass
class Loose:
    note: str = None

class Model(pydantic.BaseModel):
    name: str
    id: UUID = pydantic.Field(default_factory=uuid4)

SOLD, STOCK, NUMBERS, price_cache = 0, {}, iter(range(9)), {}

class Shop(StateMachine):
    items: list = []

    @query
    def size(self): return len(self.items)
"""


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """A function that imports a module whose class `Shop` has further members. The scan needs a file."""
    monkeypatch.syspath_prepend(tmp_path)
    name = f"shop_{abs(hash(tmp_path))}"

    def load(*members):
        body = (
            "\n".join(map(dedent, members)).replace("command def", "@command\ndef").replace("query def", "@query\ndef")
        )
        (tmp_path / f"{name}.py").write_text(HEAD + indent(body, "    ") + "\n")
        importlib.invalidate_caches()
        return importlib.import_module(name)

    yield load
    sys.modules.pop(name, None)


MISTAKES = {
    "command def a(self): return uuid4()": "calls uuid4(): pass the value",
    "command def b(self): return time.strftime('%H')": "calls time.strftime()",
    "query def now(self): return time.time()\ncommand def c(self): return self.now()": "calls time.time()",
    "opened: datetime = field(default_factory=datetime.now)": "calls datetime.now()",
    "tags: set = set()\ncommand def d(self): return list(self.tags)": "write sorted(...)",
    "query def e(self): return heapq.heappop(self.items)": "changes self.items in a query",
    "n: int = 0\ndef tidy(self): self.n = 0\nquery def f(self): self.tidy()": "changes self.n in a query",
    "command def g(self): pass\nquery def h(self): self.g()": "calls the command g in a query",
    "command def i(self):\n  one = Plain()\n  self.items.append(one)": "puts a Plain into self.items",
    "command def j(self, one: Plain): pass": "in the parameter 'one' of Shop.j",
    "query def k(self) -> list[Plain]: pass": "in the result of Shop.k",
    "plain: dict[str, Plain] = {}": "attribute 'plain'",
    "query def u(self) -> list[Loose]: pass": "if Loose.note is None: add `| None`",
    "votes = {}": "write `votes: dict = ...`",
    "stock = {'tea': 1}\ncommand def m(self, name): self.stock[name.lower()] -= 1": "write `stock: dict = ...`",
    "seen: ClassVar = []\ncommand def o(self): self.seen.append(1)": "changes self.seen, which is not stored",
    "sold = 0\ncommand def p(self): self.sold += 1": "write `sold: int = ...`",
    "last: int = 0\ncommand def q(self): Shop.last += 1": "changes Shop.last, which is not stored",
    "command def v(self):\n  global SOLD\n  SOLD += 1": "changes the global SOLD in v, which is not stored",
    "def take(self): STOCK['tea'][0] -= 1\ncommand def w(self): self.take()": "changes the global STOCK in take",
    "command def wipe(self): STOCK.clear()": "changes the global STOCK in wipe",
    "command def number(self): return next(NUMBERS)": "changes the global NUMBERS in number",
    "command def made(self): Order.made += 1": "changes the global Order.made in made",
    "command def r(self): self.winner = 1": "write `self.winner = ...` in __init__",
    "command def s(self): Shop.size(self)": "write `super().size(...)`",
    "@property\nquery def t(self): pass": "Shop.t is not an operation",
    "def close(self, reason: str = ''): pass": "write `def _close(`",
    "def expire(self, key): pass": "write `def _expire(`",
    "def register(self, name, email): pass": "write `def _register(`",
    "def delete(self, key): pass": "write `def _delete(`",
    "def restore(self, item): pass": "write `def _restore(`",
    "def configure(self, limit: int): pass": "write `def _configure(`",
}

CORRECT = [
    "command def a(self, STOCK): STOCK[SOLD] = next(iter(STOCK))",
    "command def a(self): STOCK['tea'] = 1  # copycat: ignore",
    "query def a(self): STOCK['tea'] = 1",
    "prices = {'tea': 1}\nrows = ({'a': 1},)\nlimit = 3\ncommand def a(self): return self.prices['tea']",
    "log = logging.getLogger('shop')\nEMPTY: ClassVar = {}",
    "command def a(self): self.items.append(repr(type(Plain())))",
    "command def a(self): self.items.append(Order()); self.items.append(Size(1))",
    "command def a(self): return time.strftime('%H', time.gmtime(0))",
    "def __init__(self): self.index = Index()\nquery def a(self): self.index.found = Plain()",
    "query def a(self): self.items.copy().append(1)",
    "query def close(self): return time.time()",
    "def close(self, session): pass\ndef expire(self, _): pass\ndef register(self, who: Session): pass",
    "def delete(self): pass\ndef upgrade(self, user, plan): pass",
    "def restore(self, parts): super().restore(parts)",
    "total = property(len, print)\ncommand def a(self): self.total = 1",
    "def __init__(self): self.n = 0; self.rows = defaultdict(lambda: self.n)",
    "command def a(self, a: Sequence[Order], b: Mapping[str, Any], c: Literal['a'], d: Size | None, e: Path, "
    "f: Decimal, g: timedelta, h: tuple[int, ...], i: deque, j: Model, k: bytes, m: object) -> Iterable[UUID]: pass",
]


@pytest.mark.slow
@pytest.mark.parametrize(("member", "advice"), MISTAKES.items(), ids=range(len(MISTAKES)))
def test_mistake_is_named_with_the_line_to_write(shop, caplog, member, advice):
    Members(shop(member).Shop)

    (report,) = caplog.messages
    assert advice in report
    assert report.count("\n- ") == 1


@pytest.mark.parametrize("member", CORRECT, ids=range(len(CORRECT)))
def test_correct_class_logs_nothing(shop, caplog, member):
    Members(shop(member).Shop)

    assert caplog.messages == []


def test_correct_calls_log_nothing(shop, caplog):
    module = shop("command def add(self, order: Order, model: Model) -> Model: self.items += [order]; return model")
    cluster = Members(module.Shop, module.Shop)
    cluster.call(module.Shop.add(module.Gift("tea", "for Ann"), module.Model(name="a")))

    assert (cluster.machines[1].items, caplog.messages) == ([module.Gift("tea", "for Ann")], [])


def test_result_keeps_its_subclass_once_the_advice_is_followed(shop, caplog):
    module = shop(
        "command def a(self) -> Order: return Gift()",
        "command def b(self) -> Order | Gift: return Gift()",
        "command def c(self) -> list[Order | Gift]: return [Order(), Gift()]",
    )
    cluster = Members(module.Shop)

    assert cluster.call(module.Shop.b()) == module.Gift()
    assert cluster.call(module.Shop.c()) == [module.Order(), module.Gift()]
    assert caplog.messages == []
    assert cluster.call(module.Shop.a()) == module.Order()
    assert "name the class in a union" in caplog.text


def test_one_report_lists_all_mistakes(shop, caplog):
    cls = shop(*MISTAKES).Shop
    Members(cls, cls)

    (report,) = caplog.messages
    assert [each for each in MISTAKES.values() if each not in report] == []


@pytest.mark.parametrize(
    ("member", "reasons"),
    [
        (
            "@command\nasync def path(self, x=[]): pass\ndef commit(self): pass",
            ["path_(", "async", "x=None", "commit needs"],
        ),
        ("def __init__(self): self.x = Plain(); self.y = Plain()", ["attribute 'x'", "attribute 'y'"]),
        ("command def x(self, a: 'Lost'): pass\ncommand def y(self, a: 'Gone'): pass", ["'Lost'", "'Gone'"]),
    ],
)
def test_refusal_lists_the_other_mistakes(shop, member, reasons):
    others = {each: advice for each, advice in MISTAKES.items() if "Shop.size" not in each}
    with pytest.raises(ConfigurationError) as refusal:
        Members(shop(member, *others).Shop)

    assert [each for each in (*reasons, *others.values()) if each not in str(refusal.value)] == []


def test_class_that_needs_arguments_is_refused_with_advice(shop):
    with pytest.raises(ConfigurationError, match=r"'seats'.*give each parameter a default"):
        Members(shop("def __init__(self, seats): pass").Shop)


def test_frozen_class_is_refused_with_advice(shop):
    module = shop()
    with pytest.raises(ConfigurationError, match="without frozen=True"):
        Members(module.dataclass(frozen=True)(type("Frozen", (module.Shop,), {})))


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ("{}", "it['a'] = 1"),
        ("{'a': []}", "it['a'].append(1)"),
        ("[0] * 5000", "it[-1] = 1"),
        ("([], [])", "it[0].append(1)"),
        ("defaultdict(int)", "it['a'] += 1"),
        ("{'a': Order()}", "it['a'].item = 'tea'"),
        ("Order()", "it.item = 'tea'"),
    ],
)
def test_harness_notices_a_change_to_a_value_of_the_class(shop, value, change):
    cls = shop(f"table = {value}\ncommand def change(self): it = self.table; {change}").Shop

    with pytest.warns(UserWarning, match=r"Shop\.table has changed"):
        StateMachineHarness(cls).apply(cls.change())


@pytest.mark.slow
async def test_changed_value_of_the_class_is_unsafe_state_and_stops_snapshots(shop, tmp_path):
    cls = shop(
        "votes = {}\nprices = defaultdict(int, tea=float('nan'), pot=Plain())",
        "command def read(self): return self.prices['soup']",
        "command def vote(self): self.votes['soup'] = 1  # copycat: ignore",
        "query def count(self): return len(self.votes)",
    ).Shop
    members = f"a=127.0.0.1:{free_ports(1)[0]}"
    storage = copycat.Storage(tmp_path / "data")
    async with copycat.CopycatReplica("a", members, storage=storage, resources=[cls], thread=False) as cc:
        server = cc.server
        handle = await cc.create("shop", cls)
        await handle.read()
        assert server.health.check_user_state(server.driver) is None

        await handle.vote()
        assert "write `votes: dict = ...`" in server.health.check_user_state(server.driver)
        with pytest.raises(copycat.CopycatError, match="write `votes: dict"):
            await server.take_snapshot()
        assert "Shop.votes has changed" in server.health.check_user_state(server.driver)


@pytest.mark.long
async def test_short_programs_keep_the_log_that_holds_the_changes_to_a_value_of_the_class(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("COPYCAT_REPEAT_EDITED", "1")  # no snapshot can precede the correction
    counts = []
    for votes in ["votes = []"] * 3 + ["votes: list = []"]:
        cls = shop(
            votes, "command def vote(self): self.votes.append(1); return len(self.votes)  # copycat: ignore"
        ).Shop
        async with copycat.open(tmp_path / "data", shared=True, resources=[cls]) as cc:
            counts.append(await (await cc.create("shop", cls)).vote())
        del sys.modules[cls.__module__]  # as if the process had ended

    assert counts == [1, 2, 3, 4]


@pytest.mark.parametrize("argument", ["Order()", "{'a': [Order()]}", "Model(name='a', id=UUID(int=1))"])
def test_record_for_an_unannotated_timer_parameter_is_warned_of_once_at_level_34(shop, caplog, argument):
    cls = shop(
        "def deliver(self, order): pass\ndef typed(self, order: Order, more): pass",
        "command def fine(self): self.executor.schedule(1, self.typed, Order(), {'a': [Decimal(1)]})",
        f"command def buy(self): self.executor.schedule(1, self.deliver, {argument})",
    ).Shop
    cluster = Members(cls, cls, level=34)
    for call in (cls.fine(), cls.buy(), cls.buy()):
        cluster.call(call)

    (warning,) = caplog.messages
    assert "Shop.deliver gets a dict" in warning
    assert "annotate its parameter" in warning
