"""Compare Copycat's request paths with each other and with a minimal baseline, and a full state with an empty one."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from benchmarks.harness.baseline import baseline_cases
from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.cluster import RunningCluster, create_job, running_cluster
from benchmarks.reporting.figures import LOAD_COLUMNS, PER_SECOND, Ratio
from copycat.cli.bench_client import BenchJob
from copycat.cli.measuring import Measurements, combine_client_results

HIGH_IN_FLIGHT = 1024
MEDIUM_IN_FLIGHT = 64
SESSION_COUNT = 256
LIVE_KEYS = 600_000

SINGLE_PUT_CASE = "put, leader, 1"
VIA_FOLLOWER_CASE = "put, follower, 1"
MEDIUM_LOAD_CASE = f"put, leader, {MEDIUM_IN_FLIGHT}"
HIGH_LOAD_CASE = f"put, leader, {HIGH_IN_FLIGHT:,}"
MANY_SESSIONS_CASE = f"put, leader, {SESSION_COUNT} sessions × 1"
SEPARATE_CONNECTIONS_CASE = f"{MANY_SESSIONS_CASE}, a connection each"
GETS_CASE = f"get, linearizable, {HIGH_IN_FLIGHT:,}"
TWO_CLIENT_GETS_CASE = f"get, linearizable, 2 × {HIGH_IN_FLIGHT:,}"
STALE_GETS_CASE = f"get, serializable, both followers, 2 × {HIGH_IN_FLIGHT:,}"
OVERLOADED_FOLLOWER_CASE = f"put, leader, {MEDIUM_IN_FLIGHT}, a follower drowned in gets"
FULL_STATE_CASE = f"put, {LIVE_KEYS:,} live keys, {HIGH_IN_FLIGHT:,}"
EMPTY_STATE_CASE = f"put, no live keys, {HIGH_IN_FLIGHT:,}"
BASELINE_SINGLE_PUT_CASE = "ceiling, 1"
BASELINE_MEDIUM_LOAD_CASE = f"ceiling, {MEDIUM_IN_FLIGHT}"
BASELINE_HIGH_LOAD_CASE = f"ceiling, {HIGH_IN_FLIGHT:,}"

RATIOS = (
    Ratio(
        name=f"puts per second, {HIGH_IN_FLIGHT:,} in flight / ceiling",
        key="per_second",
        case=HIGH_LOAD_CASE,
        baseline_case=BASELINE_HIGH_LOAD_CASE,
    ),
    *(
        Ratio(name=f"{what} µs per put, {size} in flight / ceiling", key=key, case=case, baseline_case=to)
        for size, case, to in (
            ("1,024", HIGH_LOAD_CASE, BASELINE_HIGH_LOAD_CASE),
            ("64", MEDIUM_LOAD_CASE, BASELINE_MEDIUM_LOAD_CASE),
        )
        for what, key in (("server", "cpu_us_servers"), ("client", "cpu_us_client"))
    ),
    Ratio(
        name="median, one put at a time, leader / ceiling",
        key="median_ms",
        case=SINGLE_PUT_CASE,
        baseline_case=BASELINE_SINGLE_PUT_CASE,
    ),
    Ratio(
        name="median, one put at a time, follower / ceiling",
        key="median_ms",
        case=VIA_FOLLOWER_CASE,
        baseline_case=BASELINE_SINGLE_PUT_CASE,
    ),
    Ratio(
        name=f"linearizable gets / puts per second, {HIGH_IN_FLIGHT:,} in flight",
        key="per_second",
        case=GETS_CASE,
        baseline_case=HIGH_LOAD_CASE,
    ),
    Ratio(
        name="serializable on followers / linearizable, two clients",
        key="per_second",
        case=STALE_GETS_CASE,
        baseline_case=TWO_CLIENT_GETS_CASE,
    ),
    Ratio(
        name=f"p99, {LIVE_KEYS:,} live keys / none", key="p99_ms", case=FULL_STATE_CASE, baseline_case=EMPTY_STATE_CASE
    ),
    Ratio(
        name="p99, a follower drowned / undisturbed",
        key="p99_ms",
        case=OVERLOADED_FOLLOWER_CASE,
        baseline_case=MEDIUM_LOAD_CASE,
    ),
)


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    async with AsyncExitStack() as stack:
        servers = await stack.enter_async_context(running_cluster(options))
        full: list[RunningCluster] = []

        def load_case(name: str, via: str, *jobs: BenchJob) -> Case:
            async def measure() -> Measurements:
                addresses = await servers.addresses(via)
                return await servers.run_jobs(
                    *(with_address(each, addresses[number % len(addresses)]) for number, each in enumerate(jobs))
                )

            return Case(name, measure)

        async def measure_full() -> Measurements:
            if not full:  # start this cluster lazily, so that it uses no memory unless the case is selected
                full.append(await stack.enter_async_context(running_cluster(options)))
            (leader,) = await full[0].addresses("leader")
            keys = options.full_or_tiny(LIVE_KEYS, 1_000)
            return await full[0].run_jobs(create_job(options, leader, in_flight=many, keys=keys, fill=True))

        async def measure_overloaded_follower() -> Measurements:
            (leader,) = await servers.addresses("leader")
            follower, *_ = await servers.addresses("followers")
            found, _used = await servers.run_jobs_unmerged(
                with_address(some_puts, leader), with_address(stale, follower)
            )
            return combine_client_results(found[:1])

        many, some, sessions = options.full_or_tiny((HIGH_IN_FLIGHT, MEDIUM_IN_FLIGHT, SESSION_COUNT), (16, 4, 3))
        put = create_job(options, "")
        some_puts = create_job(options, "", in_flight=some)
        puts = create_job(options, "", in_flight=many)
        gets = create_job(options, "", "get", in_flight=many)
        stale = create_job(options, "", "get", in_flight=many, consistency="SERIALIZABLE")
        yield Plan(
            [
                load_case(SINGLE_PUT_CASE, "leader", put),
                load_case(VIA_FOLLOWER_CASE, "followers", put),
                *baseline_cases(options, BASELINE_SINGLE_PUT_CASE, 1),
                load_case(MEDIUM_LOAD_CASE, "leader", some_puts),
                Case(OVERLOADED_FOLLOWER_CASE, measure_overloaded_follower),
                *baseline_cases(options, BASELINE_MEDIUM_LOAD_CASE, some),
                load_case(HIGH_LOAD_CASE, "leader", puts),
                *baseline_cases(options, BASELINE_HIGH_LOAD_CASE, many),
                load_case(MANY_SESSIONS_CASE, "leader", create_job(options, "", in_flight=sessions, sessions=sessions)),
                load_case(
                    SEPARATE_CONNECTIONS_CASE,
                    "leader",
                    create_job(options, "", in_flight=sessions, sessions=sessions, sharing=False),
                ),
                load_case(GETS_CASE, "leader", gets),
                load_case(TWO_CLIENT_GETS_CASE, "leader", gets, gets),
                load_case(STALE_GETS_CASE, "followers", stale, stale),
                load_case(EMPTY_STATE_CASE, "leader", puts),
                Case(FULL_STATE_CASE, measure_full),
            ]
        )


def with_address(job: BenchJob, address: str) -> BenchJob:
    """Return a copy of `job` that connects to `address`."""
    return BenchJob(**{**job.as_dict(), "members": address})


BENCHMARK = Benchmark(
    name="ratios",
    description="Request paths compared with each other and with the ceiling, as ratios within each round.",
    columns=LOAD_COLUMNS,
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
    ratios=RATIOS,
)
