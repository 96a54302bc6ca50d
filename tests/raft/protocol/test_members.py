"""Tests that a configuration remembers a bounded number of removed members (protocol §8.1)."""

import pytest

from copycat.errors import ConfigurationError
from copycat.raft.protocol.members import (
    MEMBER_ID_BYTES_MAX,
    REMOVED_IDS_MAX,
    Configuration,
    Member,
    decode_configuration,
)

TWO = Configuration(cluster_id=b"c" * 16, members=["a=h:1", "b=h:2"], incarnations={"a": b"a" * 16, "b": b"b" * 16})


def replaced(configuration: Configuration, *names: str) -> Configuration:
    """These have joined and left, one after another."""
    for name in names:
        configuration = configuration.added(Member(name, "h", 3), name.encode()).without(name)
    return configuration


@pytest.mark.slow
def test_configuration_remembers_a_bounded_list_of_recently_removed_members() -> None:
    names = [
        f"{REMOVED_IDS_MAX + 5 - number:04}".ljust(MEMBER_ID_BYTES_MAX, "x") for number in range(REMOVED_IDS_MAX + 5)
    ]
    configuration = replaced(TWO, *names)
    assert configuration.removed == names[5:]
    assert len(configuration.encode()) < 70_000
    with pytest.raises(ConfigurationError, match="was a member once and was removed"):
        configuration.added(Member(names[5], "h", 3), b"new")
    assert configuration.added(Member(names[4], "h", 3), b"new").incarnations[names[4]] == b"new"


def test_oversized_removed_list_from_an_older_release_is_kept_until_the_next_removal() -> None:
    removed = [f"old-{number:05}" for number in range(2800)]
    body = Configuration(cluster_id=b"c", members=["a=h:1"], removed=removed).encode()
    configuration = decode_configuration(body)
    assert configuration.removed == removed
    assert configuration.added(Member("d", "h", 3), b"d").removed == removed
    assert replaced(configuration, "d").removed == [*removed[-REMOVED_IDS_MAX + 1 :], "d"]
