"""Tests of `DataStruct`, a msgspec Struct that the functions of `dataclasses` accept."""

import copy
import dataclasses
import pickle

import pytest

from copycat.atomic.counter import CounterChange
from copycat.atomic.value import ValueChange
from copycat.collections import MapChange, SetChange
from copycat.collections.cache import CacheFigures
from copycat.coordination import Retry
from copycat.raft.client.backup import Backup
from copycat.raft.client.options import Loss
from copycat.raft.protocol.health import Health, Problem
from copycat.raft.protocol.members import Member
from copycat.resource import Entry
from copycat.util.address import Address


def test_dataclasses_functions_accept_a_data_struct() -> None:
    address = Address("h1", 5001)

    assert dataclasses.is_dataclass(Address)
    assert [each.name for each in dataclasses.fields(address)] == ["host", "port"]
    assert dataclasses.replace(address, port=5002) == Address("h1", 5002)
    assert dataclasses.astuple(address) == ("h1", 5001)


def test_asdict_converts_a_nested_data_struct() -> None:
    @dataclasses.dataclass
    class Team:
        first: Address

    assert dataclasses.asdict(Team(Address("h1", 5001))) == {"first": {"host": "h1", "port": 5001}}


def test_data_struct_behaves_like_a_frozen_dataclass() -> None:
    address = Address("h1", 5001)

    with pytest.raises(AttributeError):
        address.port = 1  # type: ignore[misc]  # what is tried
    assert {address: 1}[copy.deepcopy(address)] == 1
    assert pickle.loads(pickle.dumps(address)) == address
    match address:
        case Address(host, port):
            assert (host, port) == ("h1", 5001)


@pytest.mark.parametrize(
    "kind",
    [
        *(Backup, CacheFigures, CounterChange, Entry, Health, Loss),
        *(MapChange, Member, Problem, Retry, SetChange, ValueChange),
    ],
)
def test_public_result_types_are_real_dataclasses(kind: type) -> None:
    """Some web frameworks rebuild such an object from a dict, without its constructor. A Struct does not allow that."""
    assert dataclasses.is_dataclass(kind)
    assert type(object.__new__(kind)) is kind
