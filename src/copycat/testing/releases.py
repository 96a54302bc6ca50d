"""The public import path of `Release`, the simulated software release in `copycat.testing.simulator.releases`."""

from copycat.testing.simulator.releases import Release

__all__ = ["Release"]
