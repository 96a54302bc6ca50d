"""Observations of a simulated cluster."""

from copycat.testing import SimulatedCluster


def term(cluster: SimulatedCluster) -> int:
    return max(map(cluster.term, cluster.nodes))
