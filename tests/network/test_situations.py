"""Tests that a client is served and keeps its lock under poor network conditions.

The conditions are low bandwidth, high latency, slow name resolution, and a load balancer that restarts.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.network.situations import SITUATIONS, by_client, by_socket, slow_names

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _slow_names() -> Iterator[None]:
    with slow_names():
        yield


@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
async def test_client_is_served_and_keeps_its_lock_in_each_network_condition(tls: bool, tmp_path: Path) -> None:
    places = {name: tmp_path / str(number) for number, name in enumerate(SITUATIONS)}
    for place in places.values():
        place.mkdir()
    took = await asyncio.gather(*(by_client(SITUATIONS[name], place, tls=tls) for name, place in places.items()))
    assert [name for name, seconds in zip(SITUATIONS, took, strict=True) if seconds < SITUATIONS[name].least] == []


@pytest.mark.nightly
async def test_plain_socket_baseline_is_slowed_by_same_network_conditions() -> None:
    took = await asyncio.gather(*map(by_socket, SITUATIONS.values()))
    assert [name for name, seconds in zip(SITUATIONS, took, strict=True) if seconds < SITUATIONS[name].least] == []
