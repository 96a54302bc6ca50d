"""The application of `benchmarks.celery_tasks`. As a program, it sends the tasks that each line of its input asks for.

Each task `work` appends the times of its start and its end to the file `finished` in the working directory. The body
of a chord appends the times of its header's end and of its own start. Each poll adds a line to the file `polls`.
"""

import json
import os
import sys
import time
from pathlib import Path
from random import Random

from celery import Celery, Task, chord, signals

import copycat.celery  # noqa: F401  # makes copycat:// known to Celery

app = Celery("celery_app", broker=os.environ.get("BENCHMARK_BROKER", "memory://"))
app.conf.result_backend_thread_safe = True  # or Celery reads all entry points for each greenlet
app.conf.result_backend = os.environ.get("BENCHMARK_BACKEND")
app.conf.result_backend_transport_options = {"count_chords": True}  # for a comparison with 0.18


@app.task(name="work", ignore_result=True)
def work(seconds: float) -> None:
    began = time.time()
    if seconds:
        time.sleep(seconds)
    with open("finished", "a") as finished:
        finished.write(f"{began} {time.time()}\n")


@app.task(name="read_clock")
def read_clock() -> float:
    return time.time()


@app.task(name="body")
def body(header_ends: list[float]) -> None:
    began = time.time()
    with open("finished", "a") as finished:
        finished.write(f"{max(header_ends)} {began}\n")


def note_poll(task: Task, **options: object) -> None:
    if task.name == "celery.chord_unlock":
        with open("polls", "a") as polls:
            polls.write("\n")


if app.conf.result_backend:  # a handler would add to the cost of a task in the other comparisons
    signals.task_prerun.connect(note_poll)


@signals.worker_ready.connect
def announce_worker(**options: object) -> None:
    Path(f"ready-{os.getpid()}").touch()


def main() -> None:
    random = Random(0)
    for line in sys.stdin:
        count, interval, seconds, queues, is_chord = json.loads(line)
        began = time.monotonic()
        for number in range(count):
            time.sleep(max(0, began + number * interval - time.monotonic()))
            queue = random.choice(queues)
            if is_chord:
                chord([read_clock.s().set(queue=queue) for _ in range(2)])(body.s())
            else:
                work.apply_async((seconds,), queue=queue)
        print("sent", flush=True)


if __name__ == "__main__":
    main()
