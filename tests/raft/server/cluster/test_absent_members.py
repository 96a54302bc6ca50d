"""Tests that a member explains refusals in results of any size, and that other results pay little for it."""

from types import SimpleNamespace

import pytest

from copycat.errors import UNKNOWN_OPERATION_ERROR_NAME, Outcome
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.wire import decode_results, encode_results
from copycat.raft.server.cluster.absent_members import AbsentMembers


class SearchedBytes(bytes):
    """Bytes that record whether they were searched."""

    was_searched = False

    def __contains__(self, part):
        self.was_searched = True
        return super().__contains__(part)


def members(*, absent, active_level):
    """Return the view of member "a", which supports level 3 of a map."""
    identity = SimpleNamespace(
        ids=("a", "b", "c"),
        member=SimpleNamespace(id="a"),
        levels={"map": 3},
        level_max=None,
        announced_levels={},
        active_levels={"map": active_level},
        types=(),
        announced_types={},
    )
    executor = SimpleNamespace(
        context=SimpleNamespace(recorded_capabilities=()), machines=SimpleNamespace(types={"map": None})
    )
    return AbsentMembers(identity, lambda name: name not in absent, lambda: executor)


@pytest.mark.parametrize("absent", [(), ("c",)])
def test_large_results_are_not_searched_unless_a_member_holds_something_back(absent):
    """The search made a leader so much slower than its followers that they elected another leader."""
    data = SearchedBytes(encode_results([bytes(1_000_000)], with_outcomes=True))

    assert members(absent=absent, active_level=3).explain_results(data) is data
    assert not data.was_searched


@pytest.mark.parametrize("size", [10, 100_000])
def test_refusal_names_the_absent_member_next_to_a_result_of_any_size(size):
    refusal = OperationFailure(UNKNOWN_OPERATION_ERROR_NAME, "no such operation", Outcome.NOT_APPLIED)
    data = encode_results([bytes(size), refusal], with_outcomes=True)

    value, explained = decode_results(members(absent=("c",), active_level=2).explain_results(data))

    assert value == bytes(size)
    assert "level 3 of map" in explained.message
    assert explained.message.endswith("no such operation")
