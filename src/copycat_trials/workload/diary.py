"""A workload whose clients call the commands of two releases of a class, whichever release the members run.

The second release adds a command class and a field. Each acknowledged call must take effect once, and no refused call.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from random import Random

from copycat.errors import NotYetSupportedError
from copycat.handle import Copycat
from copycat.raft.protocol.operations import Command, Query
from copycat.resource import Commit, Executor, Resource, StateMachine
from copycat.testing.history import History
from copycat_trials.workload.work import (
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    find_observations,
    make_check_result,
)


@dataclass
class Write(Command[None], id=1):
    """The command of the first release."""

    line: str


@dataclass
class WriteSigned(Command[None], id=1):
    """The same command in the second release, with a further field."""

    line: str
    author: str = ""


@dataclass
class Shout(Command[None], id=2):
    """A command that only the second release has."""

    line: str


@dataclass
class Read(Query[list[str]], id=3):
    """Returns all lines."""


class DiaryMachine(StateMachine, name="trials.diary"):
    """A list of lines, whose operations are classes."""

    lines: list[str]

    def __init__(self) -> None:
        self.lines = []

    def configure(self, executor: Executor) -> None:
        executor.register(Write, lambda _commit, command: self.lines.append(command.line))
        executor.register(Read, lambda _commit, _query: self.lines)


class NextDiaryMachine(DiaryMachine, name="trials.diary"):
    """The second release of the class, which has the same version."""

    __qualname__ = DiaryMachine.__qualname__  # state comparisons include the class name

    def configure(self, executor: Executor) -> None:
        executor.register(WriteSigned, self._write)
        executor.register(Shout, lambda _commit, command: self.lines.append(command.line.upper()))
        executor.register(Read, lambda _commit, _query: self.lines)

    def _write(self, commit: Commit, command: WriteSigned) -> None:
        self.lines.append(command.line + command.author)


class Diary(Resource, machine=DiaryMachine):
    """A handle for either release."""


class DiaryWorkload(ResourceWorkload):
    """A workload in which each client writes lines with the commands of both releases.

    Attributes:
        acknowledged: How many calls of each kind were acknowledged.
    """

    path = "diary"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self.acknowledged = Counter[str]()
        self._numbers = count()

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        diary = await self.create(client, self.path, Diary)

        async def write() -> None:
            line = f"{name}-{next(self._numbers)}"
            calls: dict[str, tuple[Command[None], str]] = {
                "old": (Write(line), line),
                "default": (WriteSigned(line), line),
                "field": (WriteSigned(line, " by ann"), f"{line} by ann"),
                "command": (Shout(line), line.upper()),
            }
            kind = rng.choice([*calls])
            call, effect = calls[kind]
            try:
                await diary.submit(call)
            except NotYetSupportedError:
                self.record_observation("refused", [kind, line, effect])
                raise
            self.acknowledged[kind] += 1
            self.record_observation("acknowledged", effect)

        await self.repeat(rng, lambda _: self.call_and_count_outcome(write), share=3)

    async def read_final_state(self, client: Copycat) -> None:
        diary = await client.create(self.path, Diary)
        self.record_observation("applied", await diary.submit(Read()))

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        applied = Counter(line for each in find_observations(history, cls.path, "applied") for line in each.value)
        acknowledged = [each.value for each in find_observations(history, cls.path, "acknowledged")]
        violations = [f"10: {line} took effect {applied[line]} times" for line in acknowledged if applied[line] != 1]
        for each in find_observations(history, cls.path, "refused"):
            kind, line, effect = each.value
            if applied[line] or applied[effect]:
                violations.append(f"10: the refused call {line} took effect")
            if kind == "old":
                violations.append(f"34: the call {line} was refused, although both releases have its command")
        yield make_check_result(f"{cls.path}: exactly once", len(acknowledged), violations)
