"""Signals and the end of a forked worker save the results of users' classes, and take nothing from a program."""

import signal

import pytest

from tests.process.deployments.releases import HARMFUL
from tests.support.waiting import BLOCKING_SECONDS_MAX

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.posix]

IMPORTS = """
import asyncio, atexit, faulthandler, hashlib, multiprocessing, os, signal, sys, threading, time
import copycat
from copycat import blocking
from copycat.io.transport.local import LocalTransport
from copycat.util.system import last_saves
from copycat.util.system.stop_signals import find_unhandled_signals
from till import *

BOTH = [signal.SIGTERM, signal.SIGHUP]

def open_till(**options):
    global cc
    cc = blocking.open(DATA, resources=[Till], **options)
    return cc.create("till", Till)

async def serve(opening):
    async with opening as cc:
        await sell_forever_with_asyncio(await cc.create("till", Till))
"""
GEVENT = "from gevent import monkey\nmonkey.patch_all()\n"

SELLERS = {
    "blocking": IMPORTS + "sell_forever(open_till())",
    "gevent": GEVENT + IMPORTS + "sell_forever(open_till(shared=True))",
    "asyncio on the program's loop": IMPORTS
    + "from copycat.raft.protocol.members import STANDALONE_MEMBER as OWN\n"
    + "options = dict(storage=copycat.Storage(DATA), transport=LocalTransport(), resources=[Till], thread=False)\n"
    + "asyncio.run(serve(copycat.CopycatReplica(OWN, [OWN], **options)))",
    "asyncio": IMPORTS + "asyncio.run(serve(copycat.open(DATA, resources=[Till])))",
    "shared": IMPORTS + "sell_forever(open_till(shared=True))",
    "a thread, while the main thread runs C code": IMPORTS
    + "threading.Thread(target=lambda: sell_forever(open_till())).start()\n"
    + "hashlib.pbkdf2_hmac('sha1', b'', b'', 2**31 - 1)",
    "gevent with a greenlet that never yields": GEVENT
    + IMPORTS
    + "till = open_till()\nfor _ in range(5):\n    sell(till)\nwhile True:\n    pass",
}


@pytest.mark.nightly_after(2)
@pytest.mark.parametrize(
    ("seller", "number"), [*((name, signal.SIGTERM) for name in SELLERS), ("blocking", signal.SIGHUP)]
)
def test_signal_ends_a_program_without_a_handler_after_saving_its_results(site, seller, number):
    has_gevent = "gevent" in seller and bool(pytest.importorskip("gevent"))
    with site.running("-c", SELLERS[seller], is_fresh=has_gevent) as program:
        site.wait_for_sales()
        program.send_signal(number)
        assert program.wait(BLOCKING_SECONDS_MAX) == -number, site.log
    site.deploy(HARMFUL)
    site.assert_results_are_kept()
    assert "Traceback" not in site.log


@pytest.mark.nightly_after(2)
@pytest.mark.parametrize(
    "then",
    [
        "pass",
        "cc.close()",
        "while True: signal.raise_signal(signal.SIGTERM)",
        "signal.signal(signal.SIGTERM, signal.SIG_IGN); threading.Event().wait()",
    ],
)
def test_nothing_that_follows_a_signal_prevents_the_save_or_the_death(site, then):
    assert site.run(f"{IMPORTS}sell(open_till())\nsignal.raise_signal(signal.SIGTERM)\n{then}") == -signal.SIGTERM
    site.deploy(HARMFUL)
    site.assert_results_are_kept()


def test_signal_is_noticed_although_eventlet_has_removed_poll(site):
    program = """
import select, types
originals = {"select": types.SimpleNamespace(poll=vars(select).pop("poll")), "os": os}
sys.modules["eventlet.patcher"] = types.SimpleNamespace(original=originals.get)
last_saves.add_last_save(lambda: print("> saved", flush=True))
signal.raise_signal(signal.SIGTERM)
"""
    assert site.run(IMPORTS + program) == -signal.SIGTERM, site.log
    assert site.events == ["saved"]


def test_first_process_of_a_container_exits_although_the_signal_cannot_kill_it(site):
    program = "open_till()\nsend, signal.raise_signal = signal.raise_signal, id\nsend(signal.SIGTERM)"
    assert site.run(IMPORTS + program) == 128 + signal.SIGTERM, site.log


def test_save_that_hangs_does_not_keep_the_process_alive(site):
    program = """
last_saves.SIGNAL_SECONDS_MAX = 0.01
last_saves.add_last_save(threading.Event().wait)
signal.raise_signal(signal.SIGTERM)
"""
    assert site.run(IMPORTS + program) == -signal.SIGTERM
    assert "stops without a new snapshot" in site.log


HANDLERS = """
received = []
def handle(number, frame):
    received.append(number)

def check_handler(number):
    received.clear()
    signal.raise_signal(number)
    assert received == [number]

signal.signal(signal.SIGTERM, handle)
till = open_till()
check_handler(signal.SIGTERM)
assert signal.signal(signal.SIGHUP, handle) is signal.SIG_DFL
check_handler(signal.SIGHUP)
sell(till)
cc.close()
for number in BOTH:
    check_handler(number)
    signal.signal(number, signal.SIG_DFL)

till = open_till()
assert find_unhandled_signals() == []
with open("traceback", "w") as file:
    faulthandler.register(signal.SIGHUP, file, all_threads=False)
    sell(till)
    cc.close()
    assert find_unhandled_signals() == [signal.SIGTERM]
    signal.raise_signal(signal.SIGHUP)
assert os.path.getsize("traceback")
"""


def test_programs_handlers_win_whenever_they_are_installed(site):
    assert site.run(IMPORTS + HANDLERS) == 0, site.log


UNAFFECTED = """
def is_untouched():
    return find_unhandled_signals() == BOTH and "copycat-signals" not in {each.name for each in threading.enumerate()}

with blocking.open("plain"), blocking.open(resources=[Till]) as in_memory:
    sell(in_memory.create("till", Till))
    assert is_untouched()

blocking.open(DATA, resources=[Till]).close()
descriptors = os.listdir("/dev/fd")
with blocking.open(DATA, resources=[Till]):
    blocking.open("other", resources=[Till]).close()
    assert find_unhandled_signals() == []
assert is_untouched()
assert len(os.listdir("/dev/fd")) == len(descriptors)
"""


def test_signals_are_caught_only_while_a_member_has_results_to_save(site):
    assert site.run(IMPORTS + UNAFFECTED) == 0, site.log


CHILDREN = """
till = open_till()
for number in BOTH * 3:
    if not (child := os.fork()):
        time.sleep(100)
        os._exit(0)
    os.kill(child, number)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -number
    sell(till)
assert not {*BOTH} & signal.pthread_sigmask(signal.SIG_BLOCK, [])
assert find_unhandled_signals() == []
"""


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("prefix", ["", GEVENT], ids=["threads", "gevent"])
def test_signal_to_a_forked_child_kills_only_the_child(site, prefix):
    if prefix:
        pytest.importorskip("gevent")
    with site.running("-c", prefix + IMPORTS + CHILDREN, is_fresh=bool(prefix)) as program:
        assert program.wait(BLOCKING_SECONDS_MAX) == 0, site.log


SIGNAL_DURING_FORK = """
import ctypes

def signal_the_thread_of_a_library():
    if threading.current_thread() is threading.main_thread():
        libc.pthread_kill(thread, int(signal.SIGTERM))
        time.sleep(2)

libc, thread = ctypes.CDLL(None), ctypes.c_void_p()
libc.pthread_create(ctypes.byref(thread), None, ctypes.cast(libc.sleep, ctypes.c_void_p), ctypes.c_void_p(1000))
os.register_at_fork(before=signal_the_thread_of_a_library)  # it runs after the hooks that are registered later
open_till()
if os.fork():
    time.sleep(100)
os._exit(0)
"""


@pytest.mark.nightly  # the handler reads the stacks of other threads, which run here, unlike in a real fork
def test_signal_that_a_thread_in_c_takes_during_a_fork_ends_the_program(site):
    with site.running("-c", IMPORTS + SIGNAL_DURING_FORK, is_fresh=True) as program:
        assert program.wait(BLOCKING_SECONDS_MAX) == -signal.SIGTERM, site.log


WORKER = """
def sell_late(till):
    sell(till)
    print("> sold late", flush=True)

def sell_after_main_thread(till):
    threading.main_thread().join()
    sell_late(till)

def work(ending):
    till = open_till(shared=True)
    sell(till)
    if ending == "a thread":
        threading.Thread(target=sell_after_main_thread, args=[till]).start()
    elif ending == "an exit handler":
        atexit.register(sell_late, till)
    elif ending == "SIGTERM":
        signal.raise_signal(signal.SIGTERM)

if __name__ == "__main__":
    child = multiprocessing.get_context(sys.argv[1]).Process(target=work, args=[sys.argv[2]])
    child.start()
    child.join()
    print("> status", child.exitcode)
"""


@pytest.mark.nightly_after(2)
@pytest.mark.parametrize(
    ("method", "ending", "events"),
    [
        ("fork", "a return", ["status 0"]),
        ("fork", "a thread", ["sold late", "status 0"]),
        ("fork", "SIGTERM", ["status -15"]),
        ("forkserver", "a return", ["status 0"]),
        ("spawn", "an exit handler", ["sold late", "status 0"]),
    ],
)
def test_child_of_multiprocessing_saves_after_its_last_call(site, method, ending, events):
    assert site.run(IMPORTS + WORKER, method, ending) == 0
    assert site.events == events, site.log
    site.deploy(HARMFUL)
    site.assert_results_are_kept()


POOL_PROCESS = """
from celery import signals
import copycat.celery

@signals.worker_process_shutdown.connect
def sell_at_the_end(**options):
    sell(till)
    print("> sold late", flush=True)

signals.worker_process_init.send(None)
till = open_till()
signals.worker_process_shutdown.send(None)
os._exit(0)
"""


def test_process_of_celerys_pool_saves_after_the_applications_receivers(site):
    pytest.importorskip("celery")
    assert site.run(IMPORTS + POOL_PROCESS) == 0
    assert site.events == ["sold late"], site.log
    site.deploy(HARMFUL)
    site.assert_results_are_kept()
