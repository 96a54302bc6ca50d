"""Ordinary deployments of an edited class to real services: no start is refused, and no acknowledged result changes."""

import signal
import sys
import threading
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException

import pytest

from copycat.testing.processes import free_ports
from tests.process.deployments.releases import FIRST, HARMFUL, HARMLESS, stop_like_systemd
from tests.support.waiting import BLOCKING_SECONDS_MAX, block_until

pytestmark = [pytest.mark.process, pytest.mark.nightly, pytest.mark.posix, pytest.mark.timeout(600)]

each_edit = pytest.mark.parametrize("edit", [HARMFUL, HARMLESS], ids=["harmful", "harmless"])


def restart(site, edit, *arguments, stop=stop_like_systemd):
    """Run a service, restart it with an edit, and stop it. The check at the end is a rollback."""
    for release in (FIRST, edit):
        site.deploy(release)
        with site.running(*arguments, is_fresh=True) as service:
            site.wait_for_sales(20)
            stop(service)
    site.deploy(FIRST)
    site.assert_results_are_kept()


def reload(site, edit, *arguments):
    """Run a service, send it SIGHUP after an edit, and stop it. The check at the end is a rollback."""
    with site.running(*arguments, is_fresh=True) as service:
        site.wait_for_sales(20)
        site.deploy(edit)
        service.send_signal(signal.SIGHUP)
        site.wait_for_sales(20)
        stop_main_process(service)
    site.deploy(FIRST)
    site.assert_results_are_kept()


def stop_main_process(service):
    service.terminate()
    service.wait(BLOCKING_SECONDS_MAX)


WORKERS = """
import multiprocessing, signal
from copycat import blocking
from till import *

def work():
    sell_forever(blocking.open(DATA, shared=True, resources=[Till]).create("till", Till))

workers = [multiprocessing.get_context("fork").Process(target=work) for _ in range(2)]
for each in workers:
    each.start()
for number in (signal.SIGTERM, signal.SIGHUP):  # the test then waits for the workers, as systemd does
    signal.signal(number, signal.SIG_IGN)
open("has_forked", "w").close()
for each in workers:
    each.join()
"""


@each_edit
@pytest.mark.parametrize("further", [(), (signal.SIGHUP,)], ids=["default", "SendSIGHUP"])
def test_systemd_restarts_workers_without_signal_handlers(site, edit, further):
    def stop(service):
        block_until((site.folder / "has_forked").exists)
        (site.folder / "has_forked").unlink()
        assert stop_like_systemd(service, *further) == 0

    restart(site, edit, "-c", WORKERS, stop=stop)


@contextmanager
def customer():
    """Send requests to a free port on loopback during the block, and yield that port."""
    [port] = free_ports(1)
    ended = threading.Event()

    def buy():
        while not ended.wait(0.01):
            connection = HTTPConnection("127.0.0.1", port, timeout=BLOCKING_SECONDS_MAX)
            with closing(connection), suppress(OSError, HTTPException):
                connection.request("POST", "/")
                connection.getresponse().read()

    thread = threading.Thread(target=buy)
    thread.start()
    try:
        yield port
    finally:
        ended.set()
        thread.join()


FLASK = """
from flask import Flask
from copycat import blocking
from till import *

supervisor = blocking.Supervisor(DATA, shared=True, timeout=3, resources=[Till])
app = Flask(__name__)

@app.post("/")
def buy():
    sell(supervisor.opened().create("till", Till))
    return ""
"""
GUNICORN_HOOKS = """
import sys

control_socket_disable = True

def post_worker_init(worker):
    from shop import supervisor

    supervisor.start()

def worker_exit(server, worker):
    if "shop" in sys.modules:
        sys.modules["shop"].supervisor.close()
"""


@each_edit
@pytest.mark.parametrize(("deploy", "worker"), [(reload, "sync"), (restart, "sync"), (reload, "gevent")])
def test_gunicorn_as_in_the_guide(site, edit, deploy, worker):
    for name in {"flask", "gunicorn", worker} - {"sync"}:
        pytest.importorskip(name)
    (site.folder / "shop.py").write_text(FLASK)
    (site.folder / "gunicorn.conf.py").write_text(GUNICORN_HOOKS)
    with customer() as port:
        options = "--workers=2", f"--worker-class={worker}", f"--bind=127.0.0.1:{port}"
        deploy(site, edit, "-m", "gunicorn", "shop:app", *options)


FASTAPI = """
from contextlib import asynccontextmanager
from fastapi import FastAPI
import copycat
from till import *

supervisor = copycat.Supervisor(DATA, shared=True, timeout=3, resources=[Till])

@asynccontextmanager
async def lifespan(app):
    async with supervisor:
        yield

app = FastAPI(lifespan=lifespan)

@app.post("/")
async def buy():
    cc = await supervisor.opened()
    await sell_with_asyncio(await cc.create("till", Till))
"""
FASTAPI_WITH_LOCATION = """
from contextlib import asynccontextmanager
from fastapi import FastAPI
from copycat.plugins import Location
from till import *

place = Location(DATA, {"resources": [Till]}, setting="DATA")

@asynccontextmanager
async def lifespan(app):
    yield
    if place.is_open:
        place.copycat.close()

app = FastAPI(lifespan=lifespan)

@app.post("/")
def buy():
    sell(place.handle("till", Till))
"""


@each_edit
@pytest.mark.parametrize(
    ("source", "deploy", "workers"),
    [(FASTAPI, reload, 2), (FASTAPI, restart, 2), (FASTAPI, restart, 1), (FASTAPI_WITH_LOCATION, reload, 2)],
    ids=["reload", "restart", "one worker", "Location"],
)
def test_uvicorn_as_in_the_guide(site, edit, source, deploy, workers):
    pytest.importorskip("fastapi")
    (site.folder / "shop.py").write_text(source)
    with customer() as port:
        options = f"--workers={workers}", "--host=127.0.0.1", f"--port={port}", "--timeout-worker-healthcheck=120"
        deploy(site, edit, "-m", "uvicorn", "shop:app", "--no-access-log", *options)


CELERY = """
from celery import Celery, signals
import copycat.celery
from copycat.plugins import Location
from till import *

app = Celery("shop", broker="copycat://" + os.path.abspath("broker"))
app.conf.worker_redirect_stdouts = False
place = Location(DATA, {"resources": [Till]}, setting="DATA")

@app.task
def buy():
    sell(place.handle("till", Till))
    buy.delay()

@signals.worker_ready.connect
def begin(**options):
    buy.delay()
    buy.delay()

@signals.worker_process_shutdown.connect
def buy_once_more(**options):
    if place.is_open:
        print("> last sale begins", flush=True)
        sell(place.handle("till", Till))
        print("> last sale ends", flush=True)
"""
WORKER = "celery_command.py", "--app=shop", "worker", "--without-mingle", "--without-gossip"


@pytest.fixture
def celery_site(site):
    pytest.importorskip("celery")
    (site.folder / "shop.py").write_text(CELERY)
    # After SIGHUP, Celery runs its script again, which `python -m celery` does not allow.
    (site.folder / "celery_command.py").write_text(
        "from celery.__main__ import main\nif __name__ == '__main__': main()"
    )
    return site


@each_edit
@pytest.mark.parametrize("stop", [stop_main_process, stop_like_systemd])
@pytest.mark.parametrize("option", ["--concurrency=1", "--concurrency=2", "--pool=threads"])
def test_celery_worker_restarts(celery_site, edit, stop, option):
    restart(celery_site, edit, *WORKER, option, stop=stop)
    if stop is stop_main_process and option != "--pool=threads":
        assert celery_site.events.count("last sale ends") == celery_site.events.count("last sale begins") > 0


@pytest.mark.skipif(sys.platform == "darwin", reason="Celery does not restart on macOS")
@each_edit
def test_celery_worker_reloads(celery_site, edit):
    reload(celery_site, edit, *WORKER, "--concurrency=2")
