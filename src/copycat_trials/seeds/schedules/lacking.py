"""A schedule that upgrades a member to a release whose state machine lacks a command that clients use.

The member must halt instead of computing a different state. Once it has the correct class again, it must catch up.
"""

from random import Random

from copycat.resource import Executor
from copycat.testing.simulator.cluster import SimulationError
from copycat.testing.simulator.releases import Release
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.ledger import LISTEN_COMMAND_ID, LedgerMachine
from copycat_trials.workload.slow_commands import SlowMachine

HALT_TIMEOUT_SECONDS = 20.0
MISSING_COMMAND_MESSAGE = "lacks it"
"""A fragment of the error with which a member halts when its state machine lacks a command."""


class IncompleteLedgerMachine(LedgerMachine, name="copycat.testing.ledger", version=1):
    """A faulty release of LedgerMachine that lacks the append command."""

    __qualname__ = LedgerMachine.__qualname__  # state comparisons include the class name

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(LISTEN_COMMAND_ID, self._listen)


def settings(rng: Random) -> Settings:
    """Draw the settings. Some seeds take frequent snapshots, so that the member restarts from a snapshot."""
    return settings_from_election_timeout(work=("ledger", "map"), snapshot_log_size=rng.choice((2 << 10, 32 << 20)))


async def play(context: ScheduleContext) -> None:
    """Upgrade a random member to the faulty release, wait for it to halt, and then install the correct release."""
    cluster = context.cluster
    await context.start_clients(("ann", "bob"))
    await cluster.until(lambda: context.workload.counts.ok > context.rng.randrange(5, 30), 60, "some work")
    name = context.rng.choice(list(cluster.nodes))
    cluster.releases.upgrade(name, Release.of(IncompleteLedgerMachine, SlowMachine))

    def missing_command_errors() -> list[str]:
        return [each for each in cluster.problems if f"member {name}: " in each and MISSING_COMMAND_MESSAGE in each]

    try:
        await cluster.until(lambda: bool(missing_command_errors()), HALT_TIMEOUT_SECONDS, "a member to halt")
    except SimulationError as error:
        raise SimulationError(f"45: {name} lacks a command that others call, and keeps working: {error}") from error
    for each in missing_command_errors():
        cluster.problems.remove(each)
    cluster.crash(name)
    cluster.releases.upgrade(name)
    cluster.start(name)


MISSING_COMMAND_SCHEDULE = Schedule(
    description="a member is upgraded to a class that lacks a command, and halts until it has the right one",
    settings=settings,
    play=play,
)
