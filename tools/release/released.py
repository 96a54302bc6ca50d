"""Loads earlier releases from the git history, beside the working tree, which is `HERE`.

    old = released("d370359")
    subprocess.Popen([sys.executable, "-m", "copycat", "server", ...], env=old.environment())
    OldClient = old.module("client").CopycatClient

In this process, each release is a package with its own name, and its imports are rewritten to use that name. SHARED,
PORTED and RENAMED list the other differences from the released code.
"""

import ast
import importlib
import marshal
import re
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from hashlib import sha256
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import MAGIC_NUMBER, find_spec, spec_from_file_location
from io import BytesIO
from operator import attrgetter
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

import pytest

from copycat.testing.processes import clean_environment
from tools.release.merged import MERGED, MOVED, NOW
from tools.site.public_names import PRIVATE_MEMBERS

ROOT: Final = Path(__file__).parents[2]
PACKAGE: Final = "copycat"
TRIALS: Final = "copycat_trials"

CACHE: Final = ROOT / "build" / "releases"
"""The extracted releases and their compiled code, which all workers and runs share."""

SHARED: Final = (
    "errors",
    "util.address",
    "util.holders",
    "io.transport.principal",
    "io.transport.transport",
    "raft.client.returning",
    "raft.protocol.raised",
    "raft.protocol.recorded",
    "testing.simulator.cluster",
    "testing.simulator.disk",
    "testing.simulator.invariants",
    "testing.simulator.loop",
    "testing.simulator.network",
)
"""The current modules that all releases in this process share.

These are the errors, so that one release can catch those of another, and the simulator with its dependencies.
"""

PORTED: Final = "testing"
"""The package whose current source is loaded on top of each release, so that releases run in today's simulator.

TRIALS is loaded in the same way, because it defines the resources that simulated clients use.
"""

FORMER: Final = {
    "raft.machine.context": "raft.machine.host",
    "builtin_resources": "shipped",
    "raft.server.leader_tasks": "raft.server.duties",
    "group": "coordination.group",
    "raft.core.recovering": "raft.core.passive",
    "raft.inquiry": "raft.inquiry.changes",
    "raft.protocol.codec": "raft.machine.codec",
    "cli.writers": "cli.workload",
    "raft.server.disk": "raft.server.disk_worker",
    "raft.server.machines": "raft.server.executors",
    "raft.server.state_checks": "raft.server.state_hashes",
    "util.lazy_import": "util.later",
}
"""The former names of modules that the simulator and the tests import."""

FORMER_NAMES: Final = {
    "coordination.scope": {"HeldScope": "Holding"},
    "raft.core.leader": {"Leader.successor": "heir"},
    "raft.core.passive": {"Recovering": "Passive"},
    "raft.machine.executor": {
        "LogExecutor": "Executor",
        "CommittedBlock": "Block",
        "LogExecutor.context": "clockwork",
        "LogExecutor.has_overdue_timers": "is_late",
    },
    "raft.machine.host": {"ReplicaContext": "Clockwork", "MachineHost": "Host"},
    "raft.protocol.operations": {"OperationFailure": "Failure"},
}
"""The former names of classes and attributes that the simulator and the tests use, by module."""

RENAMED: Final = {
    "ALONE": "STANDALONE_MEMBER",
    "Act": "AdminCommand",
    "AdministrationDone": "AdminCommandApplied",
    "Answers": "StatusByMember",
    "CheckDue": "StateCheckDue",
    "Configured": "ConfigurationCommitted",
    "Done": "DoneCallback",
    "EVERYTHING": "UNBOUNDED_RANGE_END",
    "End": "SessionEndReason",
    "Ended": "SessionTerminated",
    "Holders": "HolderTracker",
    "Kept": "KeepAlivesApplied",
    "NOT_ALLOWED": "NOT_ALLOWED_MESSAGE_PREFIX",
    "NoNews": "NothingToReport",
    "OWN": "CORE_LEVEL_NAME",
    "PRINCIPAL": "PRINCIPAL_SCOPE_KEY",
    "RECORDS": "COMMAND_RECORDING_MARKER",
    "RESULTS_TOGETHER_MAX": "SPLIT_RESULTS_BYTES_MAX",
    "Raised": "LevelsRaised",
    "Recorded": "Capability",
    "Refused": "BatchRefused",
    "Registered": "SessionRegistered",
    "Returning": "EphemeralRestorer",
    "SHIPPED": "BUILTIN_RESOURCES",
    "UNKNOWN_OPERATION": "UNKNOWN_OPERATION_ERROR_NAME",
    "_on_taken": "_on_consumed",
    "_tell_taken": "_report_consumed",
    "active_members": "voter_members",
    "ask_all": "fetch_cluster_status",
    "chain_acknowledged": "acknowledged_chain_values",
    "chain_duplicated": "duplicated_chained_put_count",
    "chain_lost": "lost_chained_put_count",
    "chain_unsure": "indeterminate_chain_values",
    "chunks_a_job": "chunks_per_job",
    "count_of": "count_indices",
    "counts_of": "accepted_argument_counts",
    "is_call": "is_argument_count_capability",
    "is_command": "is_command_capability",
    "keys_duplicated": "duplicated_key_count",
    "load_later": "lazy_module_getattr",
    "machines_for": "machine_factory",
    "machines_of": "state_machine_classes",
    "name_of_recorded": "recorded_command_name",
    "next_key": "next_key_number",
    "on_dial": "accept_connection",
    "principal_of": "principal_from_certificate",
    "reason_of": "connection_error_reason",
    "recorded_call": "argument_count_capability",
    "recorded_command": "command_capability",
    "return_pages": "release_free_pages",
    "to_add": "for_joining",
    "to_record": "capabilities_to_record",
    "uri_of": "principal_uri",
    "value_of": "value_for_key_number",
    **{f"_{name}_": name for names in PRIVATE_MEMBERS.values() for name in names.split()},  # only in 0.11
}
"""The current spelling of identifiers that released code shares with the simulator or the tests.

A release that is loaded into this process gets these spellings throughout. None of them is stored or sent.
"""


class Release:
    """An earlier release, or the working tree.

    Attributes:
        source: The `src` folder, which is next to the release's `docs`.
        package: The name of the release's package in this process.
    """

    def __init__(self, source: Path, package: str) -> None:
        self.source = source
        self.package = package

    def __str__(self) -> str:
        return self.package

    @property
    def trials(self) -> str:
        """The name of this release's copy of TRIALS."""
        return TRIALS + self.package.removeprefix(PACKAGE)

    def environment(self) -> dict[str, str]:
        """Return the environment for a subprocess in which `import copycat` loads this release."""
        return {**clean_environment(), "PYTHONPATH": str(self.source)}

    def module(self, name: str) -> Any:
        """Import a module by its current name, without "copycat.". Modules of TRIALS need their full name."""
        if name.startswith(f"{TRIALS}."):
            return importlib.import_module(f"{self.trials}{name.removeprefix(TRIALS)}")
        return importlib.import_module(f"{self.package}.{self.name_of(name)}")

    def name_of(self, name: str) -> str:
        """Return this release's name for the module that is now called `name`."""
        is_there = self.source.joinpath(PACKAGE, *name.split(".")).with_suffix(".py").exists()
        if not is_there and name in MOVED:
            return self.name_of(MOVED[name])
        return name if is_there else FORMER.get(name) or NOW.get(name, name)

    def has(self, package: str) -> bool:
        """Return whether this release has the given top-level package or module."""
        place = self.source.joinpath(PACKAGE, package)
        return place.is_dir() or place.with_suffix(".py").is_file()


HERE: Final = Release(ROOT / "src", PACKAGE)


@cache
def released(commit: str) -> Release:
    """Return the release at this commit, whose files must not be changed. Skips the test without a history."""
    directory = CACHE / commit
    if not directory.is_dir():
        _extract(commit, directory)
    release = Release(directory / "src", f"{PACKAGE}_{commit}")
    for name in SHARED:
        sys.modules[f"{release.package}.{name}"] = HERE.module(NOW.get(name, name))
    sys.meta_path.insert(0, _Finder(release))
    return release


def _extract(commit: str, directory: Path) -> None:
    """Extract a commit into `directory`, which appears only when it is complete."""
    git = ["git", "-C", str(ROOT)]
    try:
        subprocess.run([*git, "cat-file", "-e", f"{commit}^{{commit}}"], capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs the history: git fetch --unshallow")
    archive = subprocess.run([*git, "archive", commit, "src", "docs"], capture_output=True, check=True).stdout
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as temporary, tarfile.open(fileobj=BytesIO(archive)) as files:
        extracted = Path(temporary, commit)
        files.extractall(extracted, filter="data")
        try:
            extracted.rename(directory)
        except OSError:
            if not directory.is_dir():  # otherwise another worker was quicker
                raise


class _Finder(MetaPathFinder):
    """Finds the modules of a release under its package name in this process."""

    def __init__(self, release: Release) -> None:
        self._release = release

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        package, *rest = name.split(".")
        if package == self._release.trials:
            place = HERE.source.joinpath(TRIALS, *rest)
        elif package == self._release.package:
            source = HERE.source if rest[:1] == [PORTED] else self._release.source
            place = source.joinpath(PACKAGE, *rest)
        else:
            return None
        is_package = place.is_dir()
        file = place / "__init__.py" if is_package else place.with_suffix(".py")
        if not file.exists():
            parts = ".".join(rest) in MERGED
            return ModuleSpec(name, _MergedModuleLoader(self._release)) if parts else None
        return spec_from_file_location(
            name,
            file,
            loader=_Loader(name, str(file), self._release),
            submodule_search_locations=[] if is_package else None,
        )


class _MergedModuleLoader(Loader):
    """Emulates a merged module, by looking up each name in the separate modules of an earlier release."""

    def __init__(self, release: Release) -> None:
        self._release = release

    def exec_module(self, module: ModuleType) -> None:
        """Give the module a `__getattr__` that searches its parts."""
        name = module.__name__.partition(".")[2]

        def find(attribute: str) -> Any:
            for part in MERGED[name] if not attribute.startswith("__") else ():
                place = f"{self._release.package}.{self._release.name_of(part)}"
                if place != module.__name__ and (place in sys.modules or find_spec(place)):
                    found = getattr(importlib.import_module(place), attribute, None)
                    if found is not None:
                        return found
            raise AttributeError(f"{module.__name__} has no {attribute}")

        module.__getattr__ = find  # type: ignore[method-assign]  # a module may have one


class _Loader(SourceFileLoader):
    """Loads a module with rewritten imports. It bypasses `__pycache__`, whose code has the original imports."""

    def __init__(self, name: str, path: str, release: Release) -> None:
        super().__init__(name, path)
        self._release = release

    def exec_module(self, module: ModuleType) -> None:
        """Execute the module, and add the current names as aliases of the released names."""
        if module.__name__.partition(".")[2] in MERGED and not hasattr(module, "__path__"):
            _MergedModuleLoader(self._release).exec_module(module)
        super().exec_module(module)
        names = FORMER_NAMES.get(module.__name__.partition(".")[2], {})
        text = Path(self.path).read_text("utf-8") if names else ""
        for name, former in names.items():
            kind, _, attribute = name.partition(".")
            if attribute and re.search(rf"\b{former}\b", text):
                setattr(getattr(module, kind), attribute, property(attrgetter(former)))
            elif not hasattr(module, kind):
                setattr(module, kind, getattr(module, former))

    def get_code(self, fullname: str) -> CodeType:
        path = self.get_filename(fullname)
        source = self.get_data(path)
        key = sha256(b"\0".join([_translator_digest(), fullname.encode(), path.encode(), source])).hexdigest()
        cached = self._release.source.parent / "code" / key
        with suppress(FileNotFoundError):
            loaded: CodeType = marshal.loads(cached.read_bytes())
            return loaded
        code = self._translate(source, path)
        self.set_data(str(cached), marshal.dumps(code))  # atomically
        return code

    def _translate(self, source: bytes, path: str) -> CodeType:
        tree = _ImportRewriter(self._release).visit(ast.parse(source, path))
        if Path(path).is_relative_to(self._release.source):
            _respell(tree)
        code: CodeType = compile(tree, path, "exec", dont_inherit=True)
        return code


@cache
def _translator_digest() -> bytes:
    """Return a hash of everything besides a module's own source that determines its compiled code."""
    sources = [path.read_bytes() for path in (Path(__file__), Path(__file__).with_name("merged.py"))]
    return sha256(b"\0".join([MAGIC_NUMBER, bytes([sys.flags.optimize]), *sources])).digest()


def _respell(tree: ast.AST) -> None:
    """Give the identifiers in RENAMED their current spelling, also in `__slots__`."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):  # these aliases of 0.11 would replace the respelled members
            node.decorator_list = [each for each in node.decorator_list if "now_internal" not in ast.unparse(each)]
        for field in ("id", "attr", "name", "arg"):
            if (name := getattr(node, field, None)) in RENAMED:
                setattr(node, field, RENAMED[name])
        if isinstance(node, ast.Assign) and getattr(node.targets[0], "id", "") == "__slots__":
            for slot in getattr(node.value, "elts", ()):
                if isinstance(slot, ast.Constant) and isinstance(slot.value, str):
                    slot.value = RENAMED.get(slot.value, slot.value)


class _ImportRewriter(ast.NodeTransformer):
    """Redirects imports from PACKAGE to the release's package."""

    def __init__(self, release: Release) -> None:
        self._release = release

    def _name(self, name: str) -> str:
        first, dot, rest = name.partition(".")
        if first == TRIALS:
            return f"{self._release.trials}{dot}{rest}"
        return f"{self._release.package}{dot}{self._release.name_of(rest)}" if first == PACKAGE else name

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.ImportFrom:
        module = node.module or ""
        first = f"{module.removeprefix(f'{PACKAGE}.')}.{node.names[0].name}"
        if first in MOVED:  # as in `from copycat.raft.server.checks import state_checks`
            module = f"{PACKAGE}.{self._release.name_of(first).rpartition('.')[0]}"
        node.module = self._name(module)
        return node

    def visit_Call(self, node: ast.Call) -> ast.AST:
        """Rewrite the module names in lazy import tables, and the `context` keyword of `LogExecutor`."""
        if isinstance(node.func, ast.Name) and node.func.id in ("load_later", "lazy_module_getattr"):
            for each in ast.walk(node):
                if isinstance(each, ast.Constant) and isinstance(each.value, str):
                    each.value = self._name(each.value)
        if isinstance(node.func, ast.Name) and node.func.id == "LogExecutor":
            executor = self._release.source.joinpath(PACKAGE, "raft", "machine", "executor.py").read_text("utf-8")
            for argument in node.keywords if "class LogExecutor" not in executor else ():
                argument.arg = "clockwork" if argument.arg == "context" else argument.arg
        return self.generic_visit(node)
