"""`create` and `get` refuse a class whose source shows that a restart would change its data, and no other class."""

import ast
import linecache
import re
from contextlib import suppress
from textwrap import indent

import pytest

import copycat
from copycat.errors import ConfigurationError
from copycat.raft.protocol.state_machine import is_builtin_type
from copycat.resource.checks.pitfalls import refuse_certain_mistakes
from tests.machines.edits.loading import load
from tests.machines.members import Members
from tests.support.repository import ROOT

HEAD = """
import functools, heapq, itertools, logging, random, secrets, sys, time, uuid
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import ClassVar
import attrs, msgspec, pydantic
from copycat.resource import Derived, StateMachine, command, query

log = logging.getLogger("shop")
PRICES, NUMBERS, SOLD = {"tea": 3}, itertools.count(1), 0

def new_id(): return uuid.uuid4().hex
def elapsed(began): return time.monotonic() - began
def draw(): return next(NUMBERS)

class Stopwatch:
    def __init__(self): self.began = time.monotonic()
    def seconds(self): return time.monotonic() - self.began

class Index(Derived):
    hits = 0

@dataclass
class Order:
    item: str = ""
    id: str = field(default_factory=new_id)
    def age(self): return time.time()

@dataclass(kw_only=True)
class Entity:
    key: str = field(default_factory=new_id)

@dataclass
class Note(Entity):
    at: float = field(default_factory=time.time)

@attrs.define
class Voucher:
    _key: str = attrs.field(factory=new_id)

@attrs.define
class Coupon:
    key: str = attrs.field()
    @key.default
    def _new_key(self): return new_id()

class Visit(pydantic.BaseModel):
    seen_at: float = pydantic.Field(default_factory=time.time, alias="seenAt")

@dataclass
class Stamped:
    def __post_init__(self): self.at = datetime.now(UTC)

@dataclass
class Ticket:
    number: int = field(default_factory=itertools.count(1).__next__)

class Seat(pydantic.BaseModel):
    number: int = pydantic.Field(default_factory=lambda: next(NUMBERS))

@attrs.define
class Row:
    number: int = attrs.Factory(functools.partial(next, NUMBERS))

class Place(msgspec.Struct):
    number: int = msgspec.field(default_factory=draw)

@dataclass
class Invoice:
    numbers: ClassVar = itertools.count(1)

@dataclass
class Receipt:
    made: ClassVar[int] = 0
    out = sys.stderr
    def __post_init__(self): Receipt.made += 1

class Shop(StateMachine):
    items: list = []
    total: int = 0

    @query
    def size(self): return len(self.items)
"""


def shop(members):
    text = re.sub(r"(?m)^(command|query) ", r"@\1\n", members)
    return load(HEAD + indent(text, "    ") + "\n").Shop


REFUSED = {
    "command def a(self): return time.time()": "calls time.time()",
    "command def a(self): self.items.append(random.random())": "calls random.random()",
    "command def a(self): key = secrets.token_hex(); self.items += [key]": "calls secrets.token_hex()",
    "command def a(self): heapq.heappush(self.items, time.time_ns())": "calls time.time_ns()",
    "command def a(self): return time.strftime('%Y')": "calls time.strftime()",
    "command def a(self): self.items.append(new_id())": "calls uuid.uuid4()",
    "command def a(self): self.total = self.now()\ndef now(self): return time.time()": "calls time.time()",
    "command def a(self): self.items.append(Order('tea'))": "calls uuid.uuid4()",
    "command def a(self): self.items.append(Note(self.commit.time))": "calls uuid.uuid4()",
    "command def a(self): self.items.append(Voucher())": "calls uuid.uuid4()",
    "command def a(self): self.items.append(Coupon())": "calls uuid.uuid4()",
    "command def a(self): self.items.append(Visit())": "calls time.time()",
    "command def a(self): self.items.append(Stamped())": "calls datetime.now()",
    "command def a(self): self.executor.schedule(1, self.b)\ndef b(self): self.total = time.time()": "calls time",
    "def __init__(self): self.opened = time.time()": "calls time.time()",
    "command def a(self): PRICES['jam'] = 1": "changes the global PRICES",
    "command def a(self): global SOLD; SOLD += 1": "changes the global SOLD",
    "command def a(self): return draw()": "changes the global NUMBERS",
    "cache = {}\ncommand def a(self): self.cache[1] = 2": "changes self.cache",
    "sold = 0\ncommand def a(self): type(self).sold += 1": "changes type(self).sold",
    "query def a(self): self.total += 1": "changes self.total in a query",
    "def __init__(self): self.hits = Counter()\nquery def a(self): self.hits[1] += 1": "changes self.hits in a query",
    "command def a(self): self.items.append(Ticket())": "iterator in Ticket.number",
    "command def a(self): self.items.append(Seat())": "iterator in Seat.number",
    "command def a(self): self.items.append(Row())": "iterator in Row.number",
    "command def a(self): self.items.append(Place())": "iterator in Place.number",
    "command def a(self): self.items.append(Invoice())": "iterator in Invoice.numbers",
}
ACCEPTED = [
    "command def a(self): began = time.time(); self.total += 1; log.info('%s', time.time() - began); return self.total",
    "command def a(self): began = time.monotonic(); self.total += 1; log.info('%s', elapsed(began))",
    "command def a(self): watch = Stopwatch(); self.total += 1; log.info('%s', watch.seconds())",
    "command def a(self): log.info('%s', self.now()); return 1\ndef now(self): return time.time()",
    "command def a(self): log.info('%s at %s', self.items.pop(), time.time())",
    "command def a(self):\n    if random.random() < 0.01: log.info('sample')\n    return self.total",
    "command def a(self, order: Order): self.items.append(order); return order.id",
    "command def a(self, key: str): self.items.append(Order('tea', id=key))",
    "command def a(self): self.items.append(Note(self.commit.time, key='a'))",
    "command def a(self): self.items.append(Voucher('a'))",
    "command def a(self): self.items.append(Voucher(key='a'))",
    "command def a(self): self.items.append(Coupon('a'))",
    "command def a(self): self.items.append(Visit(seenAt=self.commit.time))",
    "command def a(self, person): return person.age()",
    "command def a(self): self.total += 1; self.items.append(Ticket(self.total))",
    "command def a(self): self.items.append(Receipt())",
    "command def a(self): return datetime.fromtimestamp(self.commit.time / 1000, UTC) + timedelta(days=1)",
    "command def a(self): return random.Random(self.executor.index).choice(self.items)",
    "command def a(self): return uuid.uuid5(uuid.NAMESPACE_URL, str(self.total))",
    "command def a(self): prices = dict(PRICES); prices['jam'] = 1; return prices",
    "command def a(self): return [*zip(self.items, itertools.count())]",
    "command def a(self, name): cls = self.items[0]; cls.pupils.append(name)",
    "squares: ClassVar[dict] = {}\ncommand def a(self, n): return self.squares.setdefault(n, n * n)",
    "calls: 'ClassVar[int]' = 0\ncommand def a(self): Shop.calls += 1",
    "times: ClassVar[list] = []\ncommand def a(self): self.times.append(time.time())",
    "tags = []\ndef __init__(self): self.tags = []\ncommand def a(self): self.tags.append(1)",
    "def __init__(self): self.index = Index()\nquery def a(self): self.index.hits += 1",
    "def __init__(self): self.index = Index()\ncommand def a(self): self.index.built = time.time()",
    "query def a(self): total = 0; total += self.total; return total, time.time()",
]


@pytest.mark.parametrize(("members", "finding"), REFUSED.items(), ids=range(len(REFUSED)))
def test_certain_mistake_is_refused_until_the_named_line_is_marked_as_harmless(members, finding):
    cls = shop(members)
    with pytest.raises(ConfigurationError, match=re.escape(finding)) as caught:
        refuse_certain_mistakes(cls)

    lines = linecache.getlines(cls.__module__)
    for number in map(int, re.findall(r"(?m)^- \w+:(\d+) ", str(caught.value))):
        lines[number - 1] = lines[number - 1].rstrip() + "  # copycat: ignore\n"
    refuse_certain_mistakes(load("".join(lines)).Shop)


@pytest.mark.parametrize("members", ACCEPTED, ids=range(len(ACCEPTED)))
def test_correct_class_is_accepted(members):
    refuse_certain_mistakes(shop(members))


@pytest.mark.parametrize(
    ("mistake", "advice", "correction"),
    [
        ("return time.time()", "self.commit.time", "return self.commit.time"),
        ("return new_id()", "derive ids from self.executor.index", "return self.executor.index"),
        ("global SOLD; SOLD += 1; return SOLD", "keep it in an attribute", "self.total += 1; return self.total"),
        ("return Ticket().number", "pass the number to Ticket", "self.total += 1; return Ticket(self.total).number"),
        ("self.seen.append(1); return self.seen\nseen = []", "`seen: list = ...`", "return [1]\nseen: list = []"),
    ],
)
def test_class_that_follows_the_advice_repeats_its_results(mistake, advice, correction):
    def with_command(body):
        return shop("command def a(self): self.items.append(self.b()); return self.items\ndef b(self): " + body)

    with pytest.raises(ConfigurationError, match=re.escape(advice)):
        refuse_certain_mistakes(with_command(mistake))
    refuse_certain_mistakes(cls := with_command(correction))
    cluster = Members(cls)
    cluster.call(cls.a())
    cluster.members[0].snapshot()
    told = cluster.call(cls.a())

    cluster.restart(0, with_command(correction))

    assert cluster.machines[0].items == told


def test_cache_that_follows_the_advice_keeps_its_snapshots():
    members = "squares = {}\ncommand def a(self): return self.squares.setdefault(3, 9)"
    with pytest.raises(ConfigurationError, match="with ClassVar"):
        refuse_certain_mistakes(shop(members))
    refuse_certain_mistakes(cls := shop(members.replace("squares =", "squares: ClassVar =")))
    cluster = Members(cls)
    cluster.call(cls.a())

    cluster.restart(0, snapshots=True)

    assert cluster.call(cls.a()) == 9


async def test_create_and_get_are_refused_before_anything_is_sent_but_the_member_starts(caplog):
    cls = shop("command def a(self): return new_id()")
    async with copycat.open(resources=[cls]) as cc:
        for call in (cc.create, cc.get, cc.create):
            with pytest.raises(ConfigurationError, match="Shop would lose data in a restart"):
                await call("shop", cls)

        assert not await cc.exists("shop")
    assert "calls uuid.uuid4()" in caplog.text


def test_client_creates_no_object_of_a_correct_class():
    cls = shop("made: ClassVar = []\ndef __init__(self): self.made.append(1); self.count = 0")

    refuse_certain_mistakes(cls)

    assert cls.made == []


def test_comment_on_the_class_statement_accepts_all_its_lines():
    text = HEAD.replace("(StateMachine):", "(StateMachine):  # copycat: ignore")

    refuse_certain_mistakes(load(text + "    @command\n    def a(self): return time.time()\n").Shop)


# -- the classes of this project ---------------------------------------------------------------------------------------

PRELUDE = "from dataclasses import *\nfrom typing import *\nfrom copycat.resource import *\nimport enum\n"
DEFINITIONS = (ast.Import, ast.ImportFrom, ast.ClassDef, ast.FunctionDef)
HAS_MACHINE = re.compile(r"(?m)^class \w+\((?:\w+\.)?StateMachine\b|^    @command\b")


def python_in(path):
    text = path.read_text("utf-8")
    return [text] if path.suffix == ".py" else re.findall(r"(?ms)^```python\n(.*?)^```", text)


def is_definition(statement):
    is_constant = isinstance(statement, ast.Assign) and ast.unparse(statement.targets[0]).isupper()
    return is_constant or isinstance(statement, DEFINITIONS)


def machines_in(path):
    """Yield each state machine that a page or an example defines, without running its program."""
    earlier = {}
    for text in python_in(path):
        module = load(PRELUDE, on_disk=text)
        vars(module).update({name: each for name, each in earlier.items() if not name.startswith("__")})
        earlier = vars(module)
        for statement in filter(is_definition, ast.parse(text).body) if "class " in text else ():
            code = compile(ast.Module([statement], []), module.__file__, "exec")
            if HAS_MACHINE.search(ast.unparse(statement)):
                exec(code, vars(module))
                yield getattr(module, statement.name)
            else:
                with suppress(NameError, ImportError):  # a fragment may use the reader's own names
                    exec(code, vars(module))


DOCUMENTS = [
    path
    for path in (ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md")), *sorted(ROOT.glob("examples/**/*.py")))
    if any(map(HAS_MACHINE.search, python_in(path)))
]


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.name)
def test_no_class_of_the_manual_or_the_examples_is_refused(path, monkeypatch):
    monkeypatch.syspath_prepend(path.parent)
    classes = [*machines_in(path)]

    assert classes
    for each in classes:
        refuse_certain_mistakes(each)


def test_plug_ins_use_only_built_in_types_which_are_never_refused():
    sources = [path.read_text("utf-8") for path in (ROOT / "src" / "copycat").rglob("*.py")]
    names = {name for text in sources for name in re.findall(r'(?m)^class \w+\(\w*Machine\b.* name="(.*?)"', text)}

    assert "copycat.map" in names
    assert all(map(is_builtin_type, names))
    assert not any(
        re.search(r"(?m)^class \w+\(StateMachine\):\n(?:(?: .*)?\n)*?    @command\b", text) for text in sources
    )
