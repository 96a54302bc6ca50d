"""Handles of several programs on one resource. Each file has its own `replicas`."""

import pytest

from copycat.coordination import DistributedLeaderElection, DistributedLock
from tests.support.claims import handles
from tests.support.replicas import Replicas


@pytest.fixture
async def locks(replicas: Replicas) -> list[DistributedLock]:
    """Three programs on one lock."""
    return await handles(replicas, DistributedLock, 3)


@pytest.fixture
async def elections(replicas: Replicas) -> list[DistributedLeaderElection]:
    """Three programs that may stand."""
    return await handles(replicas, DistributedLeaderElection, 3)
