"""A WSGI application on several workers, one of which does a job. gunicorn reads its settings here, too:

gunicorn --config with_gunicorn.py --workers 4 with_gunicorn:app
"""

import logging
import os
import time
from collections.abc import Callable, Iterable
from threading import Thread
from typing import Any

from copycat import blocking
from copycat.blocking import DistributedLeaderElection
from copycat.coordination import Term
from copycat.plugins import TROUBLE


def job(term: Term) -> None:
    while not term.wait(1):  # sleeps a second; True once this worker is no longer the leader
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


def post_worker_init(worker: Any) -> None:  # gunicorn calls this in each worker, also with --preload
    Thread(target=take_part, daemon=True).start()


def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"hello\n"]
