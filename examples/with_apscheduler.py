"""APScheduler in several processes, one of which runs the jobs. Run this in two terminals, then stop one:

python with_apscheduler.py
"""

import os

from apscheduler.schedulers.background import BackgroundScheduler

from copycat import blocking
from copycat.blocking import DistributedLeaderElection
from copycat.coordination import Term


def report() -> None:
    print(f"process {os.getpid()} works", flush=True)


def schedule(term: Term) -> None:
    scheduler = BackgroundScheduler()
    scheduler.add_job(report, "interval", seconds=1)
    scheduler.start()
    try:
        term.wait()  # until this process is no longer the leader
    finally:
        scheduler.shutdown()  # waits for a running job, also after Ctrl-C, before another process leads


with blocking.open("~/shop-data", shared=True) as cc:  # a path that outlasts deployments
    cc.create("scheduler", DistributedLeaderElection).keep(schedule)
