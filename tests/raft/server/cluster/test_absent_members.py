"""Tests that a member explains refusals, and that other results pay little for it."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from copycat.errors import UNKNOWN_OPERATION_ERROR_NAME, Outcome
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.wire import decode_results, encode_results
from copycat.raft.server.cluster.absent_members import AbsentMembers

REFUSAL = OperationFailure(UNKNOWN_OPERATION_ERROR_NAME, "no such operation", Outcome.NOT_APPLIED)


def members(is_up=lambda name: name != "c"):
    """Return the view of member "a", which supports level 3 of a map while level 2 is active."""
    identity = SimpleNamespace(
        ids=("a", "b", "c"),
        member=SimpleNamespace(id="a"),
        levels={"map": 3},
        level_max=None,
        announced_levels={},
        active_levels={"map": 2},
        types=(),
        announced_types={},
    )
    executor = SimpleNamespace(
        context=SimpleNamespace(recorded_capabilities=()), machines=SimpleNamespace(types={"map": None})
    )
    return AbsentMembers(identity, is_up, lambda: executor)


@pytest.mark.parametrize(
    "results",
    [[b"small"], [bytes(5_000)], [bytes(1_000_000)], [{"country": "Unknown"}], [bytes(100_000), REFUSAL]],
    ids=["small", "medium", "large", "similar text", "beyond the searched part"],
)
def test_other_results_cause_neither_a_full_search_nor_a_look_at_the_members(results):
    """A full search made a leader so much slower than its followers that they elected another leader."""
    data = encode_results(results, with_outcomes=True)
    asked = []

    assert members(is_up=asked.append).explain_results(data) is data
    assert asked == []


@pytest.mark.parametrize(
    "results",
    [
        [REFUSAL],
        [bytes(10_000), REFUSAL],
        [REFUSAL, bytes(500_000), REFUSAL],
        [*range(1_000), REFUSAL],
        [REFUSAL] * 1_024,
    ],
    ids=["alone", "after a value", "around a large value", "after a batch", "whole batch"],
)
def test_refusals_name_the_absent_member_and_other_results_stay(results):
    explained = decode_results(members().explain_results(encode_results(results, with_outcomes=True)))

    for before, after in zip(results, explained, strict=True):
        if before is REFUSAL:
            assert "level 3 of map" in after.message
            assert after.message.endswith("no such operation")
        else:
            assert after == before


def test_results_that_no_client_can_read_are_passed_on():
    @dataclass(frozen=True)
    class Key:
        name: str

    data = encode_results([{Key("a"): 1}, REFUSAL], with_outcomes=True)

    assert members().explain_results(data) is data
