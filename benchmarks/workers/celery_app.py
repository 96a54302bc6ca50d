"""The application of `benchmarks.celery_tasks`. As a program, it sends the tasks that each line of its input asks for.

Each task appends the times of its start and its end to the file `finished` in the working directory.
"""

import json
import os
import sys
import time
from pathlib import Path
from random import Random

from celery import Celery, signals

import copycat.celery  # noqa: F401  # makes copycat:// known to Celery

app = Celery("celery_app", broker=os.environ.get("BENCHMARK_BROKER", "memory://"))
app.conf.result_backend_thread_safe = True  # or Celery reads all entry points for each greenlet


@app.task(name="work", ignore_result=True)
def work(seconds: float) -> None:
    began = time.time()
    if seconds:
        time.sleep(seconds)
    with open("finished", "a") as finished:
        finished.write(f"{began} {time.time()}\n")


@signals.worker_ready.connect
def announce_worker(**options: object) -> None:
    Path(f"ready-{os.getpid()}").touch()


def main() -> None:
    random = Random(0)
    for line in sys.stdin:
        count, interval, seconds, queues = json.loads(line)
        began = time.monotonic()
        for number in range(count):
            time.sleep(max(0, began + number * interval - time.monotonic()))
            work.apply_async((seconds,), queue=random.choice(queues))
        print("sent", flush=True)


if __name__ == "__main__":
    main()
