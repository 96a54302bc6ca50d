"""The shop as a Lua script of a Redis server, which flushes each command. An order is stored as JSON."""

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import redis

from benchmarks.workers.shops.workload import (
    DAY_MS,
    RECEIPTS_KEPT,
    Job,
    Order,
    Receipt,
    Results,
    check_restored,
    make_order,
    mean_us,
    order_id,
    peak_mib,
    peak_mib_until,
    read_job,
    report_and_exit,
)

FILL_BATCH_SIZE = 1000
POLL_SECONDS = 0.02
TIMEOUT_SECONDS = 60.0
SERVER_OPTIONS = ("--port", "0", "--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0")

PLACE_SCRIPT = f"""
    local order, cents = cjson.decode(ARGV[1]), 0
    for _, line in ipairs(order.lines) do
        cents = cents + line.quantity * line.cents
    end
    redis.call('hset', 'orders', order.id, ARGV[1])
    redis.call('zadd', 'due', ARGV[2], order.id)
    redis.call('xadd', 'receipts', 'maxlen', '~', {RECEIPTS_KEPT}, '*', 'id', order.id, 'cents', cents)
    return cents
"""


@contextmanager
def running_server(job: Job) -> Iterator[tuple[Any, int]]:
    """Start a server, and yield a client and the server's process id once the server has loaded its data."""
    socket = Path(job.directory, f"{job.phase}.socket")
    command = ["redis-server", *SERVER_OPTIONS, "--save", "", "--unixsocket", str(socket)]
    with subprocess.Popen(command, cwd=job.directory, stdout=subprocess.DEVNULL) as server:
        try:
            wait_until(socket.exists)
            client: Any = redis.Redis(unix_socket_path=str(socket))
            wait_until(lambda: not client.info("persistence")["loading"])
            yield client, server.pid
        finally:
            server.kill()


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with suppress(redis.ConnectionError):  # the server is still starting
            if condition():
                return
        time.sleep(POLL_SECONDS)
    raise TimeoutError(f"waited {TIMEOUT_SECONDS:g} s for redis-server")


def cpu_seconds(process_id: int) -> float:
    """Return the CPU time of a process, from the clock of clock_getcpuclockid(3), which Python lacks."""
    return time.clock_gettime(~process_id << 3 | 2)


def fill(job: Job) -> Results:
    """Fill the shop, and measure how long the server pauses to fork the process that writes a snapshot."""
    with running_server(job) as (client, server_id):
        for first in range(0, job.size, FILL_BATCH_SIZE):
            orders = {each: make_order(each, job.size) for each in range(first, min(first + FILL_BATCH_SIZE, job.size))}
            client.hset("orders", mapping={order.id: msgspec.json.encode(order) for order in orders.values()})
            client.zadd("due", {order.id: number + DAY_MS for number, order in orders.items()})
        began = cpu_seconds(server_id)
        client.bgrewriteaof()
        pause_ms = (cpu_seconds(server_id) - began) * 1000
        mib = peak_mib_until(lambda: not client.info("persistence")["aof_rewrite_in_progress"], server_id)
        child_seconds = sum(client.info("cpu")[f"used_cpu_{mode}_children"] for mode in ("user", "sys"))
    return {"pause_ms": pause_ms, "snapshot_ms": pause_ms + child_seconds * 1000, "snapshot_mib": mib}


def use(job: Job) -> Results:
    """Measure the server's start and memory, and a query and a command in client and server together."""
    decoder = msgspec.json.Decoder(Order)
    with running_server(job) as (client, server_id):

        def find(number: int) -> Order:
            return decoder.decode(client.hget("orders", order_id(number, job.size)))

        def place(number: int) -> Receipt:
            order = make_order(number, job.size)
            return Receipt(order.id, script(args=[msgspec.json.encode(order), number + DAY_MS]))

        def clock() -> float:
            return time.process_time() + cpu_seconds(server_id)

        check_restored(find(job.size - 1), job.size)
        results = {"start_ms": cpu_seconds(server_id) * 1000, "mib": peak_mib(server_id)}
        script = client.register_script(PLACE_SCRIPT)
        results["repeated_us"] = mean_us(lambda _: find(0), job.calls, clock)
        return results | {"query_us": mean_us(find, job.calls, clock), "command_us": mean_us(place, job.calls, clock)}


if __name__ == "__main__":
    given = read_job()
    report_and_exit(fill(given) if given.phase == "fill" else use(given))
