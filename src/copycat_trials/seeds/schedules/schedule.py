"""A directed schedule: one kind of misfortune, in an order that chance seldom finds. Seeds vary its details."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import Any

from copycat.raft.core.config import RaftConfig
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.workload import Workload


@dataclass(frozen=True, slots=True)
class Scene:
    """A cluster, its clients, what is left to chance in a schedule, and what it measures."""

    cluster: SimulatedCluster
    workload: Workload
    settings: Settings
    chooser: Random
    outages: list[float]  # for how many seconds there was no leader, each time a leader was lost

    def seconds(self, low: float, high: float) -> float:
        """Or any number between them."""
        return self.chooser.uniform(low, high)

    def likely(self, share: float) -> bool:
        """Whether it happens, in this share of all cases."""
        return self.chooser.random() < share

    def others(self, *names: str) -> list[str]:
        """The members but these, in any order."""
        left = [name for name in self.cluster.nodes if name not in names]
        self.chooser.shuffle(left)
        return left

    async def begin(self, names: Iterable[str]) -> None:
        """Clients begin their work, one after another."""
        for name in names:
            await self.workload.begin(name, session_timeout=self.settings.session_timeout)


def settings_of(election_timeout_ms: int = 500, **others: Any) -> Settings:
    """With all times that follow from this one, as for a server to which no other is given.

    Args:
        others: of Settings.
    """
    config = RaftConfig(election_timeout_ms=election_timeout_ms)
    times = {"heartbeat_ms": config.heartbeat_ms, "lease_ms": config.lease_ms, "session_timeout": 5.0}
    return Settings(election_timeout_ms=election_timeout_ms, **{**times, **others})


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """about: what happens, in a few words. settings: the cluster in which it does, as chance likes.
    play: let it happen; raises SimulationError when something comes of it that must not.
    """

    about: str
    settings: Callable[[Random], Settings]
    play: Callable[[Scene], Awaitable[None]]
