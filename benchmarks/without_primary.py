"""Measure how long PostgreSQL with Patroni has no primary after a failure, alternately with Copycat and with etcd.

Run it with `python -m benchmarks.without_primary [ROUNDS]`. It uses the hosts and settings of the manual's Patroni
guide.
"""

import asyncio
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from tests.etcd.patroni_page import MEMBERS, Hosts

from benchmarks.cases.cluster.gateway import find_leader
from benchmarks.harness.benchmark import Options
from benchmarks.harness.peer_servers import ETCD, running_peer_cluster

Kill = Callable[[], object]


def measure(hosts: Hosts, kill_leader: Kill) -> tuple[float, float]:
    """Measure two failovers, and return the seconds without a primary for each.

    In the first, only the primary's host fails. In the second, the leader of Copycat or etcd fails at the same time.
    """
    for host in MEMBERS:
        hosts.start(host)
    hosts.until("two replicas", lambda: len(hosts.replicas()) == 2)
    seconds = []
    for kill in (bool, kill_leader):
        first = hosts.until("a primary", hosts.primary)
        began = time.monotonic()
        kill()
        hosts.kill_postgresql(first)
        hosts.until("another primary", hosts.primary)
        seconds.append(time.monotonic() - began)
        hosts.start(first)
        hosts.until("two replicas again", lambda: len(hosts.replicas()) == 2)
    return seconds[0], seconds[1]


def with_copycat() -> tuple[float, float]:
    """Measure the failovers with a Copycat member on each PostgreSQL host."""
    with Hosts() as hosts:
        return measure(hosts, lambda: hosts.kill_copycat(hosts.until("Copycat to lead", hosts.copycat_leader)))


async def with_etcd() -> tuple[float, float]:
    """Measure the failovers with a separate three-member etcd cluster."""
    async with running_peer_cluster(ETCD, Options(directory=Path(tempfile.gettempdir()))) as cluster:
        addresses = dict(zip(cluster.process_ids, cluster.addresses, strict=True))

        def kill_leader() -> None:
            os.kill(cluster.process_ids[find_leader(addresses)], signal.SIGKILL)

        with Hosts(",".join(cluster.addresses)) as hosts:
            return await asyncio.to_thread(measure, hosts, kill_leader)


def main(rounds: int) -> None:
    found: dict[str, list[tuple[float, float]]] = {"Copycat": [], "etcd": []}
    for _ in range(rounds):
        found["Copycat"].append(with_copycat())
        found["etcd"].append(asyncio.run(with_etcd()))
        for name, seconds in found.items():
            alone, together = (statistics.median(each) for each in zip(*seconds, strict=True))
            print(f"{name}: {alone:.1f} s; when the store's leader dies at the same time: {together:.1f} s", flush=True)
    print(f"medians of {rounds} rounds; load {os.getloadavg()[0]:.1f} on {os.cpu_count()} CPUs")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 3)
