"""Loads earlier releases from the git history, beside the working tree, which is `HERE`.

    old = released(PREVIOUS_COMMIT)
    subprocess.Popen([sys.executable, "-m", "copycat", "server", ...], env=old.environment())
    OldClient = old.module("client").CopycatClient

In this process, each release is a package with its own name, and its imports are rewritten to use that name. The
previous release also runs in today's simulator: see SHARED and PORTED. Earlier releases run only their own code.
"""

import ast
import importlib
import marshal
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from hashlib import sha256
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import MAGIC_NUMBER, spec_from_file_location
from io import BytesIO
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

import pytest

from copycat.testing.processes import clean_environment
from tools.release import old_control
from tools.release.commits import PREVIOUS_COMMIT

ROOT: Final = Path(__file__).parents[2]
PACKAGE: Final = "copycat"
TRIALS: Final = "copycat_trials"

CACHE: Final = ROOT / "build" / "releases"
"""The extracted releases and their compiled code, which all workers and runs share."""

SHARED: Final = (
    "errors",
    "util.address",
    "io.transport.transport",
    "testing.simulator.cluster",
    "testing.simulator.disk",
    "testing.simulator.invariants",
    "testing.simulator.loop",
    "testing.simulator.network",
)
"""The current modules that the previous release uses instead of its own.

These are the errors, so that one release can catch those of another, and the simulator with its dependencies.
"""

PORTED: Final = "testing"
"""The package whose current source is loaded on top of the previous release, for today's simulator.

TRIALS is loaded in the same way, because it defines the resources that simulated clients use.
"""

FORMER: Final = {
    "builtin_resources": ("shipped", "replica"),
    "raft.protocol.value_codec": ("raft.protocol.operations",),
    "raft.server.checks.state_checks": ("raft.server.state_checks", "raft.server.state_hashes"),
}
"""The former names of modules that the tests import, newest first."""


class Release:
    """An earlier release, or the working tree.

    Attributes:
        source: The `src` folder, which is next to the release's `docs`.
        package: The name of the release's package in this process.
        is_ported: Whether the release gets the SHARED and PORTED modules of the working tree.
    """

    def __init__(self, source: Path, package: str, *, is_ported: bool = False) -> None:
        self.source = source
        self.package = package
        self.is_ported = is_ported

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
        return next((each for each in (name, *FORMER.get(name, ())) if self.has(each.replace(".", "/"))), name)

    def has(self, package: str) -> bool:
        """Return whether this release has the given package or module, such as "etcd" or "io/exact"."""
        place = self.source.joinpath(PACKAGE, package)
        return place.is_dir() or place.with_suffix(".py").is_file()


HERE: Final = Release(ROOT / "src", PACKAGE)


@cache
def released(commit: str) -> Release:
    """Return the release at this commit, whose files must not be changed. Skips the test without a history."""
    directory = CACHE / commit
    if not directory.is_dir():
        _extract(commit, directory)
    release = Release(directory / "src", f"{PACKAGE}_{commit}", is_ported=commit == PREVIOUS_COMMIT)
    for name in SHARED if release.is_ported else ():
        sys.modules[f"{release.package}.{name}"] = HERE.module(name)
    if release.is_ported and not release.has("raft/server/control"):
        sys.modules[f"{release.package}.raft.server.control"] = old_control
    sys.meta_path.insert(0, _Finder(release))
    return release


def _extract(commit: str, directory: Path) -> None:
    """Extract a commit into `directory`, which appears only when it is complete."""
    git = ["git", "-C", str(ROOT)]
    try:
        subprocess.run([*git, "cat-file", "-e", f"{commit}^{{commit}}"], capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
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
        if package not in (self._release.package, self._release.trials):
            return None
        is_trials = package == self._release.trials
        is_current = self._release.is_ported and (is_trials or rest[:1] == [PORTED])
        place = (HERE if is_current else self._release).source.joinpath(TRIALS if is_trials else PACKAGE, *rest)
        is_package = place.is_dir()
        file = place / "__init__.py" if is_package else place.with_suffix(".py")
        if not file.exists():
            return None
        return spec_from_file_location(
            name,
            file,
            loader=_Loader(name, str(file), self._release),  # type: ignore[arg-type]  # the stubs still require `load_module`
            submodule_search_locations=[] if is_package else None,
        )


class _Loader(SourceFileLoader):
    """Loads a module with rewritten imports. It bypasses `__pycache__`, whose code has the original imports."""

    def __init__(self, name: str, path: str, release: Release) -> None:
        super().__init__(name, path)
        self._release = release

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
        code: CodeType = compile(tree, path, "exec", dont_inherit=True)
        return code


@cache
def _translator_digest() -> bytes:
    """Return a hash of everything besides a module's own source that determines its compiled code."""
    return sha256(b"\0".join([MAGIC_NUMBER, bytes([sys.flags.optimize]), Path(__file__).read_bytes()])).digest()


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
        node.module = self._name(node.module or "")
        return node

    def visit_Call(self, node: ast.Call) -> ast.AST:
        """Rewrite the module names in lazy import tables."""
        if isinstance(node.func, ast.Name) and node.func.id in ("load_later", "lazy_module_getattr"):
            for each in ast.walk(node):
                if isinstance(each, ast.Constant) and isinstance(each.value, str):
                    each.value = self._name(each.value)
        return self.generic_visit(node)
