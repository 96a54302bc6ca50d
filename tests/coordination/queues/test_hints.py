"""A job that is mistaken for its item, and a Retry with another library's arguments, name the correct usage."""

import copy
import dataclasses
import inspect
import pickle
from collections.abc import Container, Iterable, Sized

import pytest

from copycat.coordination import DistributedQueue, Retry
from tests.support.claims import handles
from tests.support.replicas import Replicas


async def test_job_that_is_used_as_its_item_names_the_item():
    (jobs,) = await handles(Replicas(DistributedQueue), DistributedQueue, 1)
    await jobs.put({"id": 1})
    async with jobs.take() as job:
        for name in "id", "customer":
            with pytest.raises(AttributeError, match=rf"job\.item\.{name}"):
                getattr(job, name)
        for guess in lambda: job["id"], lambda: [*job], lambda: "id" in job:
            with pytest.raises(TypeError, match=r"job\.item\["):
                guess()

        assert not any(hasattr(job, name) for name in ("id", "keys", "__iter__", "__len__"))
        assert not isinstance(job, Iterable | Container | Sized)
        assert job
        assert copy.copy(job).item == {"id": 1}


@pytest.mark.parametrize(
    ("name", "hint"),
    [("delay", "pause="), ("max_retries", "attempts="), ("atempts", "attempts="), ("jitter", r"Retry\(attempts, ")],
)
def test_unknown_argument_of_retry_names_the_right_one(name, hint):
    with pytest.raises(TypeError, match=rf"Retry\(\) takes no {name}=: write {hint}"):
        Retry(**{name: 1})


def test_retry_is_still_a_plain_dataclass():
    retry = Retry(pause=2)
    assert pickle.loads(pickle.dumps(retry)) == copy.deepcopy(retry) == dataclasses.replace(Retry(), pause=2)
    assert [*inspect.signature(Retry).parameters] == ["attempts", "pause", "pause_max", "blameless"]
