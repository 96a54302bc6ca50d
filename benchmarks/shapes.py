"""Counts the processor instructions of calls that carry the same record in each ordinary shape.

    python -m benchmarks.shapes
    python -m benchmarks.shapes --only "(pydantic|attrs), list of 30, result"
    python -m benchmarks.shapes --checkout ../release

A cell is a shape, a form and a use. A map's value is put and got, an argument goes to a command, a result comes from a
query, and an event is published by a command and read from a watch. All are whole calls on a single member, counted as
in `benchmarks.instructions`. They omit the search for losses, which only one call in 101 pays for.

"Library" is the cost of one dump and one load of the value: as JSON for pydantic, and with msgspec for the others.
"Ratio" compares the cell with the plain, annotated dataclass. "Net ratio" first subtracts the library from both.
"""

import argparse
import asyncio
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import product, repeat
from pathlib import Path
from typing import Any, Final, NamedTuple, TypedDict

import attrs
import msgspec
import pydantic

import copycat
from benchmarks.instructions import (
    Cases,
    SlowClockLoop,
    count_instructions,
    counting,
    create_member,
    ignore_slowness,
    rounds_of,
)
from copycat.collections import DistributedMap
from copycat.errors import SerializationError
from copycat.raft.machine import context
from copycat.raft.protocol import operations
from copycat.resource import EventStream, StateMachine, command, query

WARM_UP: Final = 12  # Python specializes a function after eight calls
PASSES: Final = 2  # background work, such as a snapshot, can outlast all rounds of a cell in one pass
ROUNDS: Final = 2
CALLS_PER_ROUND: Final = 2


@dataclass
class Plain:
    """The shape with which the others are compared."""

    id: str
    item: str
    amount: int
    note: str | None


@dataclass(frozen=True)
class Frozen:
    """An immutable dataclass."""

    id: str
    item: str
    amount: int
    note: str | None


@dataclass
class Checked:
    """A dataclass whose hook only validates."""

    id: str
    item: str
    amount: int
    note: str | None

    def __post_init__(self) -> None:
        if self.amount < 0:
            raise ValueError("the amount is negative")


@dataclass
class Base:
    """A dataclass that has a subclass."""

    id: str
    item: str
    amount: int
    note: str | None


@dataclass
class Derived(Base):
    """A subclass that is never sent."""

    is_gift: bool = False


class Row(NamedTuple):
    """A named tuple."""

    id: str
    item: str
    amount: int
    note: str | None


class Keyed(TypedDict):
    """A TypedDict."""

    id: str
    item: str
    amount: int
    note: str | None


@attrs.define
class Defined:
    """A class of attrs."""

    id: str
    item: str
    amount: int
    note: str | None


class Packed(msgspec.Struct):
    """A Struct of msgspec."""

    id: str
    item: str
    amount: int
    note: str | None


class Model(pydantic.BaseModel):
    """A model of pydantic."""

    id: str
    item: str
    amount: int
    note: str | None


BASELINE: Final = "dataclass"
SHAPES: Final[dict[str, Any]] = {
    BASELINE: Plain,
    "frozen": Frozen,
    "__post_init__": Checked,
    "with a subclass": Base,
    "named tuple": Row,
    "TypedDict": Keyed,
    "attrs": Defined,
    "msgspec": Packed,
    "pydantic": Model,
}
FORMS: Final = ("alone", "optional", "list of 30")
UNANNOTATED: Final = "unannotated "
USES: Final = ("map's value", "argument", "result", f"{UNANNOTATED}result", "event")
LIBRARY: Final = "library"


def make_value(shape: str, form: str) -> tuple[Any, Any]:
    """Return the annotation and the value of a cell."""
    cls = SHAPES[shape]
    records = [cls(id=f"order-{number:05}", item="green tea", amount=number, note="by noon") for number in range(30)]
    return {"alone": (cls, records[0]), "optional": (cls | None, records[0]), "list of 30": (list[cls], records)}[form]


VALUES: Final = {(shape, form): make_value(shape, form) for shape, form in product(SHAPES, FORMS)}


def make_machine(shape: str, form: str) -> Any:
    """Return a state machine that takes, returns and publishes the value of a cell."""
    hint: Any = VALUES[shape, form][0]

    class Carrier(StateMachine, name=f"Carrier{[*VALUES].index((shape, form))}"):
        events = EventStream[hint]()

        @command
        def take(self, value: hint) -> None:
            pass

        @query
        def give(self) -> hint:
            return VALUES[shape, form][1]

        @query
        def give_unannotated(self):  # type: ignore[no-untyped-def]  # that is the case to measure
            return VALUES[shape, form][1]

        @command
        def announce(self) -> None:
            self.events.publish(VALUES[shape, form][1])

    return Carrier


async def make_case(cc: copycat.Copycat, machine: Any, shape: str, form: str, use: str) -> Callable[[], Awaitable[Any]]:
    """Return a function that sends the value of a cell once, and returns what has arrived, except for an argument."""
    hint, value = VALUES[shape, form]
    path = f"{machine.type_name}-{USES.index(use)}"
    if use == "map's value":
        values = await cc.create(path, DistributedMap[str, hint])

        async def put_and_get() -> Any:
            await values.put("key", value)
            return await values.get("key")

        return put_and_get
    handle = await cc.create(path, machine)
    if use == "event":
        watch = await handle.events.watch().__aenter__()  # it ends with the member

        async def publish_and_read() -> Any:
            await handle.announce()
            return (await anext(watch))[0]

        return publish_and_read
    calls = {"argument": partial(handle.take, value), "result": handle.give}
    return calls.get(use, handle.give_unannotated)  # type: ignore[no-any-return]  # the class is made at run time


def make_library_case(shape: str, form: str) -> Callable[[], Awaitable[Any]]:
    """Return a function that dumps and loads the value of a cell without Copycat."""
    hint, value = VALUES[shape, form]
    dump: Any = msgspec.msgpack.Encoder().encode
    load: Any
    if issubclass(SHAPES[shape], pydantic.BaseModel):
        adapter = pydantic.TypeAdapter(hint)
        dump, load = adapter.dump_json, adapter.validate_json
    else:
        load = msgspec.msgpack.Decoder(hint).decode

    async def dump_and_load() -> Any:
        return load(dump(value))

    return dump_and_load


def select_cells(pattern: str) -> list[tuple[str, str, str]]:
    """Return the cells whose names match a regular expression, and the cells with which they are compared."""
    # Without an annotation, an optional value is the same as a value alone.
    cells = [each for each in product(FORMS, USES, SHAPES) if each[:2] != ("optional", f"{UNANNOTATED}result")]
    chosen = [(form, use, shape) for form, use, shape in cells if re.search(pattern, f"{shape}, {form}, {use}")]
    needed = {*chosen, *((form, use.removeprefix(UNANNOTATED), BASELINE) for form, use, _ in chosen)}
    return [(shape, form, use) for form, use, shape in cells if (form, use, shape) in needed]


async def run_cells(directory: str, pattern: str, run: Callable[[Cases], Awaitable[None]]) -> None:
    """Pass the cases of the selected cells to `run`, without those whose value is refused."""
    cells = select_cells(pattern)
    machines = {each: make_machine(*each) for each in dict.fromkeys(cell[:2] for cell in cells)}
    cases: Cases = {f"{shape}, {form}, {LIBRARY}": make_library_case(shape, form) for shape, form in machines}
    async with create_member(directory, [*machines.values()]) as cc:
        for shape, form, use in cells:
            case = await make_case(cc, machines[shape, form], shape, form, use)
            try:
                arrived = await case()
            except SerializationError:
                continue
            if use != "argument" and arrived != VALUES[shape, form][1]:
                raise RuntimeError(f"{shape}, {form}, {use}: another value has arrived: {arrived}")
            cases[f"{shape}, {form}, {use}"] = case
        await run(cases)


async def count_cases(cases: Cases) -> None:
    """Warm up all cases, and then count each of them."""
    for run in cases.values():
        for _ in range(WARM_UP):
            await run()
    with counting():
        for name, run in [*cases.items()] * PASSES:
            for _ in rounds_of(name, ROUNDS, CALLS_PER_ROUND):
                await run()


def format_table(pattern: str, counts: dict[str, float]) -> str:
    """Return the selected cells as a table in Markdown."""
    lines = ["| Shape | Form | Use | Instructions | Library | Ratio | Net ratio |", "|---|---|---|---:|---:|---:|---:|"]
    for shape, form, use in select_cells(pattern):
        figures = "refused | | |"
        if (total := counts.get(f"{shape}, {form}, {use}")) is not None:
            library = counts[f"{shape}, {form}, {LIBRARY}"]
            plain = counts[f"{BASELINE}, {form}, {use.removeprefix(UNANNOTATED)}"]
            net_ratio = (total - library) / (plain - counts[f"{BASELINE}, {form}, {LIBRARY}"])
            figures = f"{total:,.0f} | {library:,.0f} | {total / plain:.2f} | {net_ratio:.2f}"
        lines.append(f"| {shape} | {form} | {use} | {figures} |")
    return "\n".join(lines)


def main() -> None:
    """Count the selected cells, and print their table."""
    root = Path(__file__).parents[1]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help='a regular expression for names such as "attrs, alone, event"')
    parser.add_argument("--checkout", type=Path, default=root, help="the checkout of Copycat to measure")
    parser.add_argument("--run", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run is None:
        counts = count_instructions([__file__, f"--only={options.only}"], [options.checkout / "src", root])
        print(format_table(options.only, counts))
        return
    ignore_slowness()
    # Each cell would otherwise need 101 more calls to warm up.
    for module in (context, getattr(copycat.raft.protocol, "methods", operations)):  # 0.18 has no `methods`
        vars(module)["sampled_calls"] = partial(repeat, False)
    with asyncio.Runner(loop_factory=SlowClockLoop) as runner:
        runner.run(run_cells(options.run, options.only, count_cases))


if __name__ == "__main__":
    main()
