"""Tests of channel layers in real processes: a worker of the previous release, and a worker that loses its session."""

import asyncio
import json
import signal
import subprocess
import sys
from contextlib import contextmanager
from functools import partial

import pytest
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import HERE, released

from tests.channels.server import running_server

pytest.importorskip("channels")
from copycat.channels import Layer

pytestmark = [pytest.mark.process, pytest.mark.slow]

WORKER = """
import asyncio, json, sys
from copycat.channels import Layer

async def main():
    layer = Layer(sys.argv[1], socket_timeout=60, open={"session_timeout": float(sys.argv[2])})
    while line := await asyncio.to_thread(sys.stdin.readline):
        method, *arguments = json.loads(line)
        print(json.dumps(await getattr(layer, method)(*arguments)), flush=True)

asyncio.run(main())
"""


class Worker:
    """A process that calls its layer on request."""

    def __init__(self, process):
        self.process = process

    def request(self, method, *arguments):
        print(json.dumps([method, *arguments]), file=self.process.stdin, flush=True)

    def result(self):
        return json.loads(self.process.stdout.readline())

    def call(self, method, *arguments):
        self.request(method, *arguments)
        return self.result()


@contextmanager
def running_worker(release, location, session_timeout=60, setup=""):
    command = [sys.executable, "-c", setup + WORKER, str(location), str(session_timeout)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=release.environment(), stdin=pipe, stdout=pipe, text=True) as process:
        try:
            yield Worker(process)
        finally:
            process.kill()


WITHOUT_RIGHT_TO_CONFIRM = """
from copycat.channels.router import Router
Router._open_membership_change_map = lambda router: None
"""


@pytest.mark.long
@pytest.mark.parametrize("setup", ["", WITHOUT_RIGHT_TO_CONFIRM], ids=["confirming", "unconfirming"])
async def test_workers_of_previous_and_current_release_exchange_messages(tmp_path, setup):
    new = Layer(tmp_path, socket_timeout=60)
    new_socket = await new.new_channel()
    with new._location.copycat, running_worker(released(PREVIOUS_COMMIT), tmp_path, setup=setup) as old:
        old_socket = old.call("new_channel")
        old.call("group_add", "chat", old_socket)
        old.call("group_add", "chat", "jobs")
        await new.group_add("chat", new_socket)

        old.call("group_send", "chat", {"type": "from old"})
        await new.group_send("chat", {"type": "from new", "pair": (1, 2)})
        both = [{"type": "from old"}, {"type": "from new", "pair": [1, 2]}]
        assert [old.call("receive", old_socket) for _ in both] == both
        assert [await new.receive(new_socket) for _ in both] == both
        assert [await new.receive("jobs"), old.call("receive", "jobs")] == both

        # Each changes the groups of the other's socket. An unconfirming worker does not wait for that.
        old.call("group_discard", "chat", new_socket)
        await new.group_discard("chat", old_socket)
        old.call("group_add", "news", new_socket)
        await new.group_add("news", old_socket)
        await until_listeners(new, "news", 2)
        old.call("group_add", "other", old_socket)  # which waits for the earlier changes in that process
        for group in ("chat", "news"):
            await new.group_send(group, {"type": group})
        await new.send(old_socket, {"type": "direct"})
        old.call("send", new_socket, {"type": "direct"})

        assert await types_until_direct(lambda: asyncio.to_thread(old.call, "receive", old_socket)) == {"news"}
        assert await types_until_direct(lambda: new.receive(new_socket)) == {"news"}


async def until_listeners(layer, group, count):
    """Send probes to a group until this many processes listen to it."""
    here = await layer._get_router()
    while await here.loop.reach(here.topic.publish, {"type": "probe"}, key=("group", group)) != count:  # noqa: ASYNC110
        await asyncio.sleep(0.05)


async def types_until_direct(receive):
    """Return the types of the messages before the message "direct", except for probes."""
    types = set()
    while (message := await receive()) != {"type": "direct"}:
        types.add(message["type"])
    return types - {"probe"}


@pytest.mark.long
@pytest.mark.posix
async def test_worker_keeps_groups_and_applies_missed_changes_after_session_expiry(tmp_path):
    """A server has the data, because the paused worker could be the process that serves a shared directory."""
    with running_server(tmp_path / "a") as server, running_worker(HERE, server.url, session_timeout=2) as worker:
        layer = Layer(server.url, socket_timeout=60)
        socket = worker.call("new_channel")
        for group in ("kept", "discarded"):
            await layer.group_add(group, socket)
        await layer.group_add("queues", "paused-left")
        worker.request("receive", "paused-jobs")

        worker.process.send_signal(signal.SIGSTOP)
        await until_listeners(layer, "kept", 0)
        await layer.group_discard("discarded", socket)
        await layer.group_add("added", socket)
        await layer.group_discard("queues", "paused-left")
        await layer.group_add("queues", "paused-joined")
        await layer.send("paused-jobs", {"type": "job"})
        worker.process.send_signal(signal.SIGCONT)

        assert worker.result() == {"type": "job"}
        await until_listeners(layer, "added", 1)
        for group in ("kept", "discarded", "added"):
            await layer.group_send(group, {"type": group})
        await layer.send(socket, {"type": "direct"})
        assert await types_until_direct(lambda: asyncio.to_thread(worker.call, "receive", socket)) == {"kept", "added"}

        worker.call("group_send", "queues", {"type": "news"})
        for queue, expected in (("paused-left", set()), ("paused-joined", {"news"})):
            await layer.send(queue, {"type": "direct"})
            assert await types_until_direct(partial(layer.receive, queue)) == expected
