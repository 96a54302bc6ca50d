"""The start of a listener, a watch, a mirror or a team has the timeout of the handle through which it is made."""

import asyncio

import pytest

from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedGroup, DistributedLeaderElection, DistributedQueue, DistributedTopic
from copycat.errors import NoLeaderError, Outcome, QueryUnansweredError
from copycat.testing import LinkRule, simulate
from tests.callbacks.programs import Doorbell


async def visit(scope):
    async with scope:
        pass


STARTS = {
    "map.on_add": (DistributedMap, lambda it: it.on_add(print)),
    "map.watch": (DistributedMap, lambda it: visit(it.watch())),
    "map.mirror": (DistributedMap, lambda it: visit(it.mirror())),
    "cache.mirror": (DistributedCache, lambda it: visit(it.mirror())),
    "set.on_add": (DistributedSet, lambda it: it.on_add(print)),
    "set.on_remove": (DistributedSet, lambda it: it.on_remove(print)),
    "set.watch": (DistributedSet, lambda it: visit(it.watch())),
    "value.on_change": (DistributedAtomicValue, lambda it: it.on_change(print)),
    "value.mirror": (DistributedAtomicValue, lambda it: visit(it.mirror())),
    "counter.on_change": (DistributedCounter, lambda it: it.on_change(print)),
    "topic.on_message": (DistributedTopic, lambda it: it.on_message(print)),
    "topic.on_message with a key": (DistributedTopic, lambda it: it.on_message(print, key="a")),
    "queue.on_dead": (DistributedQueue, lambda it: it.on_dead(print)),
    "election.on_election": (DistributedLeaderElection, lambda it: it.on_election(lambda _: None)),
    "group.join": (DistributedGroup, lambda it: visit(it.join("ann"))),
    "events.watch": (Doorbell, lambda it: visit(it.rings.watch())),
}


def start_in_an_outage(outage_seconds, timeouts):
    """Make each start with each of `timeouts`, and return the seconds and outcome of each, by start."""

    async def scenario(cluster):
        async def measure(start, handle):
            began = cluster.now
            (outcome,) = await asyncio.gather(start(handle), return_exceptions=True)
            return round(cluster.now - began), outcome

        cc = await cluster.client(timeout=5)
        handles = {name: await cc.create(name, kind) for name, (kind, _) in STARTS.items()}
        member = cluster.leader()
        cluster.crash(member)
        calls = {
            name: asyncio.gather(*(measure(start, handles[name].with_timeout(each)) for each in timeouts))
            for name, (_, start) in STARTS.items()
        }
        await asyncio.sleep(outage_seconds)
        cluster.start(member)
        outcomes = {name: await call for name, call in calls.items()}
        listening = [name for name, handle in handles.items() if getattr(handle, "_members", handle)._subscriptions]
        return outcomes, listening, await handles["topic.on_message"].publish("anybody?")

    return simulate(scenario, members=1, resources=[Doorbell])


def test_start_that_times_out_leaves_nothing_behind():
    outcomes, listening, audience = start_in_an_outage(3, [1])

    found = {name: (seconds, error.outcome) for name, [(seconds, error)] in outcomes.items()}
    assert found == dict.fromkeys(STARTS, (1, Outcome.NOT_APPLIED))
    for name, [(_, error)] in outcomes.items():
        assert isinstance(error, QueryUnansweredError), name
        assert isinstance(error, NoLeaderError), name  # as with the default timeout
    assert (listening, audience) == ([], 0)


@pytest.mark.parametrize("patience", [60, None])
def test_patient_start_outlasts_the_default_timeout_and_an_impatient_start(patience):
    outcomes, _, audience = start_in_an_outage(12, [1, patience])

    found = {name: [isinstance(outcome, Exception) for _, outcome in each] for name, each in outcomes.items()}
    assert found == {name: [True, False] for name in STARTS}
    assert audience == 1


@pytest.mark.parametrize("timeout", [0.3, 0.9, 1.1])
def test_all_steps_of_a_join_share_one_deadline(timeout):
    async def scenario(cluster):
        group = await (await cluster.client()).create("workers", DistributedGroup)
        began = cluster.now
        with pytest.raises(QueryUnansweredError):
            await visit(group.with_timeout(timeout).join("ann"))
        return cluster.now - began, await group.members()

    assert simulate(scenario, members=1, rule=LinkRule(latency=(0.1, 0.1))) == (pytest.approx(timeout), {})
