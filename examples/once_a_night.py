"""One of several processes sends the invoices, every night at 03:00 in Rome. Run this in two terminals:

python once_a_night.py
"""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from copycat import blocking
from copycat.blocking import DistributedAtomicValue, DistributedLeaderElection
from copycat.coordination import Term


def nights(term: Term) -> None:
    while not term.wait(1):  # sleeps a second; True once this process is no longer the leader
        night = (datetime.now(ZoneInfo("Europe/Rome")) - timedelta(hours=3)).date().isoformat()  # changes at 03:00
        if night > (done.get() or ""):
            print("sending the invoices of", night, flush=True)
            done.set(night, guard=term)  # if this process dies first, the next leader repeats the night


with blocking.open("data/", shared=True) as cc:
    done = cc.create("nightly/done", DistributedAtomicValue[str])
    cc.create("nightly", DistributedLeaderElection).keep(nights)
