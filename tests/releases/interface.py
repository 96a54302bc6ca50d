"""Prints, as JSON, the values that programs rely on: defaults, enum values, stored ids, flags and exit statuses.

The script runs with the `copycat` package of the previous release or of the working tree. It omits the names that
this package does not have.
Its argument is the address on which it runs a member.
"""

import asyncio
import dataclasses
import inspect
import io
import json
import os
import sys
import tempfile
from annotationlib import Format
from collections.abc import Iterable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from enum import Enum, EnumType
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from tools.site.public_names import MODULES

# An earlier release has annotations that cannot be evaluated. They are not looked at.
signature = partial(inspect.signature, annotation_format=Format.STRING)

DOCUMENTED = MODULES

NUMBERED = (
    "copycat.raft.protocol.entries",
    "copycat.raft.protocol.wire",
    "copycat.raft.protocol.operations",
    "copycat.raft.protocol.methods",
    "copycat.raft.protocol.members",
    "copycat.raft.protocol.status",
    "copycat.raft.machine.snapshot",
    "copycat.raft.protocol.levels",
    "copycat.raft.protocol.rights",
    "copycat.raft.machine.access",
    "copycat.raft.machine.user_rights",
    "copycat.resource.operations",
    "copycat.io.msgpack",
    "copycat.collections.map_machine",
    "copycat.collections.set",
    "copycat.atomic.value",
    "copycat.atomic.counter",
    "copycat.coordination.wait_queue",
    "copycat.coordination.queue_machine",
    "copycat.coordination.semaphore",
    "copycat.coordination.topic",
    "copycat.coordination.permit_pool",
    "copycat.raft.machine.skips",
    "copycat.etcd.machine",
)
"""Modules whose numbers are in logs, in snapshots and on the wire."""

PLAIN = (type(None), bool, int, float, str, bytes, tuple, Enum, type(...))


def modules(names: Iterable[str]) -> Iterator[tuple[str, ModuleType]]:
    """Yield the modules that exist in this release."""
    for name in names:
        try:
            module = import_module(name)
        except ModuleNotFoundError:
            continue
        yield name, module


def documented() -> Iterator[tuple[str, Any]]:
    """Every documented object, by its full name."""
    for place, module in modules(DOCUMENTED):
        for name in DOCUMENTED[place] or getattr(module, "__all__", None) or classes_of(module):
            if hasattr(module, name):
                yield f"{place}.{name}", getattr(module, name)


def classes_of(module: ModuleType) -> list[str]:
    return [
        name for name, each in vars(module).items() if isinstance(each, type) and each.__module__ == module.__name__
    ]


def members(name: str, thing: Any) -> Iterator[tuple[str, Any]]:
    """Yield the names, aliases included, and values of `thing` if it is an enum."""
    if isinstance(thing, type) and issubclass(thing, Enum):
        yield from ((f"{name}.{each}", found.value) for each, found in thing.__members__.items())


def numbers() -> Iterator[tuple[str, Any]]:
    """Ids of operations and events, kinds, tags, codes; what ends in MAX or BYTES is a limit, which may change."""
    for name, module in modules(NUMBERED):
        for each in classes_of(module):
            yield from members(f"{name}.{each}", getattr(module, each))
        for each, value in vars(module).items():
            if type(value) is int and each.isupper() and not each.endswith(("_MAX", "_BYTES")):
                yield f"{name}.{each}", value


def defaults() -> Iterator[tuple[str, Any]]:
    """Yield the evaluated defaults of parameters, and the values of enums."""
    for name, thing in documented():
        yield from members(name, thing)
        functions = {} if isinstance(thing, EnumType) else {name: thing}
        functions |= {f"{name}.{each}": found for each, found in inspect.getmembers(thing) if each[0] != "_"}
        for path, function in functions.items():
            if not callable(function) or not str(getattr(function, "__module__", "")).startswith("copycat"):
                continue
            try:
                parameters = signature(function).parameters
            except ValueError:  # an exception without an __init__ of its own
                continue
            for each in parameters.values():
                if each.default is not each.empty and isinstance(each.default, PLAIN):
                    yield f"{path}({each.name}=)", repr(each.default)


def errors() -> Iterator[tuple[str, Any]]:
    """Yield the base classes and the default outcome of each error."""
    module = import_module("copycat.errors")
    for name in classes_of(module):
        kind = getattr(module, name)
        if issubclass(kind, BaseException):
            yield from ((f"{name} is {base.__name__}", True) for base in kind.__mro__)
            yield f"{name}.outcome", str(kind.default_outcome)


def commands() -> Iterator[tuple[str, Any]]:
    """Arguments of every command, and where else a setting may come from."""
    main = import_module("copycat.cli.main")
    known = [main.load(name) for name in main.NAMES]
    _, parsers = main.make_parsers(known)
    for command in known:
        begin = f"copycat {command.name}"
        for setting in command.settings:
            yield f"{begin} --{setting.name} default", repr(setting.default)
            yield f"{begin} --{setting.name} variable", setting.variable(command.prefix)
        for action in parsers[command.name]._actions:
            for flag in action.option_strings or [action.dest]:
                yield f"{begin} {flag}", action.nargs
                yield from ((f"{begin} {flag} {choice}", True) for choice in action.choices or ())
        yield f"{begin} needs", sorted(each.name for each in command.settings if each.is_required)


def say(*arguments: str) -> tuple[int, str]:
    """What a command ends with, and prints."""
    out = io.StringIO()
    with redirect_stdout(out), redirect_stderr(io.StringIO()):
        try:
            status = import_module("copycat.cli.main").main(arguments)
        except SystemExit as ended:
            status = int(ended.code or 0)
    return status, out.getvalue()


def fields(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """The names in a JSON object, within others too."""
    if isinstance(value, dict):
        for name, each in value.items():
            yield f"{path}.{name}", True
            yield from fields(each, f"{path}.{name}")
    elif isinstance(value, list) and value:
        yield from fields(value[0], f"{path}[]")


async def answers(address: str) -> list[tuple[str, Any]]:
    """What commands print with --json, and their exit statuses, for a cluster of one member at `address`."""
    from copycat import CopycatReplica, Storage
    from copycat.coordination import DistributedLock

    told: list[tuple[str, Any]] = []

    async def ask(*arguments: str) -> None:
        status, printed = await asyncio.to_thread(say, *arguments, "--json")
        told.append((f"copycat {arguments[0]} ends with", status))
        for line in printed.splitlines():
            told.extend(fields(json.loads(line), f"copycat {arguments[0]} --json"))

    async with CopycatReplica("a", f"a={address}", storage=Storage("a")) as cc:
        await ask("status", address)
        await ask("member", "promote", "a", "--members", address)
        await ask("backup", address, "backup")
        lock = await cc.create("lock", DistributedLock)
        await lock.lock()
        for shell in ("put users ann 41", "get users ann", "resources", "locks", "delete users ann"):
            await ask(*shell.split(), "--members", address)
        await ask("export", address, "--output", "export.jsonl")
        await ask("import", "export.jsonl", address, "--merge")
        told += measured(cc.server)
    await ask("restore", "backup", "--id", "a", "--members", f"a={address}", "--data", "restored")
    await ask("repair", "a", "--to", "saved")
    return told


def measured(server: Any) -> Iterator[tuple[str, Any]]:
    """What monitoring goes by: metrics with their labels, and the names of problems."""
    for each in import_module("copycat.meter").Meter(server).read():
        yield f"metric copycat_{each.name}", sorted(getattr(each, "labels", ()))
    yield from ((f"problem {name}", True) for name in import_module("copycat.raft.server.status").KINDS)


def statuses() -> Iterator[tuple[str, Any]]:
    """How commands end that come to nothing."""
    yield "exit status: wrong usage", say("status")[0]
    yield "exit status: failed", say("inspect", "nowhere")[0]
    yield "exit status: interrupted", import_module("copycat.cli.main").INTERRUPTED
    yield "exit status: the disk failed", import_module("copycat.raft.server.storage.disk").EXIT_STATUS


def reports() -> Iterator[tuple[str, Any]]:
    """What commands print with --json that take long."""
    places = {
        "demo": "cli.demo.DemoReport",
        "chaos": "testing.chaos.run.Verdict",
        "simulate": "testing.simulator.Report",
    }
    for command, place in places.items():
        path, _, name = place.rpartition(".")
        for field in dataclasses.fields(getattr(import_module(f"copycat.{path}"), name)):
            yield f"copycat {command} --json.{field.name}", True


def facts(address: str) -> dict[str, Any]:
    """All of it, by name."""
    declared = [*numbers(), *defaults(), *errors(), *commands(), *statuses(), *reports()]
    return dict(declared + asyncio.run(answers(address)))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        found = facts(sys.argv[1])
        os.chdir(Path(directory).parent)
    sys.stdout.write(json.dumps(found))
