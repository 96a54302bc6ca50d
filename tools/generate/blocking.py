"""Writes the classes of copycat.blocking from those that are awaited: `make fix`. A test fails while they are stale.

A method keeps its name, its parameters and what it says; `Future[X]` becomes X, and how it waits follows from that.
Those that call a function of the caller's, `update` and `run`, keep their bodies instead, without `await`, and so call
it on the caller's thread.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from inspect import cleandoc
from pathlib import Path
from textwrap import dedent, indent

from tools.generate.blocking_docstrings import CLASSES, without_await

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "src" / "copycat"

MODULES = {
    "resource": {"update_entry": "resource/entries.py", "Resource": "resource/resource.py"},
    "collections": {
        "DistributedMap": "collections/map.py",
        "DistributedSet": "collections/set.py",
    },
    "cache": {"DistributedCache": "collections/cache.py"},
    "atomic": {"DistributedAtomicValue": "atomic/value.py", "DistributedCounter": "atomic/counter.py"},
    "claims": {
        "DistributedLock": "coordination/lock.py",
        "DistributedLocks": "coordination/locks.py",
        "DistributedLeaderElection": "coordination/election.py",
        "DistributedReadWriteLock": "coordination/read_write.py",
        "DistributedSemaphore": "coordination/semaphore.py",
    },
    "coordination": {
        "DistributedGroup": "group.py",
        "DistributedQueue": "coordination/queue.py",
        "DistributedTopic": "coordination/topic.py",
    },
    "access": {"Access": "access.py"},
    "handle": {"Copycat": "handle.py", "open": "opening.py"},
}
"""What each module of copycat.blocking has, and where that is written."""

FORMER = {"coordination": "claims"}
"""Where else programs may look for the classes of a module, since earlier releases had them there."""

FACES = {"Access": "Wrapper", "Copycat": "BlockingCopycatBase", "Resource": "ResourceWrapper"}
"""What is written by hand of these. The others are Resources."""

BY_HAND = {"Copycat.open", "Copycat.close", "Copycat.access", "Copycat.transaction", "DistributedGroup.close"}
AUTHORS = {
    *("Resource.machine_class", "Resource.command", "Resource.query", "Resource.on_event", "Resource.subscription"),
    *("Resource.session", "Resource.default_timeout", "Resource.is_closed", "Resource.check_open"),
    *("Resource.submit", "Resource.decode", "Resource.decode_key"),
}
"""For those who write resources: what they write is awaited, and `waits` goes in front of it."""

STARTS = {
    "DistributedCache",
    "DistributedMap",
    "DistributedSet",
    "DistributedAtomicValue",
    "DistributedCounter",
    "DistributedQueue",
    "DistributedTopic",
}
"""Have `start`. Many at a time are what their operations are for; a claim that no thread waits for is given up."""

WAYS = {
    "AsyncIterator": ("Iterator[{}]", "iterate"),
    "HeldScope": ("BlockingScope[{}]", "hold"),
    "HeldTogether": ("BlockingMultiScope[{}]", "hold_several"),
    "Listener": ("Listener[{}]", "listen"),
    "Listing": ("Iterator[{}]", "iterate"),
    "MapMirror": ("MapMirror[{}]", "mirror"),
    "MapWatch": ("MapWatch[{}]", "watch"),
    "S": ("MachineHandle", "wrap_handle"),
    "Self": ("Self", "copy_wrapping"),
    "SetMirror": ("SetMirror[{}]", "mirror"),
    "SetWatch": ("SetWatch[{}]", "watch_set"),
    "Team": ("Team[{}]", "join"),
    "ValueMirror": ("ValueMirror[{}]", "mirror"),
}
"""By what a method brings: what that is without await, and the method of a wrapper that brings it. Others wait."""

OWN_WAYS = {
    **dict.fromkeys(("Copycat.create", "Copycat.get"), "wrap_handle"),
    **dict.fromkeys(("Copycat.exists", "Copycat.delete", "Copycat.paths", "Resource.delete"), "call"),
    "DistributedLeaderElection.on_election": "listen_and_wait",
    "DistributedQueue.run": "run_on_threads",
    **dict.fromkeys(("DistributedLock.guard", "DistributedLocks.guard", "DistributedLeaderElection.guard"), "at once"),
    **dict.fromkeys(("DistributedCounter.wait_for", "DistributedAtomicValue.wait_for"), "wait"),
}

PLACES = {
    "call_user_function": "copycat.blocking.callbacks",
    "check_function": "copycat.blocking.callbacks",
    "CallbackGuard": "copycat.blocking.callbacks",
    "BlockingScope": "copycat.blocking.holding",
    "BlockingMultiScope": "copycat.blocking.holding",
    "Iterator": "collections.abc",
    "Listener": "copycat.blocking.callbacks",
    "MachineHandle": "copycat.blocking.copycat",
    **dict.fromkeys(("MapMirror", "SetMirror", "ValueMirror"), "copycat.blocking.mirroring"),
    "MapWatch": "copycat.blocking.iteration",
    "SetWatch": "copycat.blocking.iteration",
    "opening": "copycat",
    "Pending": "copycat.blocking.bridge",
    "Resource": "copycat.blocking.resource",
    "let_others_go_first": "copycat.blocking.holding",
    "Team": "copycat.blocking.team",
    "update_entry": "copycat.blocking.resource",
    "UpdateLock": "copycat.blocking.wrapper",
    **dict.fromkeys(("Wrapper", "ResourceWrapper", "NonWaitingCalls"), "copycat.blocking.wrapper"),
    **dict.fromkeys(("BlockingCopycatBase", "R", "to_async_class"), "copycat.blocking.copycat"),
}
"""Where names are from that are not what they are in the sources."""

WIDTH = 112  # of the docstring of a method

Function = ast.FunctionDef | ast.AsyncFunctionDef


def module(name: str) -> str:
    """The text of a module of copycat.blocking."""
    places: dict[str, str] = {}
    for_checkers: dict[str, str] = {}
    written: list[str] = []
    packages = {path: path.removesuffix(".py").partition("/")[0] for path in MODULES[name].values()}
    for thing, path in MODULES[name].items():
        text = (SOURCE / path).read_text(encoding="utf-8")
        source = ast.parse(text)
        places |= names_at(source.body, f"copycat.{path.removesuffix('.py').replace('/', '.')}")
        guarded = names_at([each for node in source.body if isinstance(node, ast.If) for each in node.body], "")
        if thing == "open":  # its module postpones these imports, which this one has no reason to do
            places |= guarded
        else:
            for_checkers |= guarded
        found = next(each for each in source.body if getattr(each, "name", "") == thing)
        if isinstance(found, ast.ClassDef):
            written += class_pair(found, text, packages[path])
        elif isinstance(found, Function):
            written.append(opening(found) if thing == "open" else carried_over(found, text))
    places |= {**PLACES, **dict.fromkeys(packages.values(), "copycat")}
    imports = [f"from {place} import {each}" for each, place in places.items() if each not in MODULES[name]]
    named = [f"    from {place} import {each}" for each, place in for_checkers.items() if each in "".join(written)]
    if named:
        imports += ["from typing import TYPE_CHECKING", "if TYPE_CHECKING:", *named]
    if name in FORMER:
        moved = dict.fromkeys(MODULES[FORMER[name]], f"copycat.blocking.{FORMER[name]}")
        imports += ["from typing import TYPE_CHECKING", "from copycat.util.lazy_import import lazy_module_getattr"]
        written.append(
            f"if not TYPE_CHECKING:  # they have moved\n    __getattr__ = lazy_module_getattr(__name__, {moved})"
        )
    package = next(iter(packages.values()))
    head = f'"""copycat.{package} without await. `make fix` writes this: see tools/generate/blocking.py."""'
    return tidy("\n".join([head, *imports, *written]))


def package() -> str:
    """The text of copycat.blocking itself: the resources are those of MODULES, and the rest stays."""
    source = ast.parse((SOURCE / "blocking" / "__init__.py").read_text(encoding="utf-8"))
    for_checkers = next(node for node in source.body if isinstance(node, ast.If)).body
    imports = {
        node.module: [each.name for each in node.names] for node in for_checkers if isinstance(node, ast.ImportFrom)
    }
    for name, things in MODULES.items():
        if resources := [each for each in things if each.startswith("Distributed")]:
            imports[f"copycat.blocking.{name}"] = resources
    lines = [f"    from {place} import {', '.join(names)}" for place, names in imports.items()]
    places = dict(sorted((each, place) for place, names in imports.items() for each in names))
    parts = [
        f'"""{ast.get_docstring(source, clean=False)}"""',
        "from typing import TYPE_CHECKING",
        "from copycat.util.lazy_import import lazy_module_getattr",
        "if TYPE_CHECKING:",
        *lines,
        "else:  # a program loads what it uses",
        f"    __getattr__ = lazy_module_getattr(__name__, {places})",
        "    # A child that is forked while a thread loads this would wait forever, and no hook guards that yet.",
        '    __getattr__("open")',
        f"__all__ = {list(places)}",
        "def __dir__() -> list[str]:\n    return __all__",
    ]
    return tidy("\n".join(parts))


def names_at(body: list[ast.stmt], path: str) -> dict[str, str]:
    """Where the names at the top of a source are from."""
    places: dict[str, str] = {}
    for node in body:
        match node:
            case ast.ImportFrom(module=str(place), names=names):
                places |= {each.name: place for each in names}
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name):
                places[name] = path
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                places[name] = path
    return places


def tidy(text: str) -> str:
    """As `make lint` wants it, and without the imports that nothing uses."""
    check = ["check", "--quiet", "--fix-only"]
    for command in ([*check, "--select=F401"], [*check, "--select=I"], ["format", "--quiet"]):
        ruff = [sys.executable, "-m", "ruff", *command, "--stdin-filename=src/copycat/blocking/new.py", "-"]
        text = subprocess.run(ruff, cwd=ROOT, input=text, capture_output=True, text=True, check=True).stdout
    return text


# -- classes -----------------------------------------------------------------------------------------------------------


def class_pair(source: ast.ClassDef, text: str, module: str) -> Iterator[str]:
    """A class that waits; before it the one that its `start` is, if it has that.

    Args:
        text: of the file.
    """
    name = source.name
    types = "".join(
        ast.unparse(each).removeprefix("Generic") for each in source.bases if "Generic" in ast.unparse(each)
    )
    generic = f", Generic{types}" if types else ""
    behind = f"_awaited: {module}.{name}{types}"
    methods = [
        each
        for each in source.body
        if isinstance(each, Function) and each.name[0] != "_" and f"{name}.{each.name}" not in BY_HAND | AUTHORS
    ]
    body = [quoted(CLASSES.get(name) or ast.get_docstring(source), WIDTH + 4), behind]
    body += [waiting(each, text, OWN_WAYS.get(f"{name}.{each.name}") or simple_way(each, source)) for each in methods]
    if name in STARTS:
        head = f'"""Operations of a {name} that are started, and not waited for."""\n{behind}'
        started = [starting(each) for each in methods if is_started(each)]
        yield f"class Start{name}(NonWaitingCalls{generic}):\n{indented(head, *started)}"
        doc = "The operations, not waited for: each gives a Pending. The order of calls is that of effect."
        start = f"return Start{name}(self._awaited, self._bridge)"
        body.append(f"@property\ndef start(self) -> Start{name}{types}:\n{indented(quoted(doc), start)}")
    base = FACES.get(name, f"Resource{generic}, of={module}.{name}")
    yield f"class {name}({base}):\n{indented(*body)}"


def waiting(method: Function, text: str, own_way: str | None) -> str:
    """A method that waits for what the other brings."""
    if own_way is None and isinstance(method, ast.AsyncFunctionDef) and "Callable" in ast.unparse(method.args):
        return carried_over(method, text)
    kind, _, inner = brought(method).partition("[")
    result, way = WAYS.get(kind, (brought(method), "wait"))
    head = signature(method, result.format(inner[:-1]))
    if "overload" in decorators(method):
        return f"{head} ..."
    call = [f"self._awaited.{method.name}", *passed_on(method)]
    if own_way == "wrap_handle":
        call.insert(0, "resource")
    elif way == "mirror":
        call.insert(0, kind)
    body = f"self._{own_way or way}({', '.join(call)})"
    if own_way == "at once":
        body = f"{call[0]}({', '.join(call[1:])})"
    elif "property" in decorators(method):
        body = call[0]
    return f"{head}\n{indented(quoted(ast.get_docstring(method)), f'return {body}')}"


def simple_way(method: Function, owner: ast.ClassDef) -> str | None:
    """The way of a method that any thread may run; None for others.

    Such a one returns a command or a query, and changes nothing in its handle. Commands of claims change what is held.
    """
    nodes = list(ast.walk(method))
    if not is_started(method) or any(
        isinstance(getattr(each, "ctx", None), ast.Store | ast.Del)
        and not isinstance(each, ast.Name | ast.Tuple | ast.Starred)
        for each in nodes
    ):
        return None
    allowed = {"self.query", "self.command"} if owner.name in STARTS else {"self.query"}
    others = {f"self.{each.name}": each for each in owner.body if isinstance(each, Function) and each is not method}
    inner = {node for each in nodes[1:] if isinstance(each, Function) for node in ast.walk(each)}
    returned = [each.value for each in nodes if isinstance(each, ast.Return) and each not in inner]
    called = {ast.unparse(each.func) if isinstance(each, ast.Call) else "" for each in returned} - allowed
    return "call" if all(each in others and simple_way(others[each], owner) for each in called) else None


def starting(method: Function) -> str:
    """A method that starts the operation."""
    head = signature(method, f"Pending[{brought(method)}]")
    if "overload" in decorators(method):
        return f"{head} ..."
    doc = (ast.get_docstring(method) or "").partition("\n\n")[0]
    call = ", ".join([f"self._awaited.{method.name}", *passed_on(method)])
    return f"{head}\n{indented(quoted(doc), f'return self._start({call})')}"


def is_started(method: Function) -> bool:
    """Whether a method starts an operation when it is called."""
    return isinstance(method, ast.FunctionDef) and ast.unparse(method.returns or ast.Name("")).startswith("Future[")


def opening(function: Function) -> str:
    """`open`."""
    call = ", ".join(["opening.open", *passed_on(function)])
    doc = quoted(ast.get_docstring(function))
    return f"{signature(function, 'Copycat')}\n{indented(doc, f'return Copycat._open({call})')}"


# -- functions ---------------------------------------------------------------------------------------------------------


def decorators(method: Function) -> list[str]:
    return [ast.unparse(each) for each in method.decorator_list]


def brought(method: Function) -> str:
    """What the caller has when it was awaited."""
    match method.returns:
        case ast.Subscript(value=ast.Name(id="Future" | "HandoverFuture"), slice=inner):
            return ast.unparse(inner)
        case None:
            raise ValueError(f"{method.name} does not say what it returns")
        case result:
            return ast.unparse(result)


def signature(method: Function, result: str) -> str:
    """All up to the colon, decorators included."""
    returns = ast.parse(result, mode="eval").body
    head = ast.FunctionDef(method.name, method.args, [ast.Pass()], method.decorator_list, returns, lineno=0)
    return without_awaitables(ast.unparse(head).removesuffix("\n    pass"))


def without_awaitables(text: str) -> str:
    """What functions of the caller's return, where nothing is awaited."""
    return re.sub(r"Awaitable\[((?:[^][]|\[[^][]*\])*)\]", r"\1", text)


def passed_on(method: Function) -> Iterator[str]:
    """The arguments, as the other takes them. A resource is the class behind the one of copycat.blocking."""
    for each in (*method.args.posonlyargs, *method.args.args):
        if each.arg != "self":
            yield "to_async_class(resource)" if each.arg == "resource" else each.arg
    yield from (f"{each.arg}={each.arg}" for each in method.args.kwonlyargs)


def quoted(doc: str | None, width: int = WIDTH) -> str:
    """A docstring that does not speak of what must be awaited."""
    text = without_await(cleandoc(doc or ""), width)
    return f'"""{text}\n"""' if "\n" in text else f'"""{text}"""'


def indented(*lines: str) -> str:
    return indent("\n".join(lines), "    ")


def carried_over(function: Function, text: str) -> str:
    """The function itself, without `await`.

    Args:
        text: of its file.
    """
    own = dedent(ast.get_source_segment(text, function, padded=True) or "")
    doc = ast.get_docstring(ast.parse(own).body[0], clean=False)  # type: ignore[arg-type]  # a function
    own = own.replace(f'"""{doc}"""', indented(quoted(doc)).lstrip())
    return re.sub(r"\b(async|await) ", "", without_awaitables(own))


def main() -> None:
    (SOURCE / "blocking" / "__init__.py").write_text(package(), encoding="utf-8")
    for name in MODULES:
        (SOURCE / "blocking" / f"{name}.py").write_text(module(name), encoding="utf-8")


if __name__ == "__main__":
    main()
