"""Tests that each fragment has a row, and that each simulated fragment keeps its invariant under each fault."""

import ast
from collections import Counter
from functools import cache
from random import Random

import pytest

from tests.fragments.inventory import FRAGMENTS, pages
from tests.fragments.rows import SameAs, Simulated, Tested
from tests.fragments.simulation import FAULTS, NO_FAULT, run_scenario
from tests.fragments.table import ROWS
from tests.support.repository import ROOT

SIMULATED = {row.key: row for row in ROWS if isinstance(row, Simulated)}
CELLS = [(key, fault) for key, row in SIMULATED.items() for fault in FAULTS if fault not in row.exempt]
WRONG = [
    pytest.param(key, text, fault, id=f"{key}-{number}")
    for key, row in SIMULATED.items()
    for number, (text, fault) in enumerate(row.wrong.items(), 1)
]
STEPS_IN_CI = 1
STEPS_AT_NIGHT = 8
STEPS_MAX = 40  # in the search for a step at which a wrong text fails


@cache
def count_steps(key, text, seed):
    return run_scenario(SIMULATED[key], text, seed=seed)


def inject_at_steps(key, text, fault, count, seed=0):
    """Run a fragment up to `count` times, with the fault at steps that are spread over the whole run."""
    total = count_steps(key, text, seed)
    offset = Random(f"{key} {fault} {seed}").random()
    for step in sorted({int((number + offset) * total / count) for number in range(count)}):
        try:
            run_scenario(SIMULATED[key], text, fault, step, seed)
        except Exception as error:
            error.add_note(f"invariant: {SIMULATED[key].invariant}; {fault} at step {step} of {total}, seed {seed}")
            raise


def test_each_fragment_has_one_row():
    keys = Counter(row.key for row in ROWS)

    assert [key for key in FRAGMENTS if key not in keys] == [], "add a row: see tests/fragments/rows.py"
    assert [key for key, count in keys.items() if key not in FRAGMENTS or count > 1] == []


def test_repeated_fragment_is_part_of_a_tested_fragment():
    tested = {row.key for row in ROWS if isinstance(row, Simulated | Tested)}
    for row in ROWS:
        if isinstance(row, SameAs):
            lines, others = (
                [line.strip() for line in FRAGMENTS[key].text.splitlines()] for key in (row.key, row.other)
            )
            assert row.other in tested
            assert "\n".join(lines) in "\n".join(others), row.key


@pytest.mark.slow
def test_named_tests_exist():
    @cache
    def functions_of(path):
        return {getattr(node, "name", None) for node in ast.parse((ROOT / path).read_text("utf-8")).body}

    for row in ROWS:
        if isinstance(row, Tested):
            assert row.tests, row.key
            for path, _, name in (test.partition("::") for test in row.tests):
                assert name in functions_of(path), f"{row.key} names {path}::{name}"


def test_page_warns_of_each_fault_that_its_fragment_is_spared():
    texts = {page.stem: " ".join(page.read_text("utf-8").split()) for page in pages()}
    for key, row in SIMULATED.items():
        for sentence in row.exempt.values():
            is_example = key.startswith("examples/")
            text = " ".join(FRAGMENTS[key].text.split()) if is_example else texts[key.split("/")[0].split("#")[0]]
            assert sentence in text, key


@pytest.mark.nightly_after(24)
@pytest.mark.long
@pytest.mark.parametrize("key", SIMULATED)
def test_fragment_keeps_its_invariant_beside_other_clients(key):
    assert count_steps(key, FRAGMENTS[key].text, 0) > 0


@pytest.mark.long
@pytest.mark.nightly_after(73)  # about one fault for each fragment
@pytest.mark.parametrize(("key", "fault"), CELLS)
def test_fragment_keeps_its_invariant_under_fault(key, fault):
    inject_at_steps(key, FRAGMENTS[key].text, fault, STEPS_IN_CI)


@pytest.mark.nightly
@pytest.mark.parametrize(("key", "fault"), CELLS)
def test_fragment_keeps_its_invariant_under_fault_at_many_steps(key, fault):
    inject_at_steps(key, FRAGMENTS[key].text, fault, STEPS_AT_NIGHT, seed=1)


@pytest.mark.long
@pytest.mark.parametrize(("key", "text", "fault"), WRONG)
@pytest.mark.nightly_after(2)
def test_wrong_fragment_breaks_the_invariant(key, text, fault):
    with pytest.raises(AssertionError):
        inject_at_steps(key, text, fault, 1 if fault == NO_FAULT else STEPS_MAX)
