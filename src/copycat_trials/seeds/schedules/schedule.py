"""The types that define a schedule: a scripted sequence of faults that random testing would seldom produce."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import Any

from copycat.raft.core.config import RaftConfig
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.workload import WorkloadRunner


@dataclass(frozen=True, slots=True)
class ScheduleContext:
    """The state of one run of a scripted fault scenario: its cluster, workload, random generator and measurements."""

    cluster: SimulatedCluster
    workload: WorkloadRunner
    settings: Settings
    rng: Random
    leaderless_durations: list[float]  # the duration of each period without a leader, in seconds

    def seconds(self, low: float, high: float) -> float:
        """Return a random number between `low` and `high`, usually a duration."""
        return self.rng.uniform(low, high)

    def with_probability(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self.rng.random() < probability

    def other_members(self, *names: str) -> list[str]:
        """Return the names of all members except `names`, in random order."""
        left = [name for name in self.cluster.nodes if name not in names]
        self.rng.shuffle(left)
        return left

    async def start_clients(self, names: Iterable[str]) -> None:
        """Start the named clients and their workloads, one after another."""
        for name in names:
            await self.workload.start_client(name, session_timeout=self.settings.session_timeout)


def settings_from_election_timeout(election_timeout_ms: int = 500, **others: Any) -> Settings:
    """Create Settings from an election timeout, deriving the heartbeat and the lease as a server does by default.

    Args:
        **others: Other fields of Settings.
    """
    config = RaftConfig(election_timeout_ms=election_timeout_ms)
    times = {"heartbeat_ms": config.heartbeat_ms, "lease_ms": config.lease_ms, "session_timeout": 5.0}
    return Settings(election_timeout_ms=election_timeout_ms, **{**times, **others})


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """A hand-written fault scenario, whose details vary with the seed.

    Attributes:
        description: A short summary of the scenario.
        settings: Draws the cluster's settings from a random generator.
        play: Runs the scenario, and raises SimulationError if a check fails.
    """

    description: str
    settings: Callable[[Random], Settings]
    play: Callable[[ScheduleContext], Awaitable[None]]
