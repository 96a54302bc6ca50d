"""Takes a class with pickled state, timers, events and a `StatePart` from version 1 to 3, and kills it at each step."""

import json
import sys
from subprocess import PIPE

import pytest

from copycat.testing.processes import clean_environment, free_ports
from tests.support.forked import Popen, run

pytestmark = [pytest.mark.process, pytest.mark.posix, pytest.mark.long]

# A line that ends with a number belongs to that release and to later releases.
TILL = """
from copycat.resource import EventStream, StateMachine, StatePart, command, query

class Drawer:
    def __init__(self):
        self.total = 0

class Roll(StatePart):
    def __init__(self):
        self.lines = []

    def snapshot(self):
        return [list(self.lines)]

    def restore(self, executor, part):
        self.lines += part

class Till(StateMachine, pickle=True, KEYWORDS):
    drawer: Drawer
    receipts: Roll
    shipped: list[int] = []
    sold = EventStream[int]()
    upgraded: Roll  # 2

    def __init__(self):
        self.drawer = Drawer()
        self.receipts = Roll()

    def upgrade(self, version):  # 2
        if version == 2:  # 2
            self.drawer.total *= 100  # 2
            self.upgraded = Roll()  # 2
        if version == 3:  # 3
            self.drawer.tip = 7  # 3
        self.upgraded.lines.append(version)  # 2

    @command
    def sell(self) -> tuple[int, int]:
        price = 1
        if self.executor.version >= 2:  # 2
            price = 100  # 2
        if self.executor.version >= 3:  # 3
            price += self.drawer.tip  # 3
        self.drawer.total += price
        self.receipts.lines.append(self.drawer.total)
        self.sold.publish(self.drawer.total)
        self.executor.schedule(500, self.ship, self.drawer.total)
        return self.executor.version, self.drawer.total

    def ship(self, total: int):
        self.shipped.append(total)

    @query
    def show(self) -> dict:
        upgraded = []
        if self.executor.version >= 2:  # 2
            upgraded = self.upgraded.lines  # 2
        return {"receipts": self.receipts.lines, "shipped": self.shipped, "upgraded": upgraded}
"""

WORKER = """
import json, sys, time
from copycat import blocking
from till import Till

def settled_state(version):
    deadline = time.monotonic() + 60
    while True:
        state = till.show()
        if len(state["shipped"]) >= len(state["receipts"]) and len(state["upgraded"]) >= version - 1:
            return state
        assert time.monotonic() < deadline, state
        time.sleep(0.05)

def first_events(count):
    events = []
    for batch in till.watch(Till.sold, after=0):
        events += batch
        if len(events) >= count:
            return events

with blocking.open(sys.argv[1], resources=[Till], **json.loads(sys.argv[2])) as cc:
    till = cc.create("till", Till)
    for line in sys.stdin:
        print(json.dumps(eval(line), default=str), flush=True)
"""


class Workers:
    """Processes that each run some release of the till, and evaluate expressions on request."""

    def __init__(self, folder):
        self._folder = folder
        self._processes = {}
        for release in (1, 2, 3):
            lines = [each for each in TILL.splitlines() if int(each.partition("# ")[2] or 1) <= release]
            keywords = f"version={release}, upgrades=1" if release > 1 else ""
            (folder / str(release)).mkdir()
            (folder / f"{release}/till.py").write_text("\n".join(lines).replace("KEYWORDS", keywords))
            (folder / f"{release}/worker.py").write_text(WORKER)

    def start(self, name, release, directory, **options):
        command = [sys.executable, "worker.py", str(self._folder / directory), json.dumps(options)]
        cwd = self._folder / str(release)
        self._processes[name] = Popen(command, cwd=cwd, env=clean_environment(), stdin=PIPE, stdout=PIPE, text=True)

    def kill(self, *names):
        processes = [self._processes.pop(name) for name in names or [*self._processes]]
        for process in processes:
            process.kill()
        for process in processes:
            process.communicate()

    def evaluate(self, name, expression):
        print(expression, file=self._processes[name].stdin, flush=True)
        return json.loads(self._processes[name].stdout.readline())


@pytest.fixture
def workers(tmp_path):
    found = Workers(tmp_path)
    yield found
    found.kill()


@pytest.mark.nightly
@pytest.mark.parametrize("way", ["three members", "shared directory"])
def test_kills_between_versions_1_and_3_change_no_result_and_the_first_backup_restores(tmp_path, workers, way):
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))
    prices = {1: 100, 2: 100, 3: 107}  # in cents, although version 1 counts euros
    paid, acknowledged = [], []

    def start(name, release, level_after=600):
        if way == "three members":
            workers.start(name, release, name, id=name, members=members, level_after=level_after)
        else:
            workers.start(name, release, "data", shared=True, level_after=level_after)

    def sell(name, version):
        paid.append(prices[version])
        acknowledged.append(sum(paid) // 100 if version == 1 else sum(paid))
        assert workers.evaluate(name, "till.sell()") == [version, acknowledged[-1]]

    def assert_intact(name, version):
        expected = dict.fromkeys(["receipts", "shipped"], acknowledged)
        assert workers.evaluate(name, f"settled_state({version})") == expected | {"upgraded": [2, 3][: version - 1]}

    def restart_all(release, level_after=600):
        workers.kill()
        for name in "abc":
            start(name, release, level_after)

    restart_all(1)
    for name in "abc":
        sell(name, 1)
    workers.evaluate("a", "cc.backup('../backup')")
    for release in (2, 3):
        for name in "abc":
            workers.kill(name)
            start(name, release)
            sell(name, release - 1)
        restart_all(release, level_after=0)
        assert_intact("a", release)
        for name in "abc":
            sell(name, release)
    restart_all(3)
    for name in "abc":
        assert_intact(name, 3)
        assert workers.evaluate(name, f"first_events({len(acknowledged)})") == acknowledged
    workers.kill()

    for words in (["replay", "../backup"], ["restore", "../backup", "--data", "../restored"]):
        run([sys.executable, "-m", "copycat", *words, "--resources", "till:Till"], cwd=tmp_path / "3", check=True)
    workers.start("a", 3, "restored", level_after=0)
    del paid[3:], acknowledged[3:]
    sell("a", 3)
    assert_intact("a", 3)
