"""Three real members use callbacks, streams and views together, through kills and pauses."""

import json
import signal
import sys
import time
from pathlib import Path

import pytest

from copycat.testing.processes import free_ports
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.support.forked import Popen
from tests.support.waiting import block_until

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long]

PAUSE_SECONDS = 2.5  # for the election of a new leader of the cluster, and then a session timeout


class Members:
    def __init__(self, folder, apis):
        self.folder = folder
        self.api_by_id = dict(zip("abc", apis, strict=True))
        self.members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))
        self.processes = {}

    def start(self, name):
        program = str(Path(__file__).with_name("member.py"))
        with (self.folder / f"{name}.out").open("ab") as out, (self.folder / f"{name}.err").open("ab") as err:
            command = [sys.executable, program, self.api_by_id[name], name, self.members, str(self.folder)]
            self.processes[name] = Popen(command, stdout=out, stderr=err)

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()

    def events(self, name, *kinds):
        """Return the kinds and values of these events of the member's present process."""
        lines = (self.folder / f"{name}.out").read_text().split("\n")[:-1]
        process_id = self.processes[name].pid
        return [(kind, value) for pid, kind, value in map(json.loads, lines) if pid == process_id and kind in kinds]

    def wait_until(self, condition):
        return block_until(condition, lambda: [each.read_text()[-2000:] for each in self.folder.glob("*.err")])

    def wait_for_answers(self):
        counts = {name: len(self.events(name, "answered")) for name in "abc"}
        self.wait_until(lambda: all(len(self.events(name, "answered")) >= counts[name] + 5 for name in "abc"))

    def leaders(self):
        return [name for name in "abc" if len(self.events(name, "elected", "lost")) % 2]

    def pause_until_session_is_lost(self, name):
        reload_count = len(self.events(name, "reloaded"))
        for attempt in range(1, 6):
            self.processes[name].send_signal(signal.SIGSTOP)
            time.sleep(attempt * PAUSE_SECONDS)
            self.processes[name].send_signal(signal.SIGCONT)
            self.wait_for_answers()
            if len(self.events(name, "reloaded")) > reload_count:
                return
        pytest.fail(f"on_gap of {name} did not run")

    def have_equal_copies(self):
        latest = [self.events(name, "copies")[-1:] for name in "abc"]
        copies = [each for events in latest for _, value in events for each in value]
        return len(copies) == 9 and all(each == copies[0] for each in copies) and len(copies[0]) > 5


@pytest.mark.nightly
@pytest.mark.parametrize("apis", [(ASYNCIO, BLOCKING, ASYNCIO), 3 * (ASYNCIO,), 3 * (BLOCKING,)], ids="+".join)
def test_copies_end_equal_and_each_request_gets_its_reply_or_an_error(tmp_path, apis):
    members = Members(tmp_path, apis)
    try:
        for name in "abc":
            members.start(name)
        members.wait_for_answers()
        leader = members.wait_until(members.leaders)[0]
        members.kill(leader)
        members.wait_until(lambda: set(members.leaders()) - {leader})
        members.start(leader)
        members.wait_for_answers()
        for name in "ab":
            members.pause_until_session_is_lost(name)
        (tmp_path / "stop").touch()
        members.wait_until(members.have_equal_copies)
        (tmp_path / "exit").touch()
        members.wait_until(lambda: all(members.events(name, "closed") for name in "abc"))
    finally:
        for name in members.processes:
            members.kill(name)

    for name in "abc":
        asked = [request for _, request in members.events(name, "asked")]
        outcomes = members.events(name, "answered", "failed")
        assert [request for _, request in outcomes] == asked
        assert [kind for kind, request in outcomes if request.endswith("last")] == 10 * ["answered"]
        terms = members.events(name, "elected", "lost")
        assert terms == [(kind, epoch) for _, epoch in terms[::2] for kind in ("elected", "lost")]
        assert members.events(name, "closed") == [("closed", [])]
