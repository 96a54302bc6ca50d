"""A Celery application whose messages a test takes and runs one at a time, in Celery's own tracer.

As a program, it sends a chord or runs a queue's messages for each line of its input. It also runs on release 0.18.
"""

import json
import sys
from functools import partial
from pathlib import Path

from celery import Celery, chord
from celery.backends.base import BaseBackend
from celery.worker.request import Request
from kombu.serialization import prepare_accept_content

import copycat.celery

POLL = "celery.chord_unlock"


class Shop:
    """The application. Each run of the tasks `body` and `on_error` leaves a note in a file.

    Args:
        is_counted: False sends chords as release 0.18 did by default, whose polls may still be stored.
        replacements: The functions that return what the task `replace` replaces itself with, by name.
    """

    def __init__(self, url, notes, *, is_counted=True, open_options=None, replacements=None):
        self.app = app = Celery("shop", broker=url, backend=url, set_as_current=False)
        self._notes = Path(notes)
        self._notes.touch()
        options = {"open": open_options or {}}
        app.conf.broker_transport_options = options | {"delay_eta": False}  # the test decides when a poll runs
        app.conf.result_backend_transport_options = options | {"count_chords": True}  # which 0.18 needs
        app.conf.task_publish_retry = False
        if not is_counted:
            self.send_polled_chords()

        def note(*words):
            with self._notes.open("a", encoding="utf-8") as file:
                print(json.dumps(words), file=file)

        def define(function, **options):
            return app.task(function, name=function.__name__, shared=False, lazy=False, **options)

        def echo(*values):
            return values[-1]

        def fail(*_):
            raise KeyError

        def body(results, name="body"):
            note(name, results)
            return name

        def on_error(request, error, traceback):
            note("error")

        def replace(task, name):
            return task.replace(replacements[name](self))

        self.echo, self.fail, self.body, self.on_error = map(define, (echo, fail, body, on_error))
        self.replace = define(replace, bind=True)

    def send_polled_chords(self):
        backend = self.app.backend
        backend.apply_chord = partial(BaseBackend.apply_chord, backend)

    def read_notes(self):
        return [json.loads(line) for line in self._notes.read_text("utf-8").splitlines()]

    def take(self, queue="celery"):
        """Remove the messages that wait in a queue, and return them."""
        with self.app.connection_for_read() as connection:
            bound = self.app.amqp.queues[queue](connection.default_channel)
            accept = prepare_accept_content(self.app.conf.accept_content)
            return list(iter(lambda: bound.get(no_ack=True, accept=accept), None))

    def run(self, *messages):
        self.app.set_current()
        for message in messages:
            message._decoded_cache = None  # as after a redelivery
            Request(message, app=self.app, task=self.app.tasks[message.headers["task"]]).execute()

    def run_tasks(self, queue="celery"):
        """Run the tasks of a queue, and those that they send. Return the polls, which have not run."""
        polls = []
        while messages := self.take(queue):
            polls += [each for each in messages if each.headers["task"] == POLL]
            self.run(*(each for each in messages if each.headers["task"] != POLL))
        return polls

    def run_all(self, polls=(), queue="celery"):
        """Run tasks and polls until none is left."""
        polls = [*polls, *self.run_tasks(queue)]
        for _ in range(10):
            self.run(*polls)
            if not (polls := self.run_tasks(queue)):
                return
        raise AssertionError("a chord does not end")

    def send_chord(self, *queues):
        """Send a chord with one task of the header in each of the queues but the last, which is that of the body."""
        *headers, last = queues
        header = [self.echo.s(number).set(queue=queue) for number, queue in enumerate(headers)]
        return chord(header, self.body.s().set(queue=last), app=self.app).delay()

    def run_queue(self, queue):
        """Run the tasks and polls that wait in a queue now."""
        self.run(*self.take(queue))


if __name__ == "__main__":
    shop = Shop(*sys.argv[1:3], is_counted="--polled" not in sys.argv)
    print(copycat.__version__, flush=True)  # noqa: T201
    for line in sys.stdin:
        method, *arguments = line.split()
        getattr(shop, method)(*arguments)
        print("done", flush=True)  # noqa: T201
