"""`copycat bench`: measures the throughput, latency and CPU cost of puts and gets."""

import asyncio
import json
import sys
import tempfile
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from copycat.cli.bench_client import BENCH_MAP_PATH, BenchJob, spawn_client
from copycat.cli.command import (
    JSON_FLAG,
    TLS_SETTING,
    Setting,
    SettingError,
    Subcommand,
    positive_duration,
    positive_integer,
)
from copycat.cli.measuring import Measurements, describe_host, measure, median_measurements
from copycat.cli.text import format_number, markdown_table
from copycat.client import CopycatClient
from copycat.errors import CopycatError, NoLeaderError
from copycat.raft.inquiry import fetch_cluster_status, summary
from copycat.raft.protocol.members import parse_servers
from copycat.testing.processes import LocalCluster

SETTINGS = (
    Setting(
        name="rounds",
        metavar="N",
        parse=positive_integer,
        default=3,
        help="the number of rounds over which medians are taken (default: 3)",
    ),
    Setting(
        name="seconds",
        metavar="S",
        parse=positive_duration,
        default=3.0,
        help="the duration of each measurement (default: 3)",
    ),
    Setting(
        name="clients",
        metavar="N",
        parse=positive_integer,
        help="the number of client processes for pipelined puts (default: 1 and 4)",
    ),
    Setting(
        name="in-flight",
        metavar="N",
        parse=positive_integer,
        help="how many operations each client has in flight (default: 256 and 1024)",
    ),
    Setting(
        name="value-bytes",
        metavar="N",
        parse=positive_integer,
        default=100,
        help="the size of each value (default: 100)",
    ),
    Setting(
        name="members",
        metavar="LIST",
        help="measure this running cluster instead; writes to the map copycat-bench, and deletes it afterwards",
    ),
    TLS_SETTING,
)

EPILOG = """\
example: copycat bench --rounds 1 --seconds 2

Without --members it starts three servers on this host, with data in a temporary directory. Each client is a separate
process. CPU is the user and system time of whole processes, per operation.

exit status: 0 success; 1 failed; 2 usage error; 3 the cluster refused, or did not respond; 130 interrupted.
"""

KEYS_PER_CLIENT = 10_000
"""The number of keys that each client writes and reads repeatedly, so that the state stays small as the log grows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchCase:
    """One benchmark case: a job, and the number of client processes that run it concurrently."""

    name: str
    job: BenchJob
    clients: int = 1


def build_cases(options: Namespace, addresses: str) -> list[BenchCase]:
    """Return the benchmark cases that the command's settings select."""
    one = BenchJob(
        members=addresses,
        kind="put",
        in_flight=1,
        seconds=options.seconds,
        value_bytes=options.value_bytes,
        keys=KEYS_PER_CLIENT,
        client=0,
        tls=options.tls,
    )
    cases = [BenchCase(name="put, one at a time", job=one)]
    for clients in [options.clients] if options.clients else [1, 4]:
        for in_flight in [options.in_flight] if options.in_flight else [256, 1024]:
            name = f"put, {clients} × {in_flight} in flight"
            cases.append(BenchCase(name=name, job=replace(one, in_flight=in_flight), clients=clients))
    cases.append(BenchCase(name="get, one at a time", job=replace(one, kind="get")))
    in_flight = options.in_flight or 1024
    many = replace(one, kind="get", in_flight=in_flight)
    cases.append(BenchCase(name=f"get, 1 × {in_flight} in flight", job=many))
    return cases


class Bench:
    """Runs benchmark cases against a cluster.

    Args:
        servers: The process id of each server that runs on this host, by member id.
    """

    def __init__(
        self, addresses: str, servers: Mapping[str, int], progress: Callable[[str], None], tls: str | None = None
    ) -> None:
        self._members = parse_servers(addresses)
        self._server_pids = servers
        self._report_progress = progress
        self._tls = tls

    async def run(self, cases: Sequence[BenchCase], rounds: int) -> list[Measurements]:
        """Run every case `rounds` times, and return the median results of each case.

        Each round runs all cases, so that a temporary slowdown of the host affects them all.
        """
        results: dict[str, list[Measurements]] = {case.name: [] for case in cases}
        for number in range(1, rounds + 1):
            for case in cases:
                self._report_progress(f"round {number} of {rounds}: {case.name}")
                results[case.name].append(await self._measure(case))
        return [{"case": name, **median_measurements(measured)} for name, measured in results.items()]

    async def _measure(self, case: BenchCase) -> Measurements:
        leader = await self._find_leader()
        clients = [await spawn_client(replace(case.job, client=number)) for number in range(case.clients)]
        figures = await measure(clients, self._server_pids, leader)
        if await self._find_leader() != leader:
            raise CopycatError(
                f"{case.name}: the leader changed during the measurement; run it again on a less busy machine"
            )
        return figures

    async def _find_leader(self) -> str:
        cluster = summary(await fetch_cluster_status(self._members, 3.0, self._tls))
        if cluster["leader"] is None:
            raise NoLeaderError(f"there is no leader to measure: {cluster['why_no_leader']}")
        return str(cluster["leader"])


# -- the command -------------------------------------------------------------------------------------------------------


async def _bench_cluster(
    addresses: str, servers: Mapping[str, int], options: Namespace, progress: Callable[[str], None]
) -> list[Measurements]:
    results = await Bench(addresses, servers, progress, options.tls).run(
        build_cases(options, addresses), options.rounds
    )
    async with CopycatClient(addresses, tls=options.tls) as client:
        await client.delete(BENCH_MAP_PATH)
    return results


async def _bench_local_cluster(options: Namespace, progress: Callable[[str], None]) -> list[Measurements]:
    with tempfile.TemporaryDirectory(prefix="copycat-bench-") as directory:
        cluster = LocalCluster(Path(directory))
        try:
            cluster.start()
            await cluster.wait_for_leader()
            servers = {name: cluster.process_id(name) for name in cluster.members}
            return await _bench_cluster(cluster.addresses, servers, options, progress)
        finally:
            cluster.kill()


@Subcommand(
    summary="measure the throughput, latency and CPU cost of puts and gets",
    settings=SETTINGS,
    epilog=EPILOG,
    prefix="COPYCAT_BENCH_",
    arguments=(JSON_FLAG,),
)
def bench(options: Namespace) -> int:
    """Run the benchmark and print the results."""

    def progress(text: str) -> None:
        if not options.json:
            print(text, file=sys.stderr, flush=True)

    if options.tls and not options.members:
        raise SettingError("--tls is for a running cluster: name it with --members")
    if options.members:
        results = asyncio.run(_bench_cluster(options.members, {}, options, progress))
    else:
        results = asyncio.run(_bench_local_cluster(options, progress))
    if options.json:
        print(
            json.dumps(
                {
                    "machine": describe_host(),
                    "rounds": options.rounds,
                    "seconds": options.seconds,
                    "results": results,
                }
            )
        )
    else:
        print(format_results(results))
    return 0


def format_results(results: Sequence[Measurements]) -> str:
    """Format the benchmark results as a Markdown table."""
    head = ["", "per second", "median ms", "p99 ms", "leader µs", "follower µs", "client µs"]
    rows = [
        [
            result["case"],
            format_number(result["per_second"]),
            format_number(result["median_ms"], 2),
            format_number(result["p99_ms"], 2),
            *(format_number(result[name], 1) for name in ("cpu_us_leader", "cpu_us_follower", "cpu_us_client")),
        ]
        for result in results
    ]
    return markdown_table(head, rows)
