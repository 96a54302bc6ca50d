"""A member that copies a map, runs for election, and exchanges requests over topics. See `test_processes.py`.

Usage: member.py API ID MEMBERS FOLDER. It prints a JSON line for each event. It sends requests until FOLDER has the
file `stop`, and then prints its copies until FOLDER has the file `exit`.
"""

import asyncio
import copy
import json
import os
import sys
import threading
import time
from itertools import count
from pathlib import Path

import copycat
from copycat import blocking
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLeaderElection, DistributedTopic
from copycat.errors import CopycatError

API, ID, MEMBERS, FOLDER = sys.argv[1:]
OPTIONS = {"id": ID, "members": MEMBERS, "session_timeout": 1}
REPLY_SECONDS = 1.0
LAST_REQUEST_COUNT = 10

known = {}
epochs = []  # the current epoch, while this process leads


def report(event, value=None):
    os.write(1, f"{json.dumps([os.getpid(), event, value])}\n".encode())


def has_signal(name):
    return Path(FOLDER, name).exists()


def requests():
    """Yield each request with its timeout. The last requests follow the faults, so they must get their replies."""
    numbers = count()
    while not has_signal("stop"):
        yield f"{os.getpid()}/{next(numbers)}", REPLY_SECONDS
    for _ in range(LAST_REQUEST_COUNT):
        yield f"{os.getpid()}/{next(numbers)}/last", 30


def apply(change):
    if change.new is None:
        known.pop(change.key, None)
    else:
        known[change.key] = change.new


def replace_all(entries):
    known.clear()
    known.update(entries)
    report("reloaded")


def on_elected(epoch):
    epochs.append(epoch)
    report("elected", epoch)


def on_lost(epoch):
    epochs.remove(epoch)
    report("lost", epoch)


def write_for(entries, request):
    """Add, replace or remove an entry. Some keys are written only once, so that a missed change stays visible."""
    number = int(request.split("/")[1])
    shared_key = str(number % 5)
    if number % 3 == 0:
        return entries.remove(shared_key)
    return entries.put(request if number % 2 else shared_key, number)


async def run_with_asyncio():
    async with copycat.open(f"{FOLDER}/{ID}/", **OPTIONS) as cc:
        entries = await cc.create("entries", DistributedMap[str, int])
        questions = await cc.create("questions", DistributedTopic[str])
        answers = await cc.create("answers", DistributedTopic[str])
        election = await cc.create("election", DistributedLeaderElection)
        turn = asyncio.Lock()

        async def copy_change(change):
            async with turn:
                apply(change)

        async def reload():
            async with turn:
                replace_all(await entries.items())

        async def answer(request):
            if epochs:
                await write_for(entries, request)
                await answers.publish(request, key=request)

        await entries.on_add(copy_change, on_gap=lambda: None)
        await entries.on_update(copy_change, on_gap=lambda: None)
        await entries.on_remove(copy_change, on_gap=reload)  # the last listener to register again
        await reload()
        await questions.on_message(answer, on_gap=lambda: None)
        await election.on_election(on_elected, on_lost=on_lost)
        async with entries.mirror() as local:
            for request, seconds in requests():
                report("asked", request)
                try:
                    replies = answers.messages(key=request)
                    await questions.publish(request)
                    report("answered", await asyncio.wait_for(anext(replies), seconds))
                except TimeoutError, CopycatError:
                    report("failed", request)
                await asyncio.sleep(0.02)
            while not has_signal("exit"):
                report("copies", [known, copy.copy(local), dict(await entries.items())])
                await asyncio.sleep(0.1)
        await election.close()
        report("closed", epochs)


def run_with_threads():
    with blocking.open(f"{FOLDER}/{ID}/", **OPTIONS) as cc:
        entries = cc.create("entries", blocking.DistributedMap[str, int])
        questions = cc.create("questions", blocking.DistributedTopic[str])
        answers = cc.create("answers", blocking.DistributedTopic[str])
        election = cc.create("election", blocking.DistributedLeaderElection)
        turn = threading.Lock()  # the first load runs on the main thread

        def copy_change(change):
            with turn:
                apply(change)

        def reload():
            with turn:
                replace_all(list(entries.items()))

        def answer(request):
            if epochs:
                write_for(entries, request)
                answers.publish(request, key=request)

        entries.on_add(copy_change, on_gap=lambda: None)
        entries.on_update(copy_change, on_gap=lambda: None)
        entries.on_remove(copy_change, on_gap=reload)
        reload()
        questions.on_message(answer, on_gap=lambda: None)
        election.on_election(on_elected, on_lost=on_lost)
        with entries.mirror() as local:
            for request, seconds in requests():
                report("asked", request)
                replies = answers.messages(key=request)
                timeout = threading.Timer(seconds, replies.close)
                timeout.start()
                try:
                    questions.publish(request)
                    report("answered", next(replies))
                except StopIteration, CopycatError:
                    report("failed", request)
                timeout.cancel()
                replies.close()
                time.sleep(0.02)
            while not has_signal("exit"):
                report("copies", [known.copy(), copy.copy(local), dict(entries.items())])
                time.sleep(0.1)
        election.close()
        report("closed", epochs)


asyncio.run(run_with_asyncio()) if API == "asyncio" else run_with_threads()
