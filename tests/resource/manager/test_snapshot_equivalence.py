"""Tests that restoring a snapshot does not change a replica's behaviour.

See `equivalence` for the property, and for how to run a larger campaign.
"""

import logging
import re
from collections.abc import Iterator
from heapq import heappush
from pathlib import Path

import pytest

import copycat
from copycat.atomic import DistributedCounter, counter
from copycat.collections import DistributedCache, cache
from copycat.coordination.queue_machine import QueueMachine
from copycat.etcd import machine as etcd
from copycat.etcd.store import EtcdStore
from copycat.raft.machine.access import SET_SESSION_OWNER, AccessMachine
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.state_machine import is_builtin_type
from copycat.raft.protocol.wire import encode_msgpack, encode_operations
from copycat.resource.operations import CATALOG, CREATE, DELETE
from copycat.resource.state import PART_BYTES
from copycat.testing.local import Replicas
from tests.resource.equivalence import MACHINES, check_seed
from tests.resource.equivalence_workload import ADMIN, OPERATIONS, RESOURCES
from tests.resource.manager.logs import Log
from tests.support.stored_names import MACHINES as STORED_MACHINES

ROUND = len(RESOURCES)  # so many consecutive seeds concentrate on each type once


@pytest.fixture(autouse=True)
def quiet(caplog: pytest.LogCaptureFixture) -> None:
    """Thousands of commands fail on purpose, and each would be logged with its traceback."""
    caplog.set_level(logging.CRITICAL, "copycat")


def built_in_operations() -> Iterator[tuple[str, int]]:
    """Yield the type and the id of every command, query and check."""
    for machine in MACHINES:
        replicas = Replicas(machine)
        create = encode_operations([[CATALOG, 0, CREATE, "x", machine.type_name, machine.type_version, 1]])
        replicas.append(ItemKind.COMMANDS, replicas.register(), 1, 0, 1, create)
        for host in replicas.replicas[0].manager.hosts.values():
            table = host.table
            yield from ((host.machine.type_name, each) for each in (*table.commands, *table.queries, *table.checks))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(ROUND))
def test_snapshot_restore_and_queries_do_not_make_replicas_diverge(seed: int) -> None:
    check_seed(seed)


@pytest.mark.long
def test_workload_covers_every_built_in_machine_and_operation() -> None:
    sources = (path.read_text(encoding="utf-8") for path in Path(copycat.__file__).parent.rglob("*.py"))
    names = {name for text in sources for name in re.findall(r'\bname="(copycat\.\w+)"', text)}
    listed = {(name, each) for name, operations in OPERATIONS.items() for each in operations}

    assert names == {AccessMachine.type_name, *filter(is_builtin_type, OPERATIONS)}
    assert {each for each in set(built_in_operations()) - listed if each[0] != "copycat.catalog"} == set()


@pytest.mark.nightly
@pytest.mark.long
def test_more_seeds_pass_and_cover_every_operation_timer_and_admin_command() -> None:
    timers = {(name, method) for name, methods in STORED_MACHINES.items() for method in methods.split()}
    acts = {(AccessMachine.type_name, act) for act in AdminCommand}
    missing: set[tuple[str, int | str]] = {*built_in_operations(), *timers, *acts}

    for seed in range(ROUND, 20 * ROUND):
        missing -= check_seed(seed)
        if not missing and seed >= 4 * ROUND:
            break

    assert missing == set()


@pytest.mark.nightly
@pytest.mark.long
def test_equivalence_check_detects_injected_queue_divergence(monkeypatch: pytest.MonkeyPatch) -> None:
    """With all items in one heap, the queue behaves as it did before version 5."""
    monkeypatch.setattr(QueueMachine, "_make_ready", lambda queue, id_, _until: heappush(queue._ready_ids, id_))
    seeds = range(RESOURCES.index(QueueMachine.type_name), 60 * ROUND, ROUND)

    with pytest.raises(AssertionError, match="differ"):
        list(map(check_seed, seeds))


# -- differences that there have been ----------------------------------------------------------------------------------


def test_etcd_restores_urls_that_span_several_snapshot_parts() -> None:
    log = Log(EtcdStore)
    log.apply(*([log.target, 0, etcd.ANNOUNCE, name, "http://127.0.0.1:2379"] for name in ("a" * PART_BYTES, "b")))
    log.add_restored_replica()

    original, restored = (each.machine(log.target)._urls for each in log.replicas.replicas)
    assert restored == original


def test_snapshot_stores_timer_deadline_beyond_64_bits() -> None:
    log = Log(DistributedCache)
    ttl_ms = (1 << 64) - 1
    log.apply([log.target, 0, cache.PUT, b"\xa1k", b"\x01", ttl_ms])
    log.add_restored_replica()

    assert log.apply([log.target, 0, cache.TIME_LEFT, b"\xa1k"]) == [ttl_ms]


def test_cached_permissions_for_a_deleted_resource_do_not_change_results() -> None:
    log = Log(DistributedCounter)
    for act in (
        [SET_SESSION_OWNER, "user/ann", "2", [log.session]],
        [AdminCommand.GRANT, *ADMIN, ["ann", "", 15]],
        [AdminCommand.MODE, *ADMIN, ["on"]],
    ):
        log.replicas.append(ItemKind.ACCESS, 0, 0, 0, 1, encode_msgpack(act))
    log.apply([log.target, 0, counter.ADD, 1])
    log.apply([CATALOG, 0, DELETE, "x", 0])
    log.add_restored_replica()

    # The message names the target as it was sent if commands run one by one, and as the first one has it otherwise.
    results = log.apply([log.target, 0, counter.ADD, 1], [float(log.target), 0, counter.ADD, 1])
    assert [each.kind for each in results] == ["UnknownResourceError"] * 2
