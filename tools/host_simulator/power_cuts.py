"""Cut the power of a simulated host again and again, while its processes make durable and non-durable writes.

    python -m tools.host_simulator.power_cuts --seeds 50 --cuts 10

Between the cuts, processes are killed and closed, snapshots are taken, and the disk runs full.
The invariants are:

- A durable write that was acknowledged or read is never lost, and neither is the expiry of a durable entry.
- Fencing tokens only increase, and so do the versions of a non-durable map.
- A non-durable entry has its last acknowledged value. After a power cut it may be absent, but it is never older.
"""

import argparse
import asyncio
import logging
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError
from copycat.handle import Copycat
from copycat.transaction import Transaction
from tools.host_simulator.machine import SharedMachine, simulate_machine

PROCESS_COUNT = 3
KEYS_PER_PROCESS = 3
CALL_TIMEOUT_SECONDS = 30.0

Entries = DistributedMap[str, int] | DistributedCache[str, int]


@dataclass(slots=True)
class PowerCutReport:
    """The violations that one seed found, and how often each kind of call and fault occurred."""

    problems: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)


class PowerCutRun:
    """Runs the processes and the faults of one seed. Each process has a slot, and writes only the keys of that slot."""

    def __init__(self, machine: SharedMachine, report: PowerCutReport) -> None:
        self._machine = machine
        self._report = report
        self._rng = machine.streams["power cuts"]
        self._numbers = count(1)
        self._process_by_slot: dict[int, str] = {}
        self._durable_share = self._rng.choice((0.03, 0.1, 0.4))
        # The values that each entry may have, by path and key. There are several after a call with an unknown outcome.
        self._allowed: dict[tuple[str, str], set[int | None]] = {}
        self._highest_read: dict[str, int] = {}  # of each key of the ledger, whose values only increase
        self._expired_keys: list[str] = []
        self._token = 0
        self._version = 0

    async def run(self, cuts: int) -> None:
        """Inject faults until the power has been cut `cuts` times, and then let all processes check their keys."""
        machine = self._machine
        rng = self._rng
        while machine.faults["power lost"] < cuts:
            self._start_missing_processes()
            # The shortest pauses end during the recovery from the previous fault.
            await asyncio.sleep(rng.uniform(0, rng.choice((0.02, 0.3, 0.3, 0.8))))
            fault = rng.choice(("cut", "cut", "cut", "kill", "kill all", "reboot", "fill disk"))
            self._report.counts[fault] += 1
            driver = machine.servers[name].driver if (name := machine.serving_process()) else None
            if driver is not None and rng.random() < 0.3:
                # Make a snapshot due, which may get ahead of the synced log, and let the fault strike around its end.
                driver.snapshots.taker.log_bytes_since_snapshot = sys.maxsize
                await asyncio.sleep(rng.uniform(0, 0.05))
            if fault == "cut":
                self._cut_power()
            elif fault == "kill":
                machine.kill(machine.serving_process() or rng.choice([*machine.hosts]))
            elif fault == "kill all":
                machine.kill(*machine.hosts)
            elif fault == "reboot":
                await asyncio.gather(*map(machine.close, machine.live_processes), return_exceptions=True)
                self._cut_power()
            else:
                machine.disk.free_bytes = rng.randrange(200)
                await asyncio.sleep(rng.uniform(0, 0.5))
                if rng.random() < 0.5:
                    machine.kill(*machine.hosts)
                machine.disk.heal()
        machine.kill(*machine.hosts)
        for slot in range(PROCESS_COUNT):
            name = f"judge-{slot}"
            cc = await machine.client(name)
            await machine.run_on(name, self._open_and_check(cc, slot))

    def _cut_power(self) -> None:
        machine = self._machine
        self._report.counts["cuts with unsynced writes"] += any(
            inode.dirty_pages and path.endswith(".log") for path, inode in machine.disk._inodes_by_path.items()
        )
        machine.lose_power()
        for (path, _), values in self._allowed.items():
            if path != "ledger":
                values.add(None)

    def _start_missing_processes(self) -> None:
        machine = self._machine
        for slot in range(PROCESS_COUNT):
            if self._process_by_slot.get(slot) not in machine.live_processes:
                name = self._process_by_slot[slot] = f"process-{next(self._numbers)}"
                cc = machine.create_process(name, timeout=CALL_TIMEOUT_SECONDS)
                machine.run_on(name, self._work(name, cc, slot))

    async def _work(self, name: str, cc: Copycat, slot: int) -> None:
        # A call that failed may still take effect later, so the process exits, as it would if it could not open.
        with suppress(CopycatError):
            await cc.open()
            ledger, pages, hits = await self._open_and_check(cc, slot)
            lock = await cc.create("lock", DistributedLock)
            leases = await cc.create("leases", DistributedMap[str, int])
            durable: list[Callable[[], Awaitable[None]]] = [
                *[lambda: self._write(ledger, f"{slot}-0", next(self._numbers))] * 4,
                lambda: self._write_both(cc, ledger, hits, f"{slot}-0"),
                *[lambda: self._take_token(lock)] * 2,
                lambda: self._watch_expiry(leases, pages, f"{slot}-0"),
            ]
            while True:
                if self._rng.random() < self._durable_share:
                    await self._rng.choice(durable)()
                else:
                    await self._change_or_read(ledger, pages, hits, f"{slot}-{self._rng.randrange(KEYS_PER_PROCESS)}")
                await asyncio.sleep(self._rng.expovariate(50))
        self._machine.loop.call_at_true(self._machine.now, self._machine.kill, name)

    async def _open_and_check(self, cc: Copycat, slot: int) -> tuple[Any, Any, Any]:
        ledger = await cc.create("ledger", DistributedMap[str, int])
        pages = await cc.create("pages", DistributedCache[str, int], durable=False)
        hits = await cc.create("hits", DistributedMap[str, int], durable=False)
        leases = await cc.create("leases", DistributedMap[str, int])
        for key in self._expired_keys[-3:]:
            self._require(await leases.get(key) is None, f"the durable entry {key} is back after its expiry")
        await self._check(ledger, f"{slot}-0")
        for number in range(KEYS_PER_PROCESS):
            await self._check(pages, f"{slot}-{number}")
            await self._check(hits, f"{slot}-{number}")
        return ledger, pages, hits

    async def _change_or_read(self, ledger: Any, pages: Any, hits: Any, key: str) -> None:
        entries = self._rng.choice((pages, hits))
        choice = self._rng.random()
        if choice < 0.1:
            await self._read_ledger(ledger, f"{self._rng.randrange(PROCESS_COUNT)}-0")
        elif choice < 0.5:
            await self._write(entries, key, None)
        else:
            before = self._version
            await self._write(entries, key, next(self._numbers))
            if entries is hits and (entry := await hits.entry(key)) is not None:
                self._require(entry.version > before, f"version {entry.version} follows version {before}")
                self._version = max(self._version, entry.version)

    async def _write(self, entries: Entries, key: str, value: int | None) -> None:
        self._allowed.setdefault((entries.path, key), {None}).add(value)
        await (entries.remove(key) if value is None else entries.put(key, value))
        self._allowed[entries.path, key] = {value}
        self._report.counts["durable writes" if entries.path == "ledger" else "non-durable writes"] += 1

    async def _write_both(self, cc: Copycat, ledger: Any, hits: Any, key: str) -> None:
        value = next(self._numbers)

        async def write(transaction: Transaction) -> None:
            transaction.use(hits).put(key, value)
            transaction.use(ledger).put(key, value)

        for path in ("hits", "ledger"):
            self._allowed.setdefault((path, key), {None}).add(value)
        await cc.transaction(write)
        for path in ("hits", "ledger"):
            self._allowed[path, key] = {value}

    async def _take_token(self, lock: DistributedLock) -> None:
        token = await lock.lock()
        self._require(token > self._token, f"token {token} follows token {self._token}")
        self._token = token
        self._report.counts["tokens"] += 1
        await asyncio.sleep(self._rng.uniform(0, 0.05))
        await lock.unlock()

    async def _watch_expiry(self, leases: DistributedMap[str, int], pages: Entries, key: str) -> None:
        """Let a durable entry expire in the block of a non-durable write, and remember that it was seen to be gone."""
        lease = f"lease-{next(self._numbers)}"
        await leases.put(lease, 1, ttl=0.15)
        while await leases.get(lease) is not None:
            await self._write(pages, key, next(self._numbers))
            await asyncio.sleep(0.02)
        self._expired_keys.append(lease)

    async def _read_ledger(self, ledger: Entries, key: str) -> None:
        before = self._highest_read.get(key, 0)
        value = await ledger.get(key) or 0
        self._require(value >= before, f"the durable entry {key} was read as {before}, and is now {value}")
        self._highest_read[key] = max(value, self._highest_read.get(key, 0))

    async def _check(self, entries: Entries, key: str) -> None:
        # The write of a killed process may still be in flight, so the check does not narrow the allowed values.
        allowed = self._allowed.get((entries.path, key), {None})
        value = await entries.get(key)
        self._require(value in allowed, f"{entries.path} has {value} at {key}, not one of {allowed}")
        self._report.counts["checks"] += 1

    def _require(self, condition: bool, problem: str) -> None:
        if not condition:
            self._report.problems.append(f"at {self._machine.now:.3f} s: {problem}")


def run_power_cuts(seed: int, cuts: int) -> PowerCutReport:
    """Simulate one seed with `cuts` power cuts. Failures are listed in the returned report, and are never raised."""
    report = PowerCutReport()
    try:
        simulate_machine(lambda machine: PowerCutRun(machine, report).run(cuts), seed=seed, keepers=seed % 2 == 1)
    except Exception as error:
        report.problems.append(f"{type(error).__name__}: {error}")
    return report


def main() -> int:
    """Run many seeds, print their problems and totals, and return the exit status."""
    parser = argparse.ArgumentParser(description="Simulate power cuts with durable and non-durable writes.")
    parser.add_argument("--seeds", type=int, default=50)
    parser.add_argument("--cuts", type=int, default=10, help="power cuts per seed")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    totals = Counter[str]()
    for seed in range(options.seeds):
        report = run_power_cuts(seed, options.cuts)
        totals += report.counts + Counter({"failed seeds": bool(report.problems)})
        for problem in report.problems[:3]:
            print(f"seed {seed}: {problem}", flush=True)
    print(", ".join(f"{name}: {number}" for name, number in sorted(totals.items())))
    return int(totals["failed seeds"] > 0)


if __name__ == "__main__":
    sys.exit(main())
