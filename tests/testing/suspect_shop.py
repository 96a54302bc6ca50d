"""State machines with and without lines that a starting member warns of."""

from dataclasses import dataclass, field
from random import Random
from time import time as clock
from uuid import UUID, uuid4

from copycat.io.serializer import Serializer
from copycat.raft.machine.host import ReplicaContext
from copycat.resource import StateMachine, command, query
from copycat.resource.manager import ResourceManager


@dataclass
class Order:
    item: str
    id: UUID = field(default_factory=uuid4)


class SoundShop(StateMachine):
    orders: list[Order]

    def __init__(self) -> None:
        self.orders = []

    @command
    def accept(self, order: Order) -> None:
        self.orders += [order, Order("gift", UUID(int=Random(self.executor.index).getrandbits(128)))]
        clock()  # copycat: ignore

    @query
    def now(self) -> float:
        return clock()


class Shop(SoundShop):
    @command
    def place(self, item: str) -> None:
        self.orders.append(Order(item))
        self.executor.schedule(1, self.stamp)

    def stamp(self) -> None:
        self.orders[-1].item += str(clock())

    @query
    def take(self) -> Order:
        return self.orders.pop()


def start(machine: type[StateMachine]) -> None:
    ResourceManager(ReplicaContext(), Serializer(), [machine])
