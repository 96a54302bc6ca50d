"""The public import path of the fault-injecting disk in `copycat.testing.simulator.disk`."""

from copycat.testing.simulator.disk import FaultyDisk, PowerFailure

__all__ = ["FaultyDisk", "PowerFailure"]
