"""One of several processes sends the invoices, every night at 03:00 in Rome. Run this in two terminals:

python once_a_night.py
"""

from copycat import blocking
from copycat.coordination import PeriodicRun


def send_invoices(run: PeriodicRun) -> None:
    print("sending the invoices of", run.scheduled_at.date(), flush=True)


if __name__ == "__main__":  # a process pool in the job imports this file again
    with blocking.open("~/shop-data", shared=True) as cc:  # a path that outlasts deployments
        cc.run_periodic("billing", send_invoices, cron="0 3 * * *", timezone="Europe/Rome")
