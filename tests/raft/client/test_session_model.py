"""Randomized tests that commands execute at most once and in order, and that their outcomes are reported correctly.

Frames in both directions are lost, duplicated and reordered. Connections change, and frames from an old connection may
still arrive. Sessions end, servers are overloaded, and commands are withdrawn. Finally the faults stop, and every call
must have an outcome.
"""

import random
from collections import deque

import pytest

from copycat.raft.client.in_flight import CommandsRefused, ResultsReady, SessionEndReport, SessionReport
from copycat.raft.client.session import ClientSession
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.wire import Reason
from tests.raft.client.frames import operation
from tests.raft.client.model import FREES, HUGE, ODD, Model

SEEDS = 100
STEPS = 800
ROUNDS_MAX = 500


class World:
    """One client, its servers, and everything that may happen between them."""

    def __init__(self, seed: int, *, has_small_disks: bool = False, has_little_memory: bool = False) -> None:
        self.has_small_disks = has_small_disks
        self.has_little_memory = has_little_memory
        self.chance = random.Random(seed)
        self.now = 0.0
        self.model = Model()
        self.session = ClientSession(timeout_ms=3000, random=random.Random(seed))
        self.connection = 0
        self.up: deque[tuple[int, bytes]] = deque()  # (connection, frame) on the way to the servers
        self.down: list[bytes] = []  # on the way back; what an old connection carried is never read
        self.calls: list[str] = []
        self.asked = 0
        self.fates: dict[str, str] = {}  # word to "resolved", "unknown" or "never"
        self.questions: deque[tuple[str, list[str]]] = deque()  # with the commands called before
        self.seen = 0  # the most commands shown
        self.overtaken: set[str] = set()  # commands that were not executed when a later query was answered

    def live(self) -> None:
        """Let many things happen, then let all be well."""
        steps = [step for step, weight in STEPS_AND_WEIGHTS for _ in range(weight)]
        if (
            self.has_small_disks or self.has_little_memory
        ):  # what is refused is believed to have had one copy and answer
            steps = [step for step in steps if step not in REPETITIONS]
        for _ in range(STEPS):
            self.chance.choice(steps)(self)
        self.recover()

    # -- the program -------------------------------------------------------------------------------------------------

    def call(self) -> None:
        kind = self.chance.choice(["c"] * 60 + [HUGE, ODD] + [FREES] * 30 * self.has_little_memory)
        for _ in range(self.chance.randint(1, 3)):
            word = f"{kind}{len(self.calls)}"
            self.calls.append(word)
            self.session.add_command(operation(word), word)

    def ask(self) -> None:
        self.asked += 1
        word = f"q{self.asked}"
        self.questions.append((word, list(self.calls)))
        self.session.add_query(operation(word), word, self.chance.choice(list(ConsistencyLevel)))

    def take_back(self) -> None:
        if self.session.unsent_tokens:
            word = self.chance.choice(self.session.unsent_tokens)
            self.session.withdraw_unsent_commands({word}.__contains__)
            self.fates[word] = "never"

    def send(self) -> None:
        self.up += [(self.connection, frame) for frame in self.session.take_frames(self.now)]

    def let_time_pass(self) -> None:
        self.now += self.chance.choice([0.01, 0.5, 1.0])

    # -- the way -----------------------------------------------------------------------------------------------------

    def arrive(self) -> None:
        for _ in range(min(self.chance.randint(1, 5), len(self.up))):
            connection, frame = self.up.popleft()
            answers = self.model.serve(frame, connection)
            if connection == self.connection:
                self.down += answers

    def lose_on_the_way(self) -> None:
        if self.up:
            del self.up[self.chance.randrange(len(self.up))]

    def repeat_on_the_way(self) -> None:
        if self.up:
            self.up.insert(self.chance.randint(0, len(self.up)), self.chance.choice(self.up))

    def hear(self) -> None:
        if self.down:
            self.receive(self.down.pop(0))

    def hear_out_of_order(self) -> None:
        if self.down:
            self.receive(self.down.pop(self.chance.randrange(len(self.down))))

    def lose_on_the_way_back(self) -> None:
        if self.down:
            self.down.pop(self.chance.randrange(len(self.down)))

    def repeat_on_the_way_back(self) -> None:
        if self.down:
            self.down.append(self.chance.choice(self.down))

    def change_connections(self) -> None:
        self.session.suspend()
        self.connection += 1
        self.down.clear()
        self.receive(self.model.notice())

    # -- the servers -------------------------------------------------------------------------------------------------

    def tell_of_a_leader(self) -> None:
        self.model.term += self.chance.randint(0, 1)
        self.receive(self.model.notice())

    def tell_of_no_leader(self) -> None:
        self.model.leader = ""
        self.receive(self.model.notice())
        self.model.leader = "b"

    def end_the_session(self) -> None:
        if self.session.id in self.model.sessions:
            self.down.append(self.model.end(self.session.id))

    def change_moods(self) -> None:
        self.model.is_overloaded = self.chance.random() < 0.2
        self.model.query_refusal = self.chance.choice([None, None, None, Reason.STALE, Reason.OVERLOADED])
        self.model.lag = self.chance.randint(0, 10)
        self.model.is_full = self.has_small_disks and self.chance.random() < 0.3
        self.model.is_short = self.has_little_memory and self.chance.random() < 0.5

    # -- what is said ------------------------------------------------------------------------------------------------

    def receive(self, frame: bytes) -> None:
        for outcome in self.session.receive(frame, self.now):
            self.check(outcome)

    def check(self, outcome: SessionReport) -> None:
        match outcome:
            case ResultsReady(tokens, values, are_commands=True):
                for word, value in zip(tokens, values, strict=True):
                    assert self.model.executed[word] == value, f"{word} is said to have been executed elsewhere"
                    self.settle(word, "resolved")
                self.seen = max(self.seen, self.executed_until(values[-1]))
            case ResultsReady(tokens, values, are_commands=False):
                for word, value in zip(tokens, values, strict=True):
                    self.check_answer(word, value)
            case CommandsRefused(tokens):
                for word in tokens:
                    self.settle(word, "never")
            case SessionEndReport():
                for fate, tokens in (
                    ("unknown", outcome.commands_in_doubt),
                    ("never", outcome.unapplied_commands + outcome.refused_commands),
                ):
                    for word in tokens:
                        self.settle(word, fate)

    def check_answer(self, word: str, value: int) -> None:
        expected, before = self.questions.popleft()
        assert word == expected, "queries are shown in the order of calls"
        assert value >= self.seen, f"{word} shows a state from before what was shown earlier"
        self.seen = value
        for command in before:
            if command not in self.model.executed:
                self.overtaken.add(command)
            elif self.fates.get(command) in (None, "resolved"):
                assert self.executed_until(self.model.executed[command]) <= value, f"{word} does not see {command}"

    def settle(self, word: str, fate: str) -> None:
        assert word not in self.fates, f"{word} has two outcomes"
        self.fates[word] = fate
        if fate == "resolved":
            order = [each for each in self.calls if self.fates.get(each) == "resolved"]
            assert order[-1] == word, "results are shown in the order of calls"

    def executed_until(self, index: int) -> int:
        return sum(each <= index for each in self.model.executed.values())

    # -- the end -----------------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """Late frames arrive, nothing is lost any more, and the client goes on until it waits for nothing."""
        self.model.is_overloaded, self.model.query_refusal, self.model.is_full = False, None, False
        self.model.is_short = False
        while self.up:
            connection, frame = self.up.popleft()
            self.model.serve(frame, connection)
        self.change_connections()
        for _ in range(ROUNDS_MAX):
            frames = self.session.take_frames(self.now)
            for reply in [reply for frame in frames for reply in self.model.serve(frame, self.connection)]:
                self.receive(reply)
            if not (self.session.unsent_tokens or any(self.session.sent_tokens()) or self.questions):
                break
            if not frames:
                assert self.session.next_send_at < float("inf"), (
                    "the client waits for nothing, and has not got everything"
                )
                self.now = self.session.next_send_at

    def check_everything(self) -> None:
        assert set(self.fates) == set(self.calls), "every command has its outcome"
        assert not self.questions, "every query has its answer"
        never = {word for word, fate in self.fates.items() if fate == "never"}
        assert not never & set(self.model.executed), "what is said not to have happened did not"
        assert all(self.fates[word] != "resolved" for word in self.overtaken), "no query overtakes a command"
        order = [self.calls.index(word) for word in self.model.executed]
        assert order == sorted(order), "commands are executed in the order of calls"


STEPS_AND_WEIGHTS = [
    (World.call, 20),
    (World.ask, 10),
    (World.take_back, 1),
    (World.send, 40),
    (World.let_time_pass, 6),
    (World.arrive, 40),
    (World.hear, 50),
    (World.hear_out_of_order, 10),
    (World.lose_on_the_way, 2),
    (World.lose_on_the_way_back, 2),
    (World.repeat_on_the_way, 2),
    (World.repeat_on_the_way_back, 2),
    (World.change_connections, 3),
    (World.tell_of_a_leader, 6),
    (World.tell_of_no_leader, 1),
    (World.end_the_session, 1),
    (World.change_moods, 5),
]


REPETITIONS = (World.repeat_on_the_way, World.repeat_on_the_way_back)
"""Of a frame on its connection, which only a test does."""


@pytest.mark.nightly_after(25)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEEDS))
def test_commands_are_withdrawn_or_executed_once_when_disks_fill_up(seed: int) -> None:
    world = World(seed, has_small_disks=True)
    world.live()
    world.check_everything()


@pytest.mark.nightly_after(25)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEEDS))
def test_commands_are_refused_or_executed_once_when_memory_runs_low(seed: int) -> None:
    world = World(seed, has_little_memory=True)
    world.live()
    world.check_everything()


@pytest.mark.nightly_after(25)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(SEEDS))
def test_commands_execute_at_most_once_and_in_order_under_random_faults(seed: int) -> None:
    world = World(seed)
    world.live()
    world.check_everything()
