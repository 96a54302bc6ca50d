"""The sizes and intervals of a soak run, derived from its duration and scale."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of a soak run.

    Intervals are in seconds. A short run uses shorter intervals, so that every event still occurs.

    Attributes:
        seconds: The duration of the load, excluding the time to fill the cluster and to verify it.
        scale: The factor for all sizes. 1 means 500,000 entries in 3,000 maps.
        seed: The seed for choosing keys and the followers to kill. Timing still differs between runs.
    """

    seconds: float
    scale: float
    seed: int

    @property
    def entries(self) -> int:
        return self._scaled(500_000)

    @property
    def maps(self) -> int:
        return self._scaled(3_000)

    @property
    def accounts(self) -> int:
        """The size of the user's state machine, which at any scale is large enough for the members to fork."""
        return max(10_000, self._scaled(200_000))

    @property
    def expiring_items(self) -> int:
        return self._scaled(60_000)

    @property
    def expiring_entries(self) -> int:
        return self._scaled(30_000)

    @property
    def snapshot_log_mib(self) -> int:
        return self._scaled(32)

    @property
    def calls_per_second(self) -> int:
        """The steady rate of each open-loop client."""
        return max(20, self._scaled(100))

    @property
    def election_timeout_ms(self) -> int:
        """The election timeout, which grows with the scale.

        On a busy host, a large transaction blocks the event loop for longer than the default timeout.
        """
        return max(500, self._scaled(2_000))

    @property
    def backup_interval(self) -> float:
        return self._interval(6, 3.0, 20.0)

    @property
    def burst_interval(self) -> float:
        return self._interval(3, 5.0, 120.0)

    @property
    def check_interval(self) -> int:
        return round(self._interval(12, 2.0, 30.0))

    @property
    def expiry_interval(self) -> float:
        return self._interval(4, 3.0, 180.0)

    @property
    def kill_interval(self) -> float:
        return self._interval(6, 1.0, 150.0)

    @property
    def probe_interval(self) -> float:
        return self._interval(6, 4.0, 10.0)

    @property
    def workload_pace(self) -> float:
        """The average number of seconds between two calls of the same type by a client of the chaos workload."""
        return self._interval(60, 0.2, 2.0)

    def _interval(self, repetitions: int, shortest: float, longest: float) -> float:
        return max(shortest, min(longest, self.seconds / repetitions))

    def _scaled(self, number: int) -> int:
        return max(1, round(number * self.scale))
