"""A watch of etcd's keys continues past the displaced changes of other keys, and never skips a change of its own."""

import random

import pytest

from copycat.etcd import history
from copycat.etcd.machine import EtcdMachine
from copycat.etcd.messages import DeleteRangeRequest, EtcdError, PutRequest, range_contains
from copycat.etcd.store import EtcdStore
from copycat.raft.protocol.levels import CORE_LEVEL_NAME
from copycat.resource import state
from copycat.testing.state_dump import dump
from tests.support.claims import handles, machine
from tests.support.replicas import Replicas


@pytest.fixture(autouse=True)
def short_history(monkeypatch):
    monkeypatch.setattr(state, "HISTORY_CHANGES_MAX", 4)
    monkeypatch.setattr(history, "SMALL_REVISION_CHANGES_MAX", 2)


async def watched(store, key, range_end, after):
    """Return the (revision, key) of each event that a watch gets, and whether the watch is then cancelled."""
    found = []
    while after < (await store.size()).revision:
        try:
            after, events = await store._changes_for_watch(key, range_end, after)
        except EtcdError:
            return found, True
        found += [(each.kv.mod_revision, each.kv.key) for each in events if range_contains(key, range_end, each.kv.key)]
    return found, False


def random_key(rng):
    return bytes(rng.choices(b"abc", k=rng.randint(1, 3)))


@pytest.mark.parametrize("seed", range(6))
async def test_watch_never_skips_a_change_of_its_keys(seed, monkeypatch):
    rng = random.Random(seed)
    for name, bound in {"DISPLACED_CHANGES_MAX": 15, "SPANS_MAX": 3, "SPAN_KEY_BYTES_MAX": 2}.items():
        monkeypatch.setattr(history, name, bound)
    replicas = Replicas(EtcdStore, count=2)
    (store,) = await handles(replicas, EtcdStore, 1)
    await store.set_history_length(rng.choice([0, 0, 12]))
    changes = []
    for _ in range(120):
        key = random_key(rng)
        if rng.random() < 0.85:
            revision = (await store.put(PutRequest(key))).revision
            changes.append((revision, key))
        else:
            deleted = await store.delete_range(DeleteRangeRequest(key, key[:1] + b"z", prev_kv=True))
            revision = deleted.revision
            changes += [(revision, each.key) for each in deleted.prev_kvs]
        key, after = random_key(rng), max(1, revision - rng.randrange(15))
        range_end = rng.choice([b"", b"\0", key + b"z"])
        due = [each for each in changes if each[0] > after and range_contains(key, range_end, each[1])]
        found, is_cancelled = await watched(store, key, range_end, after)
        assert found == (due[: len(found)] if is_cancelled else due)

    restored = EtcdMachine()
    restored._executor = machine(replicas)._executor
    restored.restore(machine(replicas).snapshot())
    assert dump(restored._keys._history) == dump(machine(replicas)._keys._history)


@pytest.mark.parametrize("revisions", [0, 100])
@pytest.mark.parametrize("version", [2, 3])
async def test_end_of_a_large_lease_cancels_only_the_watches_of_its_keys(revisions, version):
    replicas = Replicas(EtcdStore, levels={CORE_LEVEL_NAME: 32 + version, "copycat.etcd": version})
    (store,) = await handles(replicas, EtcdStore, 1)
    await store.set_history_length(revisions)
    await store.grant_lease(1, 60)
    for number in range(40):
        await store.put(PutRequest(b"a/%d" % number, lease=1))
        await store.put(PutRequest(b"z/%d" % number, lease=1))
    revision = (await store.put(PutRequest(b"m"))).revision
    await store.revoke_lease(1)

    assert await watched(store, b"z/7", b"", revision - 1) == ([], True)
    assert await watched(store, b"m", b"n", revision - 1) == (
        ([(revision, b"m")], False) if version == 3 else ([], True)
    )


async def test_compaction_discards_the_displaced_changes_too():
    (store,) = await handles(Replicas(EtcdStore), EtcdStore, 1)
    for _ in range(10):
        revision = (await store.put(PutRequest(b"a"))).revision
    assert len((await watched(store, b"a", b"", 1))[0]) == 10
    await store.compact(revision)
    assert await watched(store, b"a", b"", 1) == ([], True)
