"""An `on_lost` that fails on its spare thread gets another chance on the thread of its callback."""

import sqlite3
import threading

from copycat import blocking
from copycat.blocking import leading
from tests.support.waiting import block_until


def test_on_lost_that_needs_the_thread_of_its_callback_runs_there_after_a_busy_listener(monkeypatch, caplog):
    def on_elected(_epoch):
        connections.append(None if connections else sqlite3.connect(":memory:"))  # only the first one gets closed

    def on_lost(_epoch):
        connections[0].close()  # SQLite refuses other threads
        closed.set()

    def occupy_thread(_message):
        is_busy.set()
        block_until(lambda: "ProgrammingError" in caplog.text)

    monkeypatch.setattr(leading, "ON_LOST_WAIT_SECONDS", 0.01)
    connections, is_busy, closed = [], threading.Event(), threading.Event()
    with blocking.open() as cc:
        election = cc.create("election", blocking.DistributedLeaderElection)
        topic = cc.create("news", blocking.DistributedTopic[int])
        with election.on_election(on_elected, on_lost=on_lost):
            block_until(lambda: connections)
            topic.on_message(occupy_thread)
            topic.publish(1)
            block_until(is_busy.is_set)
            election.resign()
            block_until(closed.is_set)
            block_until(lambda: len(connections) == 2)
