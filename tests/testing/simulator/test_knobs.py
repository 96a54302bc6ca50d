"""Tests of knobs: internal constants that a seed overrides during a run, and that are restored afterwards."""

import ast
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

import copycat
from copycat_trials.seeds.knobs import KNOBS, Knob, override_knobs, parse_knobs
from copycat_trials.seeds.run import Settings
from copycat_trials.seeds.script import Script, ScriptError, parse
from copycat_trials.seeds.settings import GENERAL_FAULTS

PACKAGE = Path(copycat.__file__).parent


@cache
def sources() -> dict[str, str]:
    paths = PACKAGE.rglob("*.py")
    return {".".join(path.relative_to(PACKAGE).with_suffix("").parts): path.read_text("utf-8") for path in paths}


@pytest.mark.long
@pytest.mark.parametrize("knob", KNOBS.values(), ids=KNOBS)
def test_knob_lists_every_module_that_imports_its_constant(knob: Knob) -> None:
    trees = {name: ast.parse(text) for name, text in sources().items() if knob.constant in text}
    importers = {
        name
        for name, tree in trees.items()
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        and node.module == f"copycat.{knob.modules[0]}"
        and knob.constant in [alias.name for alias in node.names]
    }
    functions = [node for name in knob.modules for node in ast.walk(trees[name]) if isinstance(node, ast.FunctionDef)]
    functions += [node for name in knob.modules for node in ast.walk(trees[name]) if type(node) is ast.AsyncFunctionDef]
    read = {getattr(node, "id", "") for function in functions for line in function.body for node in ast.walk(line)}

    assert importers == set(knob.modules[1:])
    assert knob.constant in read
    assert knob.minimum < knob.default


def test_knob_defaults_are_restored_after_a_failing_run() -> None:
    defaults = [knob.default for knob in KNOBS.values()]

    def run() -> None:
        with override_knobs(f"{name}={knob.minimum}" for name, knob in KNOBS.items()):
            assert [knob.default for knob in KNOBS.values()] == [knob.minimum for knob in KNOBS.values()]
            raise KeyError

    with pytest.raises(KeyError):
        run()
    assert [knob.default for knob in KNOBS.values()] == defaults


@pytest.mark.slow
def test_seeds_draw_default_minimal_and_intermediate_values_for_every_knob() -> None:
    drawn = [parse_knobs(Settings.of_seed(seed).knobs) for seed in range(200)]

    for name, knob in KNOBS.items():
        values = [each[name] for each in drawn if name in each]
        assert 0 < len(values) < len(drawn), name
        assert min(values) < 1.1 * knob.minimum < max(values), name


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 49_000_000])
def test_a_tenth_of_200_seeds_enable_each_general_fault_on_enough_members(first):
    drawn = [Settings.of_seed(seed) for seed in range(first, first + 200)]

    for name in GENERAL_FAULTS:
        assert sum(name in each.faults and each.members >= 3 for each in drawn) >= 20, name


def test_knobs_and_intervals_round_trip_through_a_script() -> None:
    settings = replace(Settings(), knobs=("passes=1", "scan-seconds=1e-05"), step_seconds=0.002, backup_interval=1.0)

    assert parse(str(Script(seed=1, seconds=5, settings=settings))).settings == settings


@pytest.mark.parametrize(
    ("knob", "why"),
    [
        ("volume=11", "there is no knob volume"),
        ("passes=0", "knob passes takes a number from 1 to 3, not '0'"),
        ("passes=1.5", "knob passes takes a number"),
        ("passes", "knob passes takes a number"),
    ],
)
def test_script_with_an_invalid_knob_is_rejected(knob: str, why: str) -> None:
    with pytest.raises(ScriptError, match=why):
        parse(f"copycat-simulation/1\nknobs {knob}\n")
