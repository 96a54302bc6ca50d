"""Flask's development server, whose reloader runs this file in two processes:

python with_flask.py
"""

import logging
import os
import time
from threading import Thread

from flask import Flask
from werkzeug.serving import is_running_from_reloader

from copycat import blocking
from copycat.blocking import DistributedLeaderElection
from copycat.coordination import Term
from copycat.plugins import TROUBLE

app = Flask(__name__)


def job(term: Term) -> None:
    while not term.wait(1):
        print(f"worker {os.getpid()} works", flush=True)


def take_part() -> None:
    while True:
        try:
            with blocking.open("data/", shared=True) as cc:
                cc.create("job", DistributedLeaderElection).keep(job)
            return  # the process is exiting
        except TROUBLE as error:
            logging.getLogger(__name__).warning("the job waits for Copycat: %s", error)
            time.sleep(1)


if __name__ == "__main__":
    if is_running_from_reloader():  # only in the child, which restarts after each edit
        Thread(target=take_part, daemon=True).start()
    app.run(port=int(os.environ.get("PORT", "5000")), debug=True)
