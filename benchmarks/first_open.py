"""Measure how long the first `copycat.open` of a process blocks its event loop, with and without `copycat.preload`.

    python -m benchmarks.first_open [--rounds 5]

Each run is a new interpreter. The program prints the median CPU time of the event loop's longest callback, and that of
the import of `copycat.preload`.
"""

import argparse
import asyncio
import json
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory, mkdtemp
from typing import Final

from copycat.testing.processes import LocalCluster

PROGRAM: Final = """
import asyncio, json, sys, time
import copycat

target, options, preloads = json.loads(sys.argv[1])
began = time.thread_time()
if preloads:
    import copycat.preload
import_seconds = time.thread_time() - began

callback_seconds = []
run_callback = asyncio.Handle._run

def run_timed_callback(handle):
    began = time.thread_time()
    run_callback(handle)
    callback_seconds.append(time.thread_time() - began)

async def main():
    async with copycat.open(target, **options):
        await asyncio.sleep(0)  # ends the last callback of the open
        print(json.dumps([max(callback_seconds), import_seconds]))

asyncio.Handle._run = run_timed_callback
asyncio.run(main())
"""


def run_once(target: str, options: dict[str, bool], *, preloads: bool) -> tuple[float, float]:
    """Return the CPU seconds of the longest callback and of the import, in a new interpreter."""
    command = [sys.executable, "-c", PROGRAM, json.dumps([target, options, preloads])]
    longest_seconds, import_seconds = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return longest_seconds, import_seconds


def print_table(directory: Path, url: str, rounds: int) -> None:
    cases = {"Servers": (url, {}), "A shared directory": (None, {"shared": True}), "An embedded replica": (None, {})}
    print("| Target | Longest pause | After the import | The import |\n|---|---|---|---|")
    for name, (target, options) in cases.items():
        plain, preloaded = (
            [run_once(target or mkdtemp(dir=directory), options, preloads=preloads) for _ in range(rounds)]
            for preloads in (False, True)
        )
        medians = [median(each[0] for each in plain), *map(median, zip(*preloaded, strict=True))]
        print(f"| {name} |", *(f"{1000 * seconds:.0f} ms |" for seconds in medians), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with TemporaryDirectory() as directory:
        cluster = LocalCluster(Path(directory))
        cluster.start()
        try:
            asyncio.run(cluster.wait_for_leader())
            addresses = ",".join(member.address for member in cluster.members.values())
            print_table(Path(directory), f"copycat://{addresses}", options.rounds)
        finally:
            cluster.kill()


if __name__ == "__main__":
    main()
