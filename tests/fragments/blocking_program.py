"""Runs a blocking fragment again and again, and prints how each round ends. `test_machines.py` starts this program.

The arguments are the fragment's key, the URL of the cluster, and the name of the process. SIGUSR1 interrupts a round,
as a time limit would, and SIGTERM ends the program after the round.
"""

import itertools
import json
import logging
import signal
import sys
import time
from contextlib import nullcontext
from functools import partial

from examples.custom_resource import Bank

from copycat import blocking
from copycat.errors import CopycatError
from copycat.resource import Resource
from tests.fragments.inventory import FRAGMENTS

OPTIONS = {"session_timeout": 2, "timeout": 2}
LOCK = "use-copycat-without-async/1"
VIEW = "use-copycat-without-async#like-a-dict-or-a-set/1"
MANY_CALLS = "use-copycat-without-async#many-calls-at-once/1"
OWN_RESOURCE = "use-copycat-without-async#resources-of-your-own/1"
RESOURCE_CLASS = "use-copycat-without-async#rare-cases/1"
PLUG_IN = "write-a-plug-in/1"
REGISTER = "test-your-program/1"


class InterruptionError(Exception):
    pass


class BankAccount(Resource, machine=Bank):
    def deposit(self, name, amount):
        return self.submit(Bank.deposit(name, amount))


def execute(text, **names):
    names.setdefault("print", lambda *_: None)
    exec(text, names)
    return names


def count_in_the_lock(text, cc, label):
    """Where the fragment prints, increment a number without atomic calls, so that only the lock protects it."""
    counted = []

    def increment(*_):
        numbers = cc.create("numbers", blocking.DistributedMap[str, int])
        number = numbers.get("count", 0) + 1
        time.sleep(0.05)
        numbers.put("count", number)
        counted.append(number)

    execute(text, print=increment)
    return counted


def write_own_map(text, cc, label):
    execute(text.replace('"users"', repr(label)))
    return [label]


def deposit_three_times(text, cc, label):
    names = execute(text, cc=cc, Bank=Bank)
    return [names["balance"], names["pending"].get()]


def deposit_through_class(text, cc, label):
    account = execute(text, blocking=blocking, BankAccount=BankAccount)["Account"]
    return [cc.create("bank", account).deposit("ann", 5)]


def count_two_visits(text, cc, label):
    counted = []
    text = text.replace('Path.cwd() / "data"', repr(sys.argv[2])).replace("(where, ", f"(where, {OPTIONS}, ")
    execute(text, print=lambda *visits: counted.extend(visits))
    return counted


def register_next_name(text, cc, label):
    name = f"user {cc.create('users', blocking.DistributedMap[str, int]).size()}"
    return [name] if execute(text)["register"](cc, name) else []


ROUNDS = {
    LOCK: count_in_the_lock,
    VIEW: write_own_map,
    MANY_CALLS: write_own_map,
    OWN_RESOURCE: deposit_three_times,
    RESOURCE_CLASS: deposit_through_class,
    PLUG_IN: count_two_visits,
    REGISTER: register_next_name,
}


def main(key, url, name):
    is_stopping = is_in_round = False

    def stop(*_):
        nonlocal is_stopping
        is_stopping = True

    def interrupt(*_):
        nonlocal is_in_round
        if is_in_round:
            is_in_round = False
            raise InterruptionError

    def report(event, results=()):
        print(json.dumps([event, results]), flush=True)  # noqa: T201  # the test reads it

    logging.disable(logging.CRITICAL)
    signal.signal(signal.SIGTERM, stop)
    signal.signal(signal.SIGUSR1, interrupt)
    with blocking.open(url, **OPTIONS) as cc:
        blocking.open = lambda *_: nullcontext(cc)  # the session outlasts a round
        run_round = partial(ROUNDS[key], FRAGMENTS[key].text, cc)
        for number in itertools.takewhile(lambda _: not is_stopping, itertools.count()):
            report("began")
            try:
                try:
                    is_in_round = True
                    results = run_round(f"{name} {number}")
                finally:
                    is_in_round = False
            except CopycatError, InterruptionError:
                report("failed")
            else:
                report("ended", results)
            time.sleep(0.3 if key == MANY_CALLS else 0.02)


if __name__ == "__main__":
    main(*sys.argv[1:])
