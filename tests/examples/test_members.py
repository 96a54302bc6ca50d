"""Three uvicorn instances that embed the members, as in "Ways to run Copycat", through their deployments."""

import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count

import pytest

from copycat import blocking
from copycat.testing.processes import clean_environment, free_ports
from tests.examples.production import eventually, request
from tests.support.certificates import Certificates
from tests.support.manual import EXAMPLES_TEXT

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long, pytest.mark.nightly, pytest.mark.timeout(900)]

PRINTED = EXAMPLES_TEXT["with_members.py"]
SEATS = """
from copycat.resource import StateMachine, command

class Seats(StateMachine):
    users: list[str] = []

    @command
    def take(self, user: str) -> list[str]:
        self.users.append(user)
        return self.users
    # more methods

async def work(cc):
    await (await cc.create("seats", Seats)).take(MEMBER)
    print("work has succeeded", flush=True)
"""
RESERVE = """
    @command
    def reserve(self, user: str) -> list[str]:
        self.users.insert(0, user)
        return self.users
"""
ROUTE = """
@app.post("/seats/{user}")
async def seat(user: str):
    cc = await supervisor.opened()
    return await (await cc.create("seats", Seats)).take(user)
"""
WITH_CLASS = SEATS + PRINTED.replace('.pem")', '.pem", resources=[Seats], work=work)') + ROUTE
WITH_METHOD = WITH_CLASS.replace("    # more methods", RESERVE).replace(").take(", ").reserve(")


class Instance:
    def __init__(self, member, members, source, home):
        (self.port,) = free_ports(1)
        (home / f"shop_{self.port}.py").write_text(source)
        self._log = home / f"{member}-{self.port}.log"
        command = [sys.executable, "-m", "uvicorn", f"--port={self.port}", "--no-access-log", f"shop_{self.port}:app"]
        environment = clean_environment() | {"MEMBER": member, "MEMBERS": members}
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, cwd=home, env=environment, stdout=log, stderr=log)

    def status(self, path, body=None):
        return request(self.port, path, body)[0]

    def wait_for_page(self, path, body=None):
        assert eventually(lambda: self.status(path, body) == 200), self._log.read_text()

    def wait_for_output(self, text):
        assert eventually(lambda: text in self._log.read_text()), self._log.read_text()


@pytest.fixture
def addresses():
    return {member: f"127.0.0.1:{port}" for member, port in zip("abc", free_ports(3), strict=True)}


@pytest.fixture
def start(home, addresses):
    def start(member, source):
        instance = Instance(member, ",".join(map("=".join, addresses.items())), source, home)
        stack.callback(stack.enter_context(instance.process).kill)
        return instance

    pytest.importorskip("fastapi")
    pytest.importorskip("uvicorn")
    certificates = Certificates(home)
    certificates.user("admin")
    for member in addresses:
        certificates.member(member)
    with ExitStack() as stack:
        yield start


def test_first_host_waits_for_late_hosts_where_a_plain_open_exits(start):
    impatient = PRINTED.replace('.pem")', '.pem", timeout=2)')
    assert start("a", impatient.replace(".Supervisor(", ".open(")).process.wait() != 0

    first = start("a", impatient)
    first.wait_for_output("Copycat cannot open")
    first.wait_for_page("/livez")
    assert first.status("/readyz") == first.status("/flags/dark?on=1", {}) == 503

    for instance in (first, start("b", PRINTED), start("c", PRINTED)):
        instance.wait_for_page("/flags/dark?on=1", {})


def test_deployments_add_a_class_and_a_method_while_a_quorum_takes_writes(start, home, addresses):
    fleet = {member: start(member, PRINTED) for member in addresses}
    acknowledged, seated = set(), set()
    has_ended = threading.Event()

    def write():
        for number in count():
            instance = fleet["abc"[number % 3]]
            for path, names in (f"/flags/{number}?on=1", acknowledged), (f"/seats/{number}", seated):
                status = instance.status(path, {})
                assert status in (0, 200, 404, 503)
                if status == 200:
                    names.add(str(number))
            if has_ended.wait(0.02):
                return

    def restart(member, source):
        successor = start(member, source)
        successor.wait_for_output("DirectoryInUseError")
        fleet[member].process.terminate()
        fleet[member].process.wait()
        for other in fleet.keys() - {member}:
            fleet[other].wait_for_page("/flags/quorum?on=1", {})
        fleet[member] = successor
        successor.wait_for_page("/readyz")
        if member != "c":
            successor.wait_for_output("work failed")
            assert successor.status("/seats/early", {}) == 503

    for instance in fleet.values():
        instance.wait_for_page("/readyz")
    with ThreadPoolExecutor() as threads, ExitStack() as ends:
        ends.callback(has_ended.set)
        writer = threads.submit(write)
        for source in WITH_CLASS, WITH_METHOD:
            for member in "abc":
                restart(member, source)
            for instance in fleet.values():
                instance.wait_for_output("work has succeeded")
                instance.wait_for_page("/seats/late", {})
    writer.result()

    with blocking.open("copycat://" + ",".join(addresses.values()), tls=home / "admin.pem") as cc:
        assert set() < acknowledged <= set(cc.get("flags", blocking.DistributedMap[str, bool]).keys())
    for instance in fleet.values():
        users = json.loads(request(instance.port, "/seats/last", {})[1])
        assert set() < seated <= set(users)
        assert "early" not in users
