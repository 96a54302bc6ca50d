"""The public import path of `Hindrance`, the permanent faults of `copycat.testing.simulator.hindrance`."""

from copycat.testing.simulator.hindrance import Hindrance

__all__ = ["Hindrance"]
