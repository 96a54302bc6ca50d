"""One member of a cluster of PySyncObj, an embedded Raft library. Usage: `peer_member OWN OTHERS JOURNAL JOB`.

The process prints "leader" or "follower" once a leader is elected. If it then reads WORK from stdin, it runs JOB, a
put-only job of `copycat.cli.bench_client`. The job runs inside the member's process, because that is how the library is
used. PySyncObj writes a journal, but has no setting that makes it wait for the disk.
"""

import asyncio
import json
import random
import sys
from asyncio import Future
from functools import partial
from typing import Any

from copycat.cli.bench_client import BenchJob
from copycat.cli.measuring import LoadGenerator, Measurements, run_measured_load
from copycat.util.loop_thread import new_event_loop

WORK_COMMAND = "work"
LEADER = "leader"
FOLLOWER = "follower"
POLL_S = 0.05


class PySyncObjMember:
    """A PySyncObj member with a replicated dict."""

    def __init__(self, own: str, others: list[str], journal: str) -> None:
        from pysyncobj import SyncObj, SyncObjConf
        from pysyncobj.batteries import ReplDict

        self._values = ReplDict()
        self._member = SyncObj(own, others, conf=SyncObjConf(journalFile=journal), consumers=[self._values])
        self._own_address = own
        self._loop = asyncio.get_running_loop()

    async def wait_for_role(self) -> str:
        """Wait until the cluster has a leader and this member is ready, and return "leader" or "follower"."""
        while True:
            status = self._member.getStatus()
            leader = status["leader"]
            if leader is not None and self._member.isReady() and status["partner_nodes_count"] == 2:
                return LEADER if str(leader) == self._own_address else FOLLOWER
            await asyncio.sleep(POLL_S)

    def put(self, key: str, value: bytes) -> "Future[Any]":
        """Set a key, and return a future that completes when a quorum has the write."""
        future: Future[Any] = self._loop.create_future()
        self._values.set(
            key, value, callback=lambda _, error: self._loop.call_soon_threadsafe(complete_future, future, error)
        )
        return future


def complete_future(future: "Future[Any]", error: Any) -> None:
    """Complete `future` from a PySyncObj error code, where 0 means success. This must run on the event loop."""
    if error:
        future.set_exception(RuntimeError(f"PySyncObj failed with {error}"))
    else:
        future.set_result(None)


async def main(own: str, others: list[str], journal: str, job: BenchJob) -> Measurements | None:
    """Run the member, and run the job if WORK arrives on stdin. Return None if stdin is closed first."""
    members = PySyncObjMember(own, others, journal)
    print(await members.wait_for_role(), flush=True)
    line = await asyncio.to_thread(sys.stdin.readline)
    if line.strip() != WORK_COMMAND:
        return None
    keys = [f"{job.client}-{number}" for number in range(job.keys)]
    rng = random.Random(job.client)
    value = random.Random(job.client).randbytes(job.value_bytes)
    put = partial(_put_random_key, members, keys, value, rng)
    return await run_measured_load(LoadGenerator([put], job.in_flight), job.seconds)


def _put_random_key(members: PySyncObjMember, keys: list[str], value: bytes, rng: random.Random) -> "Future[Any]":
    return members.put(keys[int(rng.random() * len(keys))], value)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        found = runner.run(main(sys.argv[1], sys.argv[2].split(","), sys.argv[3], BenchJob(**json.loads(sys.argv[4]))))
    if found is not None:
        print(json.dumps(found), flush=True)
