"""Celery without a server: broker, results and schedule are in a directory. Start any number of these:

celery --app with_celery worker --beat --scheduler copycat.celery.Scheduler
"""

import os
from pathlib import Path

from celery import Celery

import copycat.celery  # noqa: F401  # makes copycat:// known to Celery

DATA = Path(__file__).resolve().parent / "data"  # in production, a fixed path that outlasts deployments

app = Celery("shop", broker=f"copycat://{DATA}", backend=f"copycat://{DATA}")
app.conf.beat_schedule = {"report": {"task": "with_celery.report", "schedule": 1.0}}


@app.task
def report() -> None:
    print(f"worker {os.getpid()} reports", flush=True)


@app.task(acks_late=True)  # done again if its worker is killed
def add(one: int, other: int) -> int:
    return one + other
