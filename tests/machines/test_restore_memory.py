"""A restore holds the state and one copy of its encoding, as a snapshot does."""

import tracemalloc
from collections import defaultdict
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from copycat.resource import StateMachine
from tests.machines.members import Members


@dataclass
class Order:
    number: int
    customer: str


@dataclass
class Branch:
    orders: list[Order]


class Shop(StateMachine, name="test.large shop", pickle=True):
    texts: dict[int, str] | None = None
    blobs: list[bytes] | None = None
    orders: dict[int, Order] | None = None
    branches: dict[int, Branch] | None = None
    pickled: Any = None


class Opaque(SimpleNamespace):
    """Only a pickle can hold it."""


def texts():
    return {n: f"{n:1000}" for n in range(8000)}


def orders():
    return [Order(n, f"customer {n}") for n in range(30_000)]


STATES = {
    "texts": texts,
    "blobs": lambda: [bytes([n]) * 500_000 for n in range(16)],
    "orders": lambda: dict(enumerate(orders())),
    "branches": lambda: defaultdict(list, {1: Branch(orders())}),
    "pickled": lambda: Opaque(texts=texts()),
}


@pytest.mark.long
@pytest.mark.parametrize("name", STATES)
def test_restore_holds_one_copy_of_the_encoding(name):
    (member,) = Members(Shop).members
    setattr(member.host.machine, name, value := STATES[name]())
    member.snapshot()
    tracemalloc.start()
    try:
        member.start(Shop)
        state_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert getattr(member.host.machine, name) == value
    assert peak_bytes < state_bytes + sum(map(len, member.chunks)) + (2 << 20)


class Catalog(StateMachine, name="test.catalog"):
    orders: list[Order] | None = None
    recent: list[Order] | None = None


@pytest.mark.long
def test_further_reference_to_a_shared_record_adds_little_to_a_snapshot():
    def peak_bytes(references):
        (member,) = Members(Catalog).members
        member.host.machine.orders = shared = orders()
        member.host.machine.recent = shared * references
        tracemalloc.start()
        try:
            member.snapshot()
            return tracemalloc.get_traced_memory()[1] - sum(map(len, member.chunks))
        finally:
            tracemalloc.stop()

    assert peak_bytes(5) - peak_bytes(1) < 4 * len(orders()) * 50  # a dict for each reference would take 184 bytes
