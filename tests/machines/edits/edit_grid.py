"""Edits a program between two runs on a real directory, and judges what becomes of its data.

A cell is an edit, the spellings before and after it, a kind of record and a place. A place is a way to stop: "snapshot"
and "timer" close the program, "sigterm" signals it, "log" kills it, and "takeover" kills it while the edited program is
connected. Each run is a forked process that uses only the public interface, so any release can write or read. Release
0.11 needs the pattern `/typed/`:

    python tests/machines/edits/edit_grid.py write DIRECTORY [PATTERN]
    python tests/machines/edits/edit_grid.py judge DIRECTORY [PATTERN]

The good outcomes are:

- right: the data means the same after the edit, and after undoing the edit.
- refused: the start fails, and keeps the snapshots. Undoing the edit works, and so does the advice in the message.
- setting: the edit changes an attribute that nothing has assigned, so no stored value changes. A warning names it.
- one way: a new annotation works. Undoing it is refused, and leaves the data intact.
"""

# ruff: noqa: T201

import asyncio
import gc
import io
import json
import logging
import os
import re
import shutil
import signal
import sys
import tempfile
import time
import types
from collections import Counter
from itertools import permutations, product
from pathlib import Path
from typing import NamedTuple

import copycat

PROGRAM = """
import enum, attrs, msgspec, pydantic
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from uuid import UUID
from copycat.resource import StateMachine, command, query

class Status(enum.Enum):
    NEW = enum.auto()
    PAID = enum.auto()
    SENT = enum.auto()
    #enum

DECORATOR
class Entry(BASE):
    article: str
    #base

DECORATOR
class Order(Entry):
    #inherited article: str
    cents: int = 0
    count: int = 0
    status: Status = Status.NEW
    #record

#classes
class Shop(StateMachine):
    orders: list[Order]
    sizes: list[int]
    paid: int = 0
    limit: int = 100
    is_done: bool = False
    #machine

    def __init__(self) -> None:
        self.orders = []
        self.sizes = []

    @command
    def buy(self, order: Order, price: int, rebate: int) -> None:
        self.deliver(order, due=price, off=rebate)
        self.finish()

    @command
    def later(self) -> None:
        self.executor.schedule(2000, self.deliver, example(), 9, 2)
        self.executor.schedule(2001, self.finish)

    def deliver(self, order: Order, due: int, off: int) -> None:
        self.orders.append(order)
        self.sizes = [4, 4]
        self.paid = due - off

    def finish(self) -> None:
        self.is_done = True

    @command
    def touch(self) -> bool:
        return self.is_done

    @query
    def show(self) -> str:
        o, = self.orders
        facts = isinstance(o, Order), o.article, int(o.cents), o.count, o.status is Status.PAID
        return repr([*facts, self.paid, self.limit, len(self.sizes)])

def example():
    return Order(article="tea", cents=500, count=3, status=Status.PAID)

def arguments():
    return example(), 9, 2
"""
EXPECTED = "[True, 'tea', 500, 3, True, 7, 100, 2]"
KINDS = {
    "dataclass": {"DECORATOR": "@dataclass", "BASE": ""},
    "pydantic": {"DECORATOR": "", "BASE": "pydantic.BaseModel"},
    "attrs": {"DECORATOR": "@attrs.define", "BASE": ""},
    "struct": {"DECORATOR": "", "BASE": "msgspec.Struct"},
    "tuple": {"DECORATOR": "", "BASE": "NamedTuple", "(Entry):": "(NamedTuple):", "#inherited ": ""},
}
PLACES = ("snapshot", "log", "timer", "sigterm", "takeover")
GOOD = ("right", "refused", "setting", "one way")
REPEAT_REFUSAL = "Start it once more, close it"


def in_init(text, keeps_annotations=False):
    body = text[text.index("(StateMachine") : text.index("    def __init__")]
    declaration = r"(\w+)(: [^=\n]+)(= .*)?"
    values = "".join(f"\n        self.{name} {value}" for name, _, value in re.findall(declaration, body) if value)
    text = text.replace(body, re.sub(declaration, r"\1\2" * keeps_annotations, body))
    return text.replace("__init__(self) -> None:", f"__init__(self):{values}")


def in_body(text):
    for name, value in re.findall(r"self\.(orders|sizes) = (\[\]|\{\}|set\(\))", text):
        text = re.sub(rf"({name}: \w+)\[.*", rf"\1 = {value}", text.replace(f"self.{name} = {value}", "pass"))
    return text


def bare(text, methods="buy|purchase"):
    return re.sub(rf"(def (?:{methods})\(.*\)).*", lambda found: re.sub(r": [^,=)]+", "", found[1]) + ":", text)


def starred(text):
    text = re.sub(r"(buy|purchase)\(self, order, (.*)\):", r"\1(self, \2, *goods):\n        order, = goods", text)
    return text.replace("return example(), 9, 2", "return 9, 2, example()")


def with_member(text):
    text = text.replace("(self):", "(self):\n        self.last = None", 1).replace("o.status is", "self.last is")
    return text.replace("append(order)", "append(order); self.last = order.status")


def with_bare_timer(text):
    text = text.replace("deliver, example()", "deliver, Entry('tea')")
    return bare(text, "deliver").replace("append(order)", "append(example())")  # the timer passes a dict


SPELLINGS = {
    "typed": [],
    "assigned": [lambda text: in_init(text, keeps_annotations=True)],  # annotated in the body, assigned in `__init__`
    "body": [in_body],  # `orders: list = []`
    "init": [in_init],  # no attribute has an annotation
    "bare": [in_init, bare],  # nor has a parameter of the command
    "star": [in_init, bare, starred],  # the record is in `*args`
    "member": [in_init, bare, with_member],  # an attribute holds a member of the Enum
    "any": [in_init, lambda text: re.sub(r"(buy\(self, order): \w+", r"\1: Any", text)],
    "timer": [in_init, bare, with_bare_timer],
}


class Edit(NamedTuple):
    changes: dict[str, str]
    advice: str = "\0"  # a pattern for the message of a refusal
    remedy: dict[str, str] | None = None  # the changes that follow the advice; None undoes the edit
    drops: str = ""  # what the edit drops on purpose
    shows: str = EXPECTED
    kinds: tuple[str, ...] = ("dataclass",)
    otherwise: "Edit | None" = None  # the advice and remedy that apply if the message lacks `advice`
    is_setting: bool = False
    is_one_way: bool = False
    unset_in: tuple[str, ...] = ()  # the places in which the earlier code has not stored what the edit drops
    retypes: tuple[str, ...] = ()  # the places whose values get another type, which must not pass in silence


def declaring(changes, where, declaration, **options):
    old, new = declaration.split(": ")
    return Edit(
        changes,
        f'{declaration}|{old}: "its new name"|"its old name": {new}',
        {where: f"__renamed__ = {{{declaration}}}"},
        **options,
    )


def retyping(name, old, new, places=PLACES, **options):
    before, after = (f"{name}: {each}" for each in (old, new))
    advice = r"write \w+ \| .* in its annotation"
    return Edit({before: after}, advice, {after: f"{before} | {new}"}, retypes=places, **options)


ALL = (*KINDS,)
TWO = ALL[:2]
CENTS, COUNT, PAID, SENT = "cents: int = 0", "count: int = 0", "PAID = enum.auto()", "SENT = enum.auto()"
NO_COUNT = {COUNT: "", "o.count": "3", "count=3, ": ""}
NO_PAID = {"paid: int = 0": "", "self.paid = due - off": "", "self.paid": "7"}
EDITS = {
    "nothing": Edit({}, kinds=ALL),
    "field added": Edit({"#record": "note: str = ''"}, kinds=ALL),
    "field inserted": Edit({CENTS: f"tax: int = 0\n    {CENTS}"}, "order", kinds=ALL),
    "field required": Edit(
        {CENTS: f"tax: int\n    {CENTS}"}, "a default|order", {"tax: int": "", "#record": "tax: int = 0"}, kinds=ALL
    ),
    "field removed": declaring(NO_COUNT, "#record", '"count": None', drops="count", kinds=ALL[:4]),
    "field removed from a tuple": Edit(NO_COUNT, "order", kinds=("tuple",)),
    "field renamed": declaring({"cents": "amount"}, "#record", '"cents": "amount"', kinds=ALL),
    "field renamed, declared": Edit({"cents": "amount", "#record": '__renamed__ = {"cents": "amount"}'}, kinds=ALL),
    "field renamed, required": declaring(
        {"article": "item", "#base": "#record"}, "#record", '"article": "item"', kinds=ALL
    ),
    "field renamed, alias": Edit(
        {"cents": "amount", "amount: int = 0": "amount: int = pydantic.Field(0, validation_alias='cents')"},
        kinds=("pydantic",),
    ),
    "field replaced": declaring(
        {CENTS: "tax: int = 0", "o.cents": "500 + o.tax"}, "#record", '"cents": None', drops="cents", kinds=ALL[:4]
    ),
    "fields reordered": Edit({CENTS: "#first", COUNT: CENTS, "#first": COUNT}, "order", kinds=ALL),
    "field to float": Edit({"cents: int": "cents: float"}, kinds=ALL),
    "field to str": retyping("cents", "int", "str", kinds=ALL),
    "field to bytes": retyping("article", "str", "bytes", kinds=TWO),
    "field to UUID": retyping("article", "str", "UUID", kinds=TWO),
    "field to Decimal": Edit({"cents: int": "cents: Decimal"}, retypes=PLACES, is_one_way=True),
    "field to Any": Edit({"cents: int": "cents: Any"}, kinds=TWO),
    "field to optional": Edit({"cents: int": "cents: int | None"}, kinds=ALL),
    "field to list": Edit({"article: str": "article: list[str]"}, "annotation", kinds=TWO),
    "field default": Edit({CENTS: "cents: int = 5"}, kinds=ALL),
    "member appended": Edit({"#enum": "LOST = enum.auto()"}, kinds=TWO),
    "member inserted": Edit(
        {PAID: f"LOST = enum.auto()\n    {PAID}"},
        "PAID = 2, SENT = 3",
        {PAID: "PAID = 2", SENT: "SENT = 3", "LOST = enum.auto()": "LOST = 4"},
        kinds=ALL,
    ),
    "member removed, unused": Edit({SENT: ""}, kinds=TWO),
    "member removed, used": Edit({PAID: "", SENT: "SENT = 3", "Status.PAID": "None"}, "back|Start the", kinds=TWO),
    "member removed, first": Edit(
        {"NEW = enum.auto()": "", ".NEW": ".SENT"}, "PAID = 2", {PAID: "PAID = 2"}, kinds=TWO
    ),
    "member renamed": Edit(
        {"PAID": "SETTLED"}, "PAID = 2", {"SETTLED = enum.auto()": "PAID = 2\n    SETTLED = 2"}, kinds=TWO
    ),
    "member replaced": Edit({"Status.PAID": "None", "PAID": "LOST"}, "PAID = 2", kinds=TWO),
    "members reordered": Edit({PAID: "", "#enum": PAID}, "PAID = 2", {PAID: "PAID = 2", SENT: "SENT = 3"}, kinds=TWO),
    "members to text": Edit({"enum.Enum": "enum.StrEnum"}, "PAID = 2|Start the|back", kinds=TWO),
    "enum renamed": Edit({"Status": "Stage"}, kinds=TWO),
    "enum renamed, member inserted": Edit({"Status": "Stage", PAID: f"LOST = enum.auto()\n    {PAID}"}, "PAID = 2"),
    "enum widened": Edit({"status: Status": "status: Status | int"}, "annotation", kinds=TWO),
    "record renamed": Edit({"Order": "Purchase"}, kinds=ALL),
    "record and field renamed": declaring({"Order": "Purchase", "cents": "amount"}, "#record", '"cents": "amount"'),
    "record moved": Edit({"#classes": "Order.__module__ = Status.__module__ = 'json'"}, kinds=TWO),
    "record to pydantic": Edit(KINDS["pydantic"], kinds=("dataclass", "attrs", "struct")),
    "record to dataclass": Edit(KINDS["dataclass"], kinds=("pydantic", "attrs", "struct")),
    "widened to base": Edit(
        {"[Order]": "[Entry]", ": Order": ": Entry"},
        r"Order \| Entry",
        {"[Entry]": "[Order | Entry]", ": Entry": ": Order | Entry"},
        kinds=ALL[:4],
    ),
    "widened to Any": Edit({"[Order]": "[Any]", ": Order": ": Any"}, "annotation", kinds=TWO),
    "widened to optional": Edit({"[Order]": "[Order | None]", ": Order": ": Order | None"}, kinds=ALL),
    "narrowed": Edit(
        {"#classes": "DECORATOR\nclass Gift(Order):\n    note: str = ''", "[Order]": "[Gift]", ": Order": ": Gift"},
        kinds=TWO,
    ),
    "attribute added": Edit({"#machine": "note: str = ''"}),
    "attribute added in init": Edit({"#machine": "tags: list[str]", "sizes = []": "sizes = []; self.tags = []"}),
    "attribute removed": declaring(NO_PAID, "#machine", '"paid": None', drops="paid", unset_in=("timer",)),
    "attribute renamed": declaring({"paid": "income"}, "#machine", '"paid": "income"'),
    "attributes reordered": Edit({"paid: int = 0": "", "#machine": "paid: int = 0"}),
    "attribute to float": Edit({"paid: int": "paid: float"}),
    "attribute to str": Edit({"paid: int = 0": "paid: str = ''"}, r"int \| str", retypes=PLACES),
    "attribute to list": retyping("paid", "int", "list[int]"),
    "attribute to tuple": Edit({"sizes: list[int]": "sizes: tuple[int, ...]"}),
    "attribute items to str": Edit({"list[int]": "list[str]"}, r"int \| str", {"[str]": "[int | str]"}, retypes=PLACES),
    "attribute to dict": Edit({"sizes: list[int]": "sizes: dict[int, int]", "sizes = []": "sizes = {}"}, "annotation"),
    "attribute to set": Edit({"sizes: list[int]": "sizes: set[int]", "sizes = []": "sizes = set()"}, "annotation"),
    "attribute to constant": Edit({"paid: int = 0": "paid = 0"}, "annotation"),
    "attribute contents": Edit(
        {
            "self.orders = []": "self.orders = []; self.orders += [None]",
            "o, = self.orders": "o = self.orders[-1]",
            "len(self.sizes)": "1 + len(self.orders)",
        },
        drops="orders",
        shows=EXPECTED.replace("2]", "3]"),
    ),
    "attribute default": Edit({"= 100": "= 200"}, drops="limit", shows=EXPECTED.replace("100", "200"), is_setting=True),
    "body edited": Edit({"due=price": "due=price + 1"}),
    "body rewritten": Edit({"due - off": "-off + due"}),
    "parameter added": Edit({"rebate: int": "rebate: int, tip: int = 0"}),
    "parameter required": Edit({"rebate: int": "rebate: int, tip: int"}, "a default", {"tip: int": "tip: int = 0"}),
    "parameter to str": retyping("price", "int", "str", ("log", "takeover")),
    "parameter to float": Edit({"price: int": "price: float", "due=price": "due=int(price)"}),
    "parameter inserted": Edit({"rebate: int": "tip: int = 0, rebate: int = 0"}, "order"),
    "parameter removed": Edit({", rebate: int": "", "=rebate": "=2"}, "back"),
    "parameter renamed": Edit({"rebate": "discount"}),
    "parameters reordered": Edit({"price: int, rebate: int": "rebate: int, price: int"}, "order"),
    "parameter default": Edit({"rebate: int": "rebate: int = 1"}),
    "parameter starred": Edit({"rebate: int": "*rebate: int", "=rebate": "=sum(rebate)"}, "another id"),
    "parameter to options": Edit({"rebate: int": "**more: int", "=rebate": "=more['rebate']"}, "another id"),
    "command renamed": Edit(
        {"def buy": "def purchase"}, 'id="buy"', {"@command\n    def pur": '@command(id="buy")\n    def pur'}
    ),
    "machine renamed": Edit(
        {"class Shop": "class Store", "def example": "Shop = Store\ndef example"},
        "name='Shop'",
        {"(StateMachine)": "(StateMachine, name='Shop')"},
    ),
    "timer renamed": declaring({"deliver": "ship"}, "#machine", '"deliver": "ship"'),
    "timer parameter added": Edit({"off: int": "off: int, tip: int = 0"}),
    "timer parameter required": Edit(
        {"off: int": "off: int, tip: int", "=rebate": "=rebate, tip=0"}, "default", {"tip: int": "tip: int = 0"}
    ),
    "timer parameter to str": retyping("due", "int", "str", ("timer",)),
    "timer parameter removed": Edit({", off: int": "", ", off=rebate": "", "- off": "- 2"}, "parameters"),
    "timer parameters reordered": Edit({"due: int, off: int": "off: int, due: int"}, "order"),
}


# Without annotations, the data names its classes.
UNTYPED_EDITS = {
    "enum renamed": EDITS["enum renamed"]._replace(
        advice="Stage = Status", remedy={"class Stage": "class Status", "#enum": "\nStage = Status"}
    ),
    "record and field renamed": EDITS["record and field renamed"]._replace(
        advice="Purchase = Order",
        remedy={"class Purchase": "class Order", "#classes": "Purchase = Order", **EDITS["field renamed"].remedy},
        otherwise=EDITS["record and field renamed"],  # only annotated arguments hold the class so far
    ),
}


def cells():
    """Yield the name of each cell's edit, the spellings before and after it, and the kind of record."""
    for name, edit in EDITS.items():
        yield from ((name, each, each, kind) for each in ("typed", "bare") for kind in edit.kinds)
        others = ["init", "body"]
        others += ["star"] * (name not in ("parameter starred", "parameter to options"))
        others += ["member"] * name.startswith(("member", "enum")) + ["assigned"] * name.startswith("attribute")
        yield from ((name, each, each, edit.kinds[0]) for each in others)
    pairs = [*permutations(("typed", "assigned", "body", "init", "bare"), 2)]
    for pair in (*pairs, ("bare", "star"), ("star", "bare"), ("bare", "any"), ("timer", "bare"), ("bare", "timer")):
        yield "nothing", *pair, "dataclass"
    for name in ("field renamed", "member inserted", "record renamed", "attribute renamed", "attribute default"):
        for pair in permutations(("typed", "body", "bare"), 2):
            yield name, *pair, "dataclass"


def edit_between(name, before, after):
    edit = EDITS[name] if before == "typed" else UNTYPED_EDITS.get(name, EDITS[name])
    if before == after == "star" and name.startswith("parameter"):
        return edit._replace(advice="order", remedy=None)
    return edit if before == after else edit._replace(advice=f"{edit.advice}|annotation|order", remedy=None)


def source(*steps, spelling="typed"):
    text = PROGRAM
    for changes in steps:
        for old, new in changes.items():
            text = text.replace(old, new)
    for respell in SPELLINGS[spelling]:
        text = respell(text)
    return text


def load(text):
    module = types.ModuleType(f"edited_shop_{len(sys.modules)}")
    sys.modules[module.__name__] = module
    exec(text, vars(module))
    return module


async def use(directory, program, place, predecessor=0):
    options = {"shared": True, "timeout": 3} if predecessor or place == "serve" else {}
    async with asyncio.timeout(20), copycat.open(directory, resources=[program.Shop], **options) as cc:
        shop = await cc.create("shop", program.Shop)
        if place == "takeover":  # the call is made when the cell is judged
            return ""
        if place:
            await (shop.later() if place == "timer" else shop.buy(*program.arguments()))
            if place == "serve":
                Path(directory).with_name("serving").touch()
            if place == "sigterm":
                os.kill(os.getpid(), signal.SIGTERM)
            if place in ("serve", "sigterm"):
                await asyncio.Event().wait()
            return os._exit(0) if place == "log" else ""
        if predecessor:
            os.kill(predecessor, signal.SIGKILL)
        while not await shop.touch():  # noqa: ASYNC110  # a command also causes a snapshot at the stop
            await asyncio.sleep(0.05)
        try:
            return await shop.show()
        except copycat.errors.ApplicationError as error:
            return repr(error)


def take_over(directory, old, new):
    """Like `run` of `new`, which first connects to a process with `old`, and kills it."""
    if (predecessor := os.fork()) == 0:
        try:
            asyncio.run(use(directory, load(old), "serve"))
        finally:
            os._exit(1)
    try:
        while not directory.with_name("serving").exists():
            assert os.waitpid(predecessor, os.WNOHANG) == (0, 0)
            time.sleep(0.005)
        return run(directory, new, predecessor=predecessor)
    finally:
        os.kill(predecessor, signal.SIGKILL)
        os.waitpid(predecessor, 0)
        for each in directory.rglob("*"):
            if each.is_socket():  # it could not be copied
                each.unlink()


def run(directory, text, place="", predecessor=0):
    """Return what the program shows, or None if it fails, and its messages. With `place`, it stores its data there."""
    with tempfile.TemporaryFile("w+") as answer:
        if (child := os.fork()) == 0:
            logging.basicConfig(stream=(log := io.StringIO()), force=True)
            logging.getLogger("copycat.raft.server.machines").disabled = True  # failures are no warnings
            try:
                json.dump([asyncio.run(use(directory, load(text), place, predecessor)), log.getvalue()], answer)
            except BaseException as error:
                json.dump([None, f"{type(error).__name__}: {error}"], answer)
            answer.flush()
            os._exit(0)
        os.waitpid(child, 0)
        answer.seek(0)
        return json.loads(answer.read() or '["", ""]')


def judge(stored, edit, old, new, kind, scratch):
    directory = shutil.copytree(stored, scratch / "data")
    original = source(KINDS[kind], spelling=old)
    edited = source(edit.changes, KINDS[kind], spelling=new)
    is_takeover = stored.name.endswith("takeover")
    is_killed = is_takeover or stored.name.endswith("log")
    shown, messages = take_over(directory, original, edited) if is_takeover else run(directory, edited)
    was_refused = shown is None and REPEAT_REFUSAL in messages
    if was_refused:
        if not is_killed:
            return "NEEDLESS REFUSAL", messages
        if run(directory, original)[0] != EXPECTED:
            return "DAMAGED", messages
        shown, messages = run(directory, edited)
    if shown is None:
        before, after = ([each.read_bytes() for each in sorted(d.glob("*.snapshot"))] for d in (stored, directory))
        has_new_snapshot = before != after and not (is_takeover or was_refused)  # the earlier code may take one
        if has_new_snapshot or run(shutil.copytree(directory, scratch / "copy"), original)[0] != EXPECTED:
            return "DAMAGED", messages
        if edit.otherwise and not re.search(edit.advice, messages):
            edit = edit.otherwise
        if not re.search(edit.advice, messages):
            return "NO ADVICE", messages
        if edit.remedy is not None:
            remedied = source(edit.changes, edit.remedy, KINDS[kind], spelling=new)
            shown, messages = run(directory, remedied)
            if shown is None and REPEAT_REFUSAL in messages and is_killed and run(directory, original)[0] == EXPECTED:
                shown, messages = run(directory, remedied)
            if shown != EXPECTED or not (
                edit.drops in messages if edit.drops else run(directory, original)[0] == shown
            ):
                return "BAD ADVICE", f"{shown} {messages}"
        return "refused", messages
    if stored.name.endswith(edit.retypes) and not messages and not was_refused:
        return "SILENT", shown
    if edit.drops and edit.drops in messages and shown == edit.shows != EXPECTED:
        return "setting" if edit.is_setting else "CHANGED, WARNED", messages
    if stored.name.endswith(edit.unset_in) and shown == EXPECTED:
        return "right", messages
    undone, later = run(directory, original)
    if undone is None and shown == EXPECTED and (advice := re.search(r'"\w+": (None|"\w+")', later)):
        declaration = {"#record" if "field" in later else "#machine": f"__renamed__ = {{{advice[0]}}}"}
        if run(directory, source(declaration, KINDS[kind], spelling=old))[0] == EXPECTED:
            return "refused", later
    is_one_way = (
        undone is None and (old != "typed" or edit.is_one_way) and re.search("annotation|under that name", later)
    )
    if is_one_way and shown == run(directory, edited)[0] == EXPECTED:
        return "one way", later
    if shown == undone == EXPECTED:
        return "refused" if was_refused else "right", messages
    outcome = "NO WAY BACK" if undone is None and shown == EXPECTED else "LOST, LOGGED" if messages else "SILENT"
    return outcome, f"{shown}; undone: {undone} {messages} {later}"


def main(action, root, pattern=""):
    with tempfile.TemporaryDirectory() as scratch:  # so that the forks need no imports
        asyncio.run(use(scratch, load(source(KINDS["pydantic"])), "snapshot"))
    gc.freeze()  # a collection in a fork would copy all pages
    if action == "write":
        for (old, kind), place in product({(old, kind) for _, old, _, kind in cells()}, PLACES):
            if re.search(pattern, f"/{old}/{kind}"):
                result = run(Path(root, f"{old}-{kind}-{place}"), source(KINDS[kind], spelling=old), place)
                assert result[0] == "", result
        time.sleep(2)  # the timers are due from now on
        return 0
    counts = Counter()
    for (name, old, new, kind), place in product(cells(), PLACES):
        edit = edit_between(name, old, new)
        is_void = name != "nothing" and source(edit.changes, spelling=new) == source(spelling=old)
        if not is_void and re.search(
            pattern, cell := f"{name}/{old if old == new else f'{old} to {new}'}/{kind}/{place}"
        ):
            with tempfile.TemporaryDirectory() as scratch:
                outcome, details = judge(Path(root, f"{old}-{kind}-{place}"), edit, old, new, kind, Path(scratch))
            counts[outcome] += 1
            print(f"{outcome}\t{cell}\t{details[:700]!r}", flush=True)
    print(counts.total(), dict(counts))
    return any(each not in GOOD for each in counts)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
