"""Tests that the size of an oversized response is calculated exactly, without visiting every record of every range."""

from random import Random
from typing import Any

import pytest
from tools.release.released import HERE

from copycat.etcd import machine, responses
from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    SortOrder,
    SortTarget,
    TxnRequest,
)
from copycat.raft.protocol.operations import RESULT_TOO_LARGE
from copycat.raft.protocol.wire import decode_results
from tests.resource.large_results import Member

KEYS = 150


def some_key(random: Random) -> bytes:
    return random.choice([b"", b"\0"]) if random.random() < 0.05 else b"k%05d" % random.randrange(KEYS + 20)


def some_write(random: Random) -> RequestOp:
    if random.random() < 0.8:
        return PutRequest(some_key(random), bytes(random.choice([0, 1, 300, 5000])), prev_kv=random.random() < 0.5)
    first = random.randrange(KEYS)
    return DeleteRangeRequest(b"k%05d" % first, b"k%05d" % (first + random.randrange(12)), random.random() < 0.5)


def some_range(random: Random) -> RangeRequest:
    options: dict[str, Any] = {
        "limit": random.choice([-1, 1, 16, 50, 1000]),
        "revision": random.choice([-1, 1, 60, KEYS + 1, KEYS + 10]),
        "sort_order": random.choice(list(SortOrder)),
        "sort_target": random.choice(list(SortTarget)),
        "keys_only": True,
        "count_only": True,
        "min_mod_revision": random.choice([40, KEYS]),
        "max_create_revision": 100,
    }
    range_end = random.choice([b"", UNBOUNDED_RANGE_END, UNBOUNDED_RANGE_END, some_key(random), some_key(random)])
    return RangeRequest(
        some_key(random), range_end, **{name: options[name] for name in options if random.random() < 0.25}
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_calculated_response_size_equals_the_encoded_size(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(seed)
    monkeypatch.setattr(machine, "CHUNK_KEYS", random.choice([1, 4, 512]))
    monkeypatch.setattr(responses, "SHORT_RANGE_KEYS_MAX", random.choice([0, 32]))
    monkeypatch.setattr(responses, "CACHED_VIEWS_MAX", random.choice([1, 8, 100]))
    before = [some_write(random) for _ in range(30)]
    ranges = [some_range(random) for _ in range(100)]
    steps = [some_write(random) if random.random() < 0.2 else random.choice(ranges) for _ in range(200)]

    def result() -> Any:
        member = Member(HERE)
        member.fill_etcd(KEYS, 20)
        member.run(*map(member.write, before))
        answers = []
        encode = responses.ResponseBudget.encode
        with monkeypatch.context() as patch:
            patch.setattr(responses.ResponseBudget, "encode", lambda *each: answers.append(encode(*each)))
            member.run(member.write(TxnRequest(success=tuple(steps))))
        return answers[0]

    whole = result()
    monkeypatch.setattr(responses, "RESULT_BYTES_MAX", 100)
    oversized = result()

    assert isinstance(whole, bytes)
    assert not isinstance(oversized, bytes)
    assert len(oversized) == responses.BIN32_HEADER_BYTES + len(whole)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"keys_only": True}, {"limit": 1500}, {"revision": 1900}, {"min_mod_revision": 5}, {"sort_order": 2}],
    ids=str,
)
def test_sizing_a_transaction_with_many_ranges_visits_few_records(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    member = Member(HERE)
    monkeypatch.setattr(machine, "CHUNK_KEYS", 16)
    member.fill_etcd(2000, 10)
    steps: list[RequestOp] = [RangeRequest(b"large")] * 17
    member.run(member.write(PutRequest(b"large", bytes(1_000_000))))
    for number in range(200):
        steps += PutRequest(b"k%05d" % number), RangeRequest(b"k%05d" % number, UNBOUNDED_RANGE_END, **options)
    visited = 0
    iterate = machine.SortedKeys.iterate

    def counting(*arguments: Any) -> Any:
        nonlocal visited
        for key in iterate(*arguments):
            visited += 1
            yield key

    monkeypatch.setattr(machine.SortedKeys, "iterate", counting)
    (run,) = member.run(member.write(TxnRequest(success=tuple(steps))))

    assert decode_results(run.data)[0].kind == RESULT_TOO_LARGE
    assert visited < 10_000  # the ranges have 380,000
