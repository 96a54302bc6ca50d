"""Small blocking calls to a class like that of the README, in the process that serves the shared directory.

The program runs without uvloop, like the base installation.
"""

import sys

from benchmarks.workers.shops.workload import Job, mean_us, read_job, report_and_exit
from copycat import blocking
from copycat.resource import StateMachine, command, query


class Tickets(StateMachine):
    """The owners of sold tickets."""

    owners: dict[int, str]

    def __init__(self) -> None:
        self.owners = {}

    @command
    def sell(self, name: str) -> int:
        self.owners[len(self.owners) + 1] = name
        return len(self.owners)

    @query
    def sold(self) -> int:
        return len(self.owners)


def measure(job: Job) -> None:
    """Measure a query, a command, and a lock's block around a get and a put."""
    cc = blocking.open(job.directory, shared=True, resources=[Tickets])
    tickets = cc.create("tickets", Tickets)
    lock = cc.create("lock", blocking.DistributedLock)
    logins = cc.create("logins", blocking.DistributedMap[str, int])

    def count_login(_number: int) -> None:
        with lock:
            logins.put("ann", (logins.get("ann") or 0) + 1)

    calls = {"query_us": lambda _: tickets.sold(), "command_us": lambda _: tickets.sell("ann"), "lock_us": count_login}
    results = {}
    for name, call in calls.items():
        mean_us(call, job.calls)  # Copycat checks the first calls of a method more thoroughly
        results[name] = mean_us(call, job.calls)
    report_and_exit(results)


if __name__ == "__main__":
    sys.modules["uvloop"] = None  # its import now fails
    measure(read_job())
