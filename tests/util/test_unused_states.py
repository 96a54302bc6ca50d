"""A start pauses the process for a garbage collection only if earlier servers have left much data."""

import gc

import pytest

from copycat.util import collector
from copycat.util.collector import free_closed_servers, mark_state_unused, mark_state_used

LARGE = 1 << 40


class State:
    pass


@pytest.fixture
def collections(monkeypatch):
    calls = []
    monkeypatch.setattr(collector, "_stored_bytes_by_unused_state", {})
    monkeypatch.setattr(gc, "collect", lambda: calls.append("full"))
    monkeypatch.setattr(gc, "isenabled", lambda: True)
    return calls


def test_large_state_causes_one_collection(collections):
    state = State()
    mark_state_unused(state, LARGE)
    free_closed_servers()
    free_closed_servers()

    assert collections == ["full"]


def test_small_running_and_freed_states_cause_no_collection(collections):
    small = State()
    running = State()
    mark_state_unused(small, 1000)
    mark_state_unused(running, LARGE)
    mark_state_used(running)
    mark_state_unused(State(), LARGE)
    free_closed_servers()

    assert collections == []
