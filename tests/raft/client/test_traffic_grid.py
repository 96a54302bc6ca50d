"""Tests that a client keeps up with steady mixes of calls, beside watches, mirrors, listeners and faults."""

import pytest

from tests.raft.client.traffic_grid import Cell, choose_cells, choose_cells_of_each_row, run_cell

SEED = 0

# Cheap cells in which a client falls behind if it repeats reads one by one, or if waiting updates leave their queue.
SENSITIVE_CELLS = [
    Cell("reads", "mirror", "default", "leader", 20, "election"),
    Cell("updates", "listener", "default", "leader", 20, "election"),
    Cell("own class", "watch", "lease", "embedded", 20, "hiccup"),
    Cell("hot update", "nothing", "default", "embedded", 20, "none"),
]


def check_cell(cell: Cell) -> None:
    reasons, measurements = run_cell(cell, SEED)
    assert not reasons, f"seed {SEED}: {measurements}"


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("cell", SENSITIVE_CELLS, ids=str)
def test_client_keeps_up_with_steady_calls(cell: Cell) -> None:
    check_cell(cell)


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("cell", [cell for cell in choose_cells(SEED) if cell not in SENSITIVE_CELLS], ids=str)
def test_client_keeps_up_under_each_pair_of_conditions(cell: Cell) -> None:
    check_cell(cell)


@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.parametrize("cell", choose_cells_of_each_row(SEED), ids=str)
def test_client_keeps_up_with_each_mix_in_each_place_and_fault(cell: Cell) -> None:
    check_cell(cell)
