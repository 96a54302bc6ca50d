"""A state machine with shared objects, and helpers that compare a member's snapshot with the ordinary capture."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from copycat import CopycatReplica, Storage
from copycat.io.transport import LocalTransport
from copycat.raft.machine.snapshot import capture
from copycat.raft.protocol.wire import encode_chunks
from copycat.resource import EventStream, StateMachine, command, query


@dataclass
class Order:
    note: str
    turns: int = 0


class Shop(StateMachine, name="test.shop"):
    """Its orders need several fragments. A command changes them all, so a snapshot of two moments is detected."""

    orders: dict[int, Order]
    first: list[Order]
    turned = EventStream[int]()

    def __init__(self) -> None:
        self.orders = {number: Order(f"{number:0500}") for number in range(1500)}
        self.first = [self.orders[0]]

    @command
    def turn(self) -> None:
        for order in self.orders.values():
            order.turns += 1
        self.turned.publish(self.first[0].turns)

    @query
    def turns(self) -> list[int]:
        return sorted({order.turns for order in [*self.orders.values(), *self.first]})


def replica(directory: Path, *resources: type, **options: Any) -> Any:
    options |= {"storage": Storage(directory), "resources": [Shop, *resources], "session_timeout": 600}
    return CopycatReplica("a", "a=a:1", transport=LocalTransport(), thread=False, **options)


def ordinary_chunks(cc: Any) -> list[bytes]:
    return list(encode_chunks(capture(cc.server.driver.executor)))


def stored_chunks(cc: Any) -> list[bytes]:
    return list(cc.server.driver.snapshots._files.store.files[-1].chunks())
