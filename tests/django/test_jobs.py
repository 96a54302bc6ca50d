"""Jobs get working database connections again after the database has dropped them."""

import json
import sys
from itertools import product

import pytest

from tests.support.forked import run

pytest.importorskip("django")

PROGRAM = """
import asyncio, json, logging, queue, sys, threading
import copycat, django
from asgiref.sync import sync_to_async
from copycat import blocking, coordination
from copycat.blocking import claims as blocking_claims
from copycat.coordination import Retry, election, items
from django.conf import settings
from django.db import connection, connections, transaction

database, api, kind, handling = sys.argv[1:]
logging.disable()
election.CAMPAIGN_DELAY_SECONDS = blocking_claims.CAMPAIGN_DELAY_SECONDS = 0.01
if handling == "catch":
    items.ITEM_REUSE_SECONDS = 0
settings.configure(DATABASES={"default": json.loads(database)})
django.setup()
outcomes, dropped, shared = queue.Queue(), [], connections["default"]
if connection.vendor == "sqlite":  # Django assumes that SQLite never drops a connection
    type(shared).is_usable = lambda self: self.connection not in dropped
if api == "transaction":  # as in a test that shares its connection with other threads
    shared.inc_thread_sharing()
    transaction.atomic().__enter__()
    dropped.append(None)

def job(_):
    if api == "transaction":
        connections["default"] = shared
    try:
        connection.cursor().execute("select 1")
    except Exception:
        outcomes.put("failed")
        if handling == "catch":
            return
        raise
    if not dropped:
        dropped.append(connection.connection)
        connection.connection.close()
    outcomes.put("worked")

def start(cc, jobs, leaders, function, **options):
    if kind == "periodic":
        return cc.run_periodic("job", function, every=0.01, **options)
    if kind == "queue":
        return jobs.run(function, retry=Retry(pause=0.01), **options)
    if kind == "listener":
        return leaders.on_election(lambda epoch: (function(epoch), leaders.resign()))
    while kind == "run":
        leaders.run(function)
    return leaders.keep(function, **options)

async def work_async():
    cc = await copycat.open()
    jobs = await cc.create("jobs", coordination.DistributedQueue)
    await jobs.put_all([1, 2, 3, 4])
    leaders = await cc.create("leaders", coordination.DistributedLeaderElection)
    await start(cc, jobs, leaders, sync_to_async(job) if api == "async" else job, thread=api == "plain")

def work():
    if api in ("async", "plain"):
        return asyncio.run(work_async())
    cc = blocking.open()
    jobs = cc.create("jobs", blocking.DistributedQueue)
    jobs.put_all([1, 2, 3, 4])
    start(cc, jobs, cc.create("leaders", blocking.DistributedLeaderElection), job)

threading.Thread(target=work, daemon=True).start()
print(*(outcomes.get(timeout=20) for _ in range(4)))
"""


@pytest.mark.nightly_after(7)
@pytest.mark.long
@pytest.mark.parametrize(
    ("api", "kind", "handling"),
    [
        *product(["blocking", "async", "plain", "transaction"], ["periodic", "queue", "keep"], ["raise"]),
        *product(["blocking", "async"], ["periodic", "queue", "keep"], ["catch"]),
        *product(["blocking"], ["run", "listener"], ["catch"]),
    ],
)
def test_dropped_connection_fails_at_most_one_item(tmp_path, api, kind, handling):
    database = json.dumps({"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db"), "CONN_MAX_AGE": None})
    ended = run(
        [sys.executable, "-c", PROGRAM, database, api, kind, handling], capture_output=True, text=True, check=False
    )

    may_fail = kind == "queue" and api in ("async", "blocking")
    outcomes = ended.stdout.split()
    assert outcomes[2:] == ["worked", "worked"], ended.stderr
    assert may_fail or outcomes[1] == "worked"


IDLE_WORKER = """
import sys, threading, time
from copycat import blocking
from django.conf import settings
from django.db import connections, transaction

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
used, together = {}, threading.Barrier(2)

def work(job):
    together.wait(20)
    transaction.set_autocommit(job.item == "automatic")
    used[job.item] = connections["default"]

with blocking.open() as cc:
    jobs = cc.create("jobs", blocking.DistributedQueue)
    jobs.put_all(["automatic", "manual"])
    (worker := threading.Thread(target=lambda: jobs.run(work, at_once=2))).start()
    jobs.join()
    while used["automatic"].connection:
        time.sleep(0.5)
    assert used["manual"].connection
worker.join()
assert not used["manual"].connection
"""


@pytest.mark.long
def test_idle_worker_closes_its_connection_unless_it_is_in_a_manual_transaction(tmp_path):
    run([sys.executable, "-c", IDLE_WORKER, str(tmp_path / "db")], timeout=40, check=True)


MANUAL_TRANSACTIONS = """
import logging, sys, threading
from copycat import blocking
from copycat.blocking import function_threads
from django.conf import settings
from django.db import connection, transaction

logging.disable()
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
function_threads.ITEM_REUSE_SECONDS = 0
connection.cursor().execute("create table rows (step int)")
actions = {
    "begin": lambda: transaction.set_autocommit(False),
    "write": lambda: connection.cursor().execute("insert into rows values (1)"),
    "commit": transaction.commit,
    "fail": lambda: 1 / 0,
}
with blocking.open() as cc:
    jobs = cc.create("jobs", blocking.DistributedQueue)
    jobs.put_all(sys.argv[2:])
    work = lambda job: [actions[name]() for name in job.item.split()]
    threading.Thread(target=lambda: jobs.run(work, attempts=1)).start()
    jobs.join()
print(*connection.cursor().execute("select count(*) from rows").fetchone())
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("items", "rows"),
    [
        (["begin write", "write", "commit"], 2),
        (["begin write fail", "begin write commit"], 1),
        (["begin write commit", "write"], 2),
    ],
)
def test_only_the_open_transaction_of_a_successful_job_reaches_the_next_job(tmp_path, items, rows):
    command = [sys.executable, "-c", MANUAL_TRANSACTIONS, str(tmp_path / "db"), *items]
    assert int(run(command, capture_output=True, timeout=40, check=True).stdout) == rows


GREENLET_WORKER = """
from gevent import monkey, spawn
monkey.patch_all()
import sys
from copycat import blocking
from django.conf import settings
from django.db import connections

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
used = []
with blocking.open() as cc:
    jobs = cc.create("jobs", blocking.DistributedQueue)
    jobs.put_all([1, 2])
    spawn(jobs.run, lambda _: used.append(connections["default"].cursor().db))
    jobs.join()
    assert [each.connection for each in used] == [None, None]
"""


@pytest.mark.long
def test_greenlet_of_an_item_closes_its_connection(tmp_path):
    pytest.importorskip("gevent")
    run([sys.executable, "-c", GREENLET_WORKER, str(tmp_path / "db")], timeout=40, check=True)
