"""Users' state machines, whose schemas and code digests are stored. Do not edit a class; add a new one.

Releases since 0.10 import this module.
"""

from datetime import date
from decimal import Decimal

import attrs
import pydantic

from copycat import Resource
from copycat.resource import StateMachine, command, query


class Customer(pydantic.BaseModel):
    name: str = pydantic.Field(alias="fullName")
    since: date
    tags: set[str] = set()

    model_config = pydantic.ConfigDict(populate_by_name=True)


@attrs.define
class Order:
    number: int
    price: Decimal
    items: tuple[str, ...] = ()


class Shop(StateMachine, name="example.shop"):
    customers: dict[str, Customer]
    orders: list[Order]

    def __init__(self) -> None:
        self.customers = {}
        self.orders = []

    @command
    def sell(self, customer: Customer, order: Order) -> Order:
        self.customers[customer.name] = customer
        self.orders.append(order)
        return order

    @query
    def describe(self) -> str:
        return repr((self.customers, self.orders))


class ShopResource(Resource, machine=Shop):
    async def import_state(self, machine: Shop) -> None:
        for customer, order in zip(machine.customers.values(), machine.orders, strict=True):
            await self.submit(Shop.sell(customer, order))
