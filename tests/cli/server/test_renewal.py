"""Tests of choosing the member id of a server whose data directory may have been lost."""

from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest

from copycat.cli.server import choose_member_id, next_replacement_member_id, use_stored_replacement_id
from copycat.errors import ConfigurationError
from copycat.io.storage.metadata import Metadata
from copycat.io.storage.storage import Storage
from copycat.raft.protocol.members import parse_members


def status(*members: str, removed: tuple[str, ...] = (), term: int = 3, cluster: str = "c1") -> dict[str, Any]:
    """What a member says of itself, and of who belongs to its cluster."""
    addresses = {name: f"127.0.0.1:{port}" for port, name in enumerate(members, 5001)}
    return {
        "role": "follower",
        "term": term,
        "commit_index": 9,
        "cluster_id": cluster,
        "members": addresses,
        "removed": [*removed],
    }


AWAY: dict[str, Any] = {"unreachable": "127.0.0.1:5003: connection refused"}


@pytest.mark.parametrize(
    ("before", "answers", "expected"),
    [
        # A new cluster, whose members start one after another.
        (None, {"a": AWAY, "c": AWAY}, ("b", False)),
        ("b", {"a": status("a", "b", "c", cluster=""), "c": AWAY}, ("b", False)),
        # Its directory is lost, and nobody has removed it yet: the cluster refuses it.
        (None, {"a": status("a", "b", "c")}, ("b", False)),
        ("b", {"a": status("a", "b", "c")}, ("b", False)),
        ("b.2", {"a": status("a", "b.2", "c", removed=("b",))}, ("b.2", False)),
        (None, {"a": status("a", "b.2", "c", removed=("b",))}, ("b.2", False)),
        # It was removed.
        (None, {"a": status("a", "c", removed=("b",))}, ("b.2", True)),
        ("b", {"a": status("a", "c", removed=("b",))}, ("b.2", True)),
        ("b.2", {"a": status("a", "c", removed=("x", "b", "b.2", "bb.7"))}, ("b.3", True)),
        # It has asked to be let in, and ended before it was.
        ("b.2", {"a": status("a", "c", removed=("b",))}, ("b.2", True)),
        ("b.2", {"a": AWAY}, ("b.2", True)),
        # The cluster has not had one of that name.
        (None, {"a": status("a", "c")}, ("b", True)),
        # Who speaks of the highest term is believed.
        (None, {"a": status("a", "b", "c", term=2), "c": status("a", "c", removed=("b",))}, ("b.2", True)),
    ],
)
def test_member_id_is_chosen_from_the_data_directory_and_peer_responses(
    before: str | None, answers: dict[str, dict[str, Any]], expected: tuple[str, bool]
) -> None:
    assert choose_member_id("b", before, answers) == expected


def started(directory: Path, name: str, **more: Any) -> Namespace:
    """The settings of a server with this id, whose directory was last that of b.2."""
    keeper = Storage(directory).open_metadata()
    keeper.load()
    keeper.save(Metadata(0, "", "b", b"?" * 16, cluster_id=b"c1"))
    keeper.save(Metadata(3, "", "b.2", b"?" * 16, **{"cluster_id": b"c1", **more}))
    options = Namespace(id=name, members=f"a=h1:1,{name}=h2:1", data=str(directory))
    use_stored_replacement_id(options)
    return options


def test_renewed_member_restarts_under_its_renewed_id(tmp_path: Path) -> None:
    options = started(tmp_path, "b")
    assert (options.id, parse_members(options.members)) == ("b.2", parse_members("a=h1:1,b.2=h2:1"))


@pytest.mark.parametrize(("name", "more"), [("c", {}), ("b.2", {}), ("b", {"cluster_id": b""})])
def test_member_id_is_unchanged_if_the_directory_is_not_from_its_renewal(
    name: str, more: dict[str, Any], tmp_path: Path
) -> None:
    options = started(tmp_path, name, **more)
    assert (options.id, options.members) == (name, f"a=h1:1,{name}=h2:1")


def test_next_id_has_a_higher_suffix_than_all_used_ids() -> None:
    assert next_replacement_member_id("b", ["b"]) == "b.2"
    assert next_replacement_member_id("b", ["b.9", "b", "b.10", "c.11", "b.x"]) == "b.11"


def test_removed_member_with_a_refused_certificate_is_advised_to_get_a_new_certificate() -> None:
    refused = {"unreachable": "127.0.0.1:5001: not allowed: member/b has left the cluster"}
    with pytest.raises(ConfigurationError, match=r"make one for the id that comes next, such as b\.2"):
        choose_member_id("b", None, {"a": refused, "c": AWAY})
