"""Tests that the pruned model of etcd decides histories quickly, and reaches the verdict of the plain model."""

import random
from collections import Counter
from dataclasses import replace
from itertools import count

import pytest

from copycat.testing.linearizability import Conclusion, check
from copycat.testing.models import EtcdModel
from copycat_trials.workload.etcd import EtcdWorkload, PrunedEtcdModel
from tests.testing.histories import Simulation, op


def etcd_calls(rng):
    for number in count():
        key = rng.choice("abc")
        lease = rng.randrange(3)
        yield rng.choice(
            [
                ("get", None, None),
                ("put", key, (f"v{number}", lease)),
                ("put", key, (f"v{number}", 0)),
                ("cas", key, (0, f"v{number}", lease)),
                ("remove", key, None),
                ("clear", key, None),
                ("lapse", None, 1 + lease % 2),
            ]
        )


def random_history(rng, length):
    return Simulation(EtcdModel(), rng, clients=3, unknown=0.3).run(etcd_calls(rng), length)


def with_one_mistake(operations, rng):
    index = rng.choice([index for index, each in enumerate(operations) if each.ended is not None])
    call = operations[index]
    revision, rest = call.result
    other = rest[1:] if call.f == "get" else not rest
    result = rng.choice([(revision - 1, rest), (revision + 1, rest), (revision, other)])
    instead = rng.choice([[], [replace(call, result=result)]])  # a missing call leaves its revision unexplained
    return [*operations[:index], *instead, *operations[index + 1 :]]


def test_pruning_never_changes_the_verdict():
    conclusions = Counter()
    for seed in range(300):
        rng = random.Random(seed)
        correct = random_history(rng, 12).operations()
        for operations in correct, with_one_mistake(correct, rng):
            conclusion = check(operations, EtcdModel()).conclusion
            assert check(operations, PrunedEtcdModel(operations)).conclusion is conclusion, seed
            conclusions[conclusion] += 1

    assert conclusions[Conclusion.LINEARIZABLE] > 300
    assert conclusions[Conclusion.NOT_LINEARIZABLE] > 100


@pytest.mark.parametrize(
    ("records", "conclusion"),
    [
        pytest.param((("a", "new", 2, 0),), Conclusion.LINEARIZABLE, id="correct"),
        pytest.param((), Conclusion.NOT_LINEARIZABLE, id="lost write"),
    ],
)
def test_writes_with_unknown_outcomes_do_not_exhaust_the_search(records, conclusion):
    operations = [
        *(op("put", number, None, ("unknown", 0), key=f"k{number}") for number in range(12)),
        op("put", 20, 23, ("new", 0), (2, True), key="a"),  # the search tries this call first, but it came second
        op("remove", 21, 22, None, (1, False), key="a"),
        op("get", 24, 25, None, (2, records)),
    ]

    assert check(operations, EtcdModel(), steps_max=1000).conclusion is Conclusion.UNKNOWN
    assert check(operations, PrunedEtcdModel(operations), steps_max=1000).conclusion is conclusion


def test_large_jump_of_the_revision_is_reported():
    operations = [op("put", 0, 1, ("new", 0), (2, True), key="a"), op("get", 2, 3, None, (10**18, ()))]

    assert check(operations, PrunedEtcdModel(operations)).conclusion is Conclusion.NOT_LINEARIZABLE


def test_each_store_has_its_own_revisions():
    operations = [
        op("put", 0, 1, ("new", 0), (2, True), key="a", resource="etcd"),
        op("put", 2, None, ("unknown", 0), key="a", resource="etcd-1"),
        op("get", 3, 4, None, (2, (("a", "unknown", 2, 0),)), resource="etcd-1"),
    ]

    assert check(operations, PrunedEtcdModel(operations))


def test_workload_decides_a_long_history_with_many_unknown_outcomes(monkeypatch):
    monkeypatch.setattr("copycat_trials.workload.work.SEARCH_STEPS_MAX", 20_000)
    history = random_history(random.Random(0), 60)
    history = replace(history, events=tuple(replace(each, resource=EtcdWorkload.path) for each in history.events))

    result = next(EtcdWorkload.check_history(history))

    assert check(history, EtcdModel(), steps_max=20_000).conclusion is Conclusion.UNKNOWN
    assert result.has_passed
