"""Mistakes in measuring how long a cluster was stopped."""

from tests.canaries.canary import Canary

DOWNTIME = (
    Canary(
        name="A leader adds the longest downtime that any member reports",
        module="copycat.raft.server.cluster.downtime",
        before="return min(report.time for report in reports) + self._clock.boottime_ms() - self.current_time()",
        after="return max(report.time for report in reports) + self._clock.boottime_ms() - self.current_time()",
        danger="one wrong clock expires the entries of the whole cluster",
        judges=("23",),
        simulation="downtime",
    ),
    Canary(
        name="Downtime within one boot is measured with the wall clock",
        module="copycat.raft.server.cluster.downtime",
        before="return reading.time - reading.boot_ms",
        after="pass",
        danger="entries expire early or late if the clock is set between two runs",
        judges=("23", "24"),
        simulation="downtime",
    ),
)
