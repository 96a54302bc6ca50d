"""This release replays the logs of 0.11 with users' state machines as 0.11 does. Each is a real process."""

import os
import pickle
import subprocess
import sys
from contextlib import ExitStack

import pytest
from tools.release.released import HERE, ROOT, released

from copycat.raft.protocol.status import NOT_HASHED
from copycat.raft.server.checks.state_comparison import comparable_hashes, differing_sections

pytestmark = pytest.mark.long

PROGRAM = """
import logging, pickle, sys
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal
from uuid import UUID, uuid4
import pydantic
from copycat.raft.protocol.operations import TypedOperations
from copycat.resource import StateMachine, command
from tests.machines.members import Member, Members, Serializer

@dataclass
class Rule:
    pass

@dataclass
class Percent(Rule):
    percent: int

class Order(pydantic.BaseModel):
    tags: list[str]
    id: UUID = pydantic.Field(default_factory=uuid4)

class Shop(StateMachine):
    seen: list
    graph: list
    unfilled: list = field(default_factory=list)

    def __init__(self):
        self.seen, self.graph = [], []

    def __ring(self):
        self.seen.append("private")

    def ring(self):
        self.seen.append("rung")

    @command
    def run(self, code: str) -> str:
        return repr(eval(code))

    @command
    def place(self, order: Order, tags: list[str]) -> None:
        self.seen += [order, tags]

    @command
    def define(self, rule: Rule) -> None:
        self.seen.append(rule)

    def grow(self):
        for _ in range(7):
            self.graph = [[*self.graph] for _ in range(7)]

def encode(call):
    return [call.operation_id, TypedOperations(Serializer(), "").encode(call)]

def lead(calls):
    cluster = Members(Shop, level=27)
    for each in calls:
        try:
            cluster.submit([cluster.target, 0, *each])
        except Exception:
            pass
        cluster.check()
        cluster.advance(1000)
    cluster.members[0].snapshot()
    return cluster.blocks, cluster.members[0].chunks, cluster.target

def follow(blocks, chunks=None):
    member = Member(Shop, Serializer())
    member.chunks = chunks
    member.start(Shop)
    for each in blocks[member.executor.applied_index :]:
        member.apply(each)
    return member.reports, repr(member.host.machine.seen), member.executor.context.timers.next_due_time()

logging.disable()
while sys.stdin.buffer.peek():
    code, given = pickle.load(sys.stdin.buffer)
    pickle.dump(eval(code), sys.stdout.buffer)
    sys.stdout.flush()
"""


@pytest.fixture(scope="module")
def processes():
    """Functions that evaluate an expression in a process of 0.11, and in a process of this release."""

    def start(release, seed):
        paths = os.pathsep.join([str(release.source), str(ROOT)])
        environment = release.environment() | {"PYTHONPATH": paths, "PYTHONHASHSEED": seed}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        process = stack.enter_context(subprocess.Popen([sys.executable, "-c", PROGRAM], env=environment, **pipes))

        def evaluate(code, *given):
            pickle.dump((code, given), process.stdin)
            process.stdin.flush()
            return pickle.load(process.stdout)

        return evaluate

    with ExitStack() as stack:
        yield start(released("b7900290"), "1"), start(HERE, "2")


def replicate(processes, call, client=None):
    """Let 0.11 log a call and what follows, compare both releases' replays, and return what the new member has."""
    write = processes[0]
    blocks, chunks, target = write("lead(given)", (client or write)(f"encode({call})"), write("encode(Shop.run('0'))"))
    (old_reports, *old), (new_reports, *new) = (each("follow(*given)", blocks) for each in processes)
    for index in old_reports:
        assert differing_sections(comparable_hashes({"old": old_reports[index], "new": new_reports[index]})) == []
    assert old == new == [*processes[1]("follow(*given)", blocks, chunks)[1:]]
    return new[0], [dict(each[index].hashes)[target] != NOT_HASHED for each in (old_reports, new_reports)]


@pytest.mark.nightly_after(3)
@pytest.mark.parametrize(
    "code",
    [
        "self.executor.schedule(0.5, self.ring, interval_ms=333.3).due",
        "self.executor.schedule(Decimal('9000.5'), self.ring).due",
        "self.executor.schedule(0, self.ring).due",
        "self.executor.schedule(timedelta(1), self.ring).due",
        "self.executor.schedule(5, self._Shop__ring).due",
        "self.define(Rule())",
        "self.unfilled.append(1)",
    ],
)
def test_what_0_11_has_logged_keeps_its_result_and_its_snapshot_opens(processes, code):
    assert replicate(processes, f"Shop.run({code!r})")[1] == [True, True]


def test_model_that_0_11_has_logged_keeps_its_generated_field(processes):
    assert "Order" in replicate(processes, "Shop.place(Order(tags=[*'abcdefg']), [*'hijklmn'])")[0]


def test_subclass_that_0_11_has_logged_for_a_later_client_keeps_its_class(processes):
    _, new = processes

    assert replicate(processes, "Shop.define(Percent(5))", new)[0] == "[Percent(percent=5)]"


@pytest.mark.nightly
def test_graph_that_only_the_old_member_hashes_is_no_difference(processes):
    assert replicate(processes, "Shop.run('self.grow()')")[1] == [True, False]
