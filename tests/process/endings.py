"""Repeats something that ends, and checks that nothing accumulates: `python endings.py gevent|threads ENDING`.

It works in the current directory. Each ending is a generator that yields after each repetition.
"""

import sys
from importlib import import_module

mode, ending = sys.argv[1:]
if mode == "gevent":
    import_module("gevent.monkey").patch_all()

# ruff: noqa: E402  # gevent must patch first
import gc
import os
import subprocess
import time
import weakref
from collections import Counter
from contextlib import closing, contextmanager, suppress
from itertools import count

import psutil

from copycat import blocking
from copycat.errors import LockLostError
from copycat.plugins import Location, get_generation
from copycat.shared.opening import import_server
from copycat.testing.processes import free_ports
from copycat.web import Collector
from copycat.web.overview import ClientBackend

WARM_UP_ROUNDS = 3
ROUNDS = 8
ADDRESS = f"localhost:{free_ports(1)[0]}"


def wait_until(condition, describe=lambda: "timed out"):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.05)


@contextmanager
def other_process(arguments):
    program = f"import sys, copycat.blocking as b; cc = b.open({arguments}); print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield


def new_server():
    return other_process(f"id='a', members='a={ADDRESS}'")


def use(cc):
    with (
        closing(cc.create("values", blocking.DistributedMap)) as values,
        closing(cc.create("lock", blocking.DistributedLock)) as lock,
        values.on_update(lambda _change: None),
        lock.hold(),
    ):
        values.put("key", "value")


def open_and_close(*arguments, **options):
    while True:
        with blocking.open(*arguments, **options) as cc:
            use(cc)
        del cc
        yield


def closed_member():
    yield from open_and_close("data", id="a", members=f"a={ADDRESS}")


def closed_client():
    with new_server():
        yield from open_and_close(f"copycat://{ADDRESS}")


def closed_directory():
    while True:
        with blocking.open("data", shared=True) as cc:
            use(cc)
            state = weakref.ref(cc._awaited.server.driver.executor)
        gc.collect()
        assert state() is None, "a closed Copycat keeps its data"
        yield


def handover():
    gc.set_threshold(0)  # as in a quiet process, only Copycat starts a collection
    for number in count():
        directory = f"data{number // 2}"  # the data is written in one round, and loaded in the next
        with blocking.open(directory, shared=True) as cc:
            if number % 2 == 0:
                for key in range(10):
                    cc.create("large", blocking.DistributedMap).put(key, bytes(300_000))
            state = weakref.ref(cc._awaited.server.driver.executor)
            with other_process(f"{directory!r}, shared=True"):
                wait_until(lambda state=state: state() is None, lambda: "the first process keeps its data")
                use(cc)
        yield


def scrape_of_own_server():
    with blocking.open("data", shared=True) as cc:
        collector = Collector(cc)
        while True:
            wait_until(lambda: list(collector.collect()))
            yield


def scrape_of_other_process():
    os.environ["COPYCAT_KEEPER"] = "0"
    with other_process("'data', shared=True"):
        yield from scrape_of_own_server()


def lost_session():
    with new_server(), blocking.open(f"copycat://{ADDRESS}") as cc, blocking.open(f"copycat://{ADDRESS}") as operator:
        lock = cc.create("lost", blocking.DistributedLock)
        cc.create("values", blocking.DistributedMap).on_update(lambda _change: None)
        while True:
            with suppress(LockLostError), lock.hold() as held:
                end_session = ClientBackend(operator._awaited._client).end_session
                operator._bridge.wait(end_session, cc._awaited._client.session_id)
                wait_until(lambda: held.lost)
            use(cc)
            yield


def replaced_cluster():
    location = Location(f"copycat://{ADDRESS}", {"session_timeout": 2}, setting="test")
    for generation in count():
        with new_server():
            wait_until(lambda generation=generation: get_generation(location) == generation)
            location.handle("counter", blocking.DistributedCounter).add()
            yield


def count_all():
    gc.collect()
    process = psutil.Process()
    objects = Counter(type(each).__qualname__ for each in gc.get_objects())
    return Counter(objects, threads=process.num_threads(), descriptors=process.num_fds())


def find_growth(before):
    """Return the kinds that have grown by about one for each round. Timers and calls in flight vary by less."""
    return {kind: growth for kind, growth in (count_all() - before).items() if growth >= ROUNDS - 1}


import_server()  # otherwise a background thread imports these modules at some point between the counts
with closing(globals()[ending]()) as rounds:
    for _ in range(WARM_UP_ROUNDS):
        next(rounds)
        counts = count_all()
    for _ in range(ROUNDS):
        next(rounds)
    wait_until(lambda: not find_growth(counts), lambda: find_growth(counts))
