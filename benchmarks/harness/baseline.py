"""Run the baseline program, which measures the lowest possible cost of a replicated write on this machine.

The default program is `ceiling.py`. `--ceiling PATH` selects another Python program, and may include arguments:
`--ceiling "PATH --flush inline"`.

The program is run as `PATH ... IN_FLIGHT SECONDS VALUE_BYTES --clients N --dir DIR`. It starts servers that store their
data in DIR, writes to them, and prints one JSON object. The object has `rate` in writes per second, `p50_ms`, `p99_ms`,
and the CPU time per write in `leader_us`, `follower_us`, `servers_us` and `client_us`.
"""

import asyncio
import json
import subprocess
import sys
import tempfile

from benchmarks.harness.benchmark import BenchmarkError, Case, Options
from copycat.cli.measuring import Measurements

RESULT_KEY_MAP = {
    "per_second": "rate",
    "median_ms": "p50_ms",
    "p99_ms": "p99_ms",
    "cpu_us_leader": "leader_us",
    "cpu_us_follower": "follower_us",
    "cpu_us_servers": "servers_us",
    "cpu_us_client": "client_us",
}


def baseline_cases(
    options: Options, name: str, in_flight: int, *, clients: int = 1, value_bytes: int = 100
) -> list[Case]:
    """Return a list with one case that runs the baseline program, or an empty list if none is configured."""
    if not options.ceiling:
        return []
    return [Case(name, lambda: run_baseline(options, in_flight, clients, value_bytes))]


async def run_baseline(options: Options, in_flight: int, clients: int, value_bytes: int) -> Measurements:
    """Run the baseline program once, and return its results.

    Raises:
        BenchmarkError: If the program fails.
    """
    with tempfile.TemporaryDirectory(prefix="copycat-ceiling-", dir=options.directory) as directory:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, *options.ceiling, str(in_flight), str(options.seconds), str(value_bytes)),
            *("--clients", str(clients), "--dir", directory),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        output, errors = await process.communicate()
    if process.returncode:
        raise BenchmarkError(
            f"{options.ceiling[0]} ended with exit status {process.returncode}: {errors.decode()[-500:]}"
        )
    found = json.loads(output)
    return {key: found.get(theirs) for key, theirs in RESULT_KEY_MAP.items()}
