"""Mutation testing: make one small change to a package, and check whether the package's tests fail.

The changes come from Cosmic Ray's operators, plus an operator that deletes a statement. Cosmic Ray's own runner tests
*all* mutants sequentially, and edits the source in place. This program tests a seeded sample in copies of the tree,
which takes minutes and leaves the working tree untouched. It first draws a location and then a change at that location.
Otherwise the twelve replacements for a `+` would crowd out the single way to delete an assignment.

A mutant survives if no test fails. For each survivor, consider what a user would see if the change were real:

- A difference: a test is missing. Write it, and run the same seed again.
- Never any difference: the mutant is equivalent to the code.
- No difference, because the line is unnecessary: remove the line.
"""

import argparse
import difflib
import os
import queue
import random
import re
import resource
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import parso
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator, operator_names

ROOT = Path(__file__).resolve().parents[2]
SETTINGS = tomllib.loads(Path(__file__).with_name("mutation.toml").read_text(encoding="utf-8"))
MEMORY_BYTES_MAX = 4 << 30  # a mutant that allocates without bound fails, instead of exhausting the machine
# Exclude operators that need arguments, and those that swap `is` and `==`, which are equivalent for small integers and
# classes.
EXCLUDED_OPERATORS = re.compile(r"Variable|.*_(Eq|NotEq|Lt|LtE|Gt|GtE)_Is(Not)?$|.*_(Is_Eq|IsNot_NotEq)$")


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """A version of one source file that contains a single change."""

    path: Path  # relative to the repository root
    line: int
    code: str
    diff: str


class DeleteStatement:
    """A mutation operator with Cosmic Ray's interface, which replaces a statement in a function with `pass`.

    Assignments to local variables are skipped, because any test would detect their removal.
    """

    def mutation_positions(self, node: Any) -> Iterator[tuple[Any, Any]]:
        if node.type == "simple_stmt" and find_ancestor(node, "funcdef") is not None:
            statement = node.children[0]
            names = statement.type == "expr_stmt" and statement.children[0].type == "name"
            if statement.type in ("expr_stmt", "atom_expr", "return_stmt", "raise_stmt", "del_stmt") and not names:
                yield statement.start_pos, statement.end_pos

    def mutate(self, node: Any, index: int) -> Any:
        node.children[0] = parso.parse(node.children[0].get_first_leaf().prefix + "pass")
        return node


def operators() -> dict[str, Any]:
    """Return the enabled mutation operators, by name."""
    known = {name.partition("/")[2]: name for name in operator_names()}
    made = {short: get_operator(name)() for short, name in known.items() if not EXCLUDED_OPERATORS.match(short)}
    return {**made, "LeaveOut": DeleteStatement()}


def find_ancestor(node: Any, *types: str) -> Any:
    """Return the nearest ancestor of `node` whose type is in `types`, or None if there is none."""
    node = node.parent
    while node is not None and node.type not in types:
        node = node.parent
    return node


def is_irrelevant_to_behaviour(leaf: Any) -> bool:
    """Return whether a change at `leaf` would affect only an annotation, a declaration, a message or a log call."""
    if (
        find_ancestor(leaf, "annassign", "tfpdef") is not None
        or find_ancestor(leaf, "fstring", "decorator") is not None
    ):
        annotated = find_ancestor(leaf, "annassign")
        value = annotated.children[3] if annotated is not None and len(annotated.children) > 3 else None
        return value is None or not value.start_pos <= leaf.start_pos < value.end_pos
    around = find_ancestor(leaf, "funcdef", "classdef")
    in_head = around is not None and leaf.start_pos < around.children[-1].start_pos
    if in_head and (around.type == "classdef" or find_ancestor(leaf, "param") is None):
        return True  # a base or keyword of a class, or a return annotation
    condition = find_ancestor(leaf, "if_stmt")
    if condition is not None and condition.children[1].get_code().strip() == "TYPE_CHECKING":
        return True
    statement = leaf if leaf.type == "simple_stmt" else find_ancestor(leaf, "simple_stmt")
    return statement is not None and statement.get_code(include_prefix=False).startswith(("logger.", '"""'))


def mutation_sites(package: Path) -> dict[tuple[Path, Any, str], list[tuple[str, int]]]:
    """Find all possible mutations in a package.

    Returns:
        A dict that maps (file, position, operator family) to a list of (operator name, occurrence number).
    """
    found: dict[tuple[Path, Any, str], list[tuple[str, int]]] = defaultdict(list)
    named = operators()
    for path in sorted((ROOT / package).rglob("*.py")):
        tree = parso.parse(path.read_text(encoding="utf-8"))
        seen: dict[str, int] = defaultdict(int)
        for node in walk_preorder(tree):
            for name, operator in named.items():
                for start, _ in operator.mutation_positions(node):
                    if not is_irrelevant_to_behaviour(tree.get_leaf_for_position(start, include_prefixes=True)):
                        found[path.relative_to(ROOT), start, name.partition("_")[0]].append((name, seen[name]))
                    seen[name] += 1
    return found


def walk_preorder(node: Any) -> Iterator[Any]:
    """Yield the nodes of a tree in pre-order, which is the order in which Cosmic Ray numbers occurrences."""
    yield node
    for child in getattr(node, "children", []):
        yield from walk_preorder(child)


def sample_mutants(package: Path, seed: int, count: int) -> Iterator[Mutant]:
    """Yield up to `count` random mutants of a package, each at a different mutation site."""
    rng = random.Random(f"{package.as_posix()} {seed}")
    possible = mutation_sites(package)
    places = list(possible)
    rng.shuffle(places)
    named = operators()
    made = 0
    for place in places:
        path, (line, _), _ = place
        name, occurrence = rng.choice(possible[place])
        text = (ROOT / path).read_text(encoding="utf-8")
        code = mutate_code(text, named[name], occurrence)
        if code is None or code == text or not compiles(code):
            continue
        lines = difflib.unified_diff(text.splitlines(), code.splitlines(), lineterm="", n=0)
        yield Mutant(
            path=path,
            line=line,
            code=code,
            diff="\n".join(f"    {text}" for text in lines if not text.startswith(("---", "+++", "@@"))),
        )
        made += 1
        if made == count:
            return


def compiles(code: str) -> bool:
    try:
        compile(code, "mutant", "exec")
    except SyntaxError, ValueError:
        return False
    return True


class MutantRunner:
    """Runs one package's tests against mutants, in temporary copies of the source tree."""

    def __init__(self, package: dict[str, Any], directory: Path, workers: int) -> None:
        tests = sorted(
            ROOT.joinpath(package["tests"]).rglob("test_*.py"), key=lambda path: (path.name in package["last"], path)
        )
        self._tests = [path.relative_to(ROOT).as_posix() for path in tests]
        self._copies: queue.Queue[Path] = queue.Queue()
        first = directory / "0"
        for name in ("src", "tests", "tools"):
            shutil.copytree(ROOT / name, first / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy2(ROOT / "pyproject.toml", first)
        began = time.monotonic()
        if (output := self._run_tests(first, None, write_bytecode=True)) is not None:
            sys.exit(f"the tests fail without any mutant:\n{output}")
        self.baseline_seconds = time.monotonic() - began
        self._copies.put(first)
        for number in range(1, workers):
            shutil.copytree(first, directory / str(number))
            self._copies.put(directory / str(number))

    def run_mutant(self, mutant: Mutant) -> str:
        """Run the tests against a mutant, and return "survived", "killed" or "timeout", which counts as killed."""
        copy = self._copies.get()
        target = copy / mutant.path
        original = target.read_bytes()
        times = target.stat()
        try:
            target.write_text(mutant.code, encoding="utf-8")
            output = self._run_tests(copy, self.baseline_seconds * 4 + 60)
        except subprocess.TimeoutExpired:
            return "timeout"
        finally:
            target.write_bytes(original)
            os.utime(target, ns=(times.st_atime_ns, times.st_mtime_ns))  # makes the cached bytecode valid again
            self._copies.put(copy)
        return "survived" if output is None else "timeout" if "Timeout (>" in output else "killed"

    def _run_tests(self, copy: Path, timeout_s: float | None, *, write_bytecode: bool = False) -> str | None:
        """Run the tests in a copy of the tree. Return None if they pass, and their output otherwise."""
        # Examples that Hypothesis saved for one mutant must not help to kill the next.
        shutil.rmtree(copy / ".hypothesis", ignore_errors=True)
        flags = ["-x", "-q", "-p", "no:cacheprovider", "--hypothesis-seed=0", f"--timeout={SETTINGS['test_timeout_s']}"]
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *flags, *self._tests],
            cwd=copy,
            env={**os.environ, "PYTHONPATH": "src", "PYTHONDONTWRITEBYTECODE": "" if write_bytecode else "1"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        return None if done.returncode == 0 else done.stdout + done.stderr


def check_package(name: str, seed: int, count: int, workers: int) -> bool:
    """Test a sample of one package's mutants, print the results, and return whether enough mutants were killed."""
    package = SETTINGS["packages"][name]
    mutants = list(sample_mutants(Path(package["source"]), seed, count))
    with tempfile.TemporaryDirectory(prefix="mutants-") as directory, ThreadPoolExecutor(workers) as pool:
        trial = MutantRunner(package, Path(directory), workers)
        print(f"{name}: {len(mutants)} mutants, seed {seed}; the tests take {trial.baseline_seconds:.0f} s", flush=True)
        counts = {"killed": 0, "timeout": 0, "survived": 0}
        for mutant, verdict in zip(mutants, pool.map(trial.run_mutant, mutants), strict=True):
            counts[verdict] += 1
            if verdict == "survived":
                print(f"  survived: {mutant.path}:{mutant.line}\n{mutant.diff}", flush=True)
    percent = 100 * (counts["killed"] + counts["timeout"]) / len(mutants)
    print(
        f"{name}: {percent:.0f} % killed: {counts['killed']} by a failing test, {counts['timeout']} by a timeout; "
        f"{counts['survived']} survived; seed {seed}",
        flush=True,
    )
    return percent >= float(SETTINGS["killed_percent_min"])


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="make mutants", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10_000), help="the seed that selects the sample")
    parser.add_argument("--count", type=int, default=SETTINGS["count"], help="the number of mutants per package")
    parser.add_argument("--package", choices=SETTINGS["packages"], help="test only this package")
    parser.add_argument(
        "--workers", type=int, default=os.cpu_count() or 1, help="the number of mutants to test in parallel"
    )
    chosen = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, hard))
    packages = [chosen.package] if chosen.package else list(SETTINGS["packages"])
    enough = [check_package(package, chosen.seed, chosen.count, chosen.workers) for package in packages]
    return 0 if all(enough) else 1


if __name__ == "__main__":
    sys.exit(main())
