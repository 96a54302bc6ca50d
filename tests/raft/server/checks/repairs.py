"""Deploys edited classes, and observes the repairs that follow."""

import pytest

from copycat.resource import EventStream, StateMachine, command, query
from copycat.testing.simulator.cluster import engine_of
from copycat.testing.simulator.invariants import Invariants
from copycat.testing.simulator.releases import Release
from copycat.util.class_edits import REPEAT_EDITED_ENV_VAR
from copycat_trials.workload.drift import DRIFT_RELEASES


@pytest.fixture(autouse=True)
def allow_repairs(monkeypatch):
    monkeypatch.setattr(Invariants, "allows_repairs", True)


@pytest.fixture
def repeat_edited(monkeypatch):
    """Let marked members serve, for tests that kill the last member with the results."""
    monkeypatch.setenv(REPEAT_EDITED_ENV_VAR, "1")


def shop_class(*, is_fixed):
    class Shop(StateMachine, name="test.shop"):
        charged: list[tuple[int, int]] = []  # noqa: RUF012
        sold = EventStream[int]()

        if is_fixed:

            @command
            def charge(self, order: int) -> int:
                self.executor.schedule(1e7, self.remind)
                return self.record(order, 102)

        else:

            @command
            def charge(self, order: int) -> int:
                return self.record(order, 101)

        def record(self, order: int, cents: int) -> int:
            self.charged.append((order, cents))
            self.sold.publish(order)
            return cents

        def remind(self) -> None:
            pass

        @query
        def orders(self) -> list[tuple[int, int]]:
            return self.charged

    return Shop


OLD, FIXED = shop_class(is_fixed=False), shop_class(is_fixed=True)


def driver(cluster, name):
    return cluster.nodes[name].server.driver


def repairs(cluster):
    return {name: driver(cluster, name).requests.state_checks.repairs.count for name in cluster.nodes}


def marked(cluster):
    return [name for name in cluster.nodes if driver(cluster, name).requests.state_checks.marks.is_marked]


def by_role(cluster):
    return sorted(cluster.nodes, key=lambda name: name != cluster.leader())


async def deploy(cluster, name, *, is_orderly=True, cls=FIXED):
    node = cluster.nodes[name]
    if is_orderly:
        node.is_stopping = True
        await node.host.start(node.server.close())
    cluster.releases.upgrade(name, Release.of(cls))
    await cluster.until(lambda: driver(cluster, name), 5, "the start")


async def hand_over(cluster, name):
    node = cluster.nodes[await cluster.elected()]
    await node.host.start(node.server.transfer_leadership(name))
    assert await cluster.elected() == name


OLD_RELEASE, NEW_RELEASE = DRIFT_RELEASES.values()


def server_of(cluster, client):
    session = engine_of(client).session.id
    return next(name for name in cluster.nodes if session in driver(cluster, name).requests.event_delivery._cursors)
