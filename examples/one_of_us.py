"""One of several processes works. Run this in two terminals."""

import os

from copycat import blocking
from copycat.coordination import Term


def job(term: Term) -> None:
    while not term.wait(1):  # True once the leadership is lost
        print(f"process {os.getpid()} works", flush=True)


with blocking.open("data/", shared=True) as cc:
    cc.create("job", blocking.DistributedLeaderElection).run(job)
