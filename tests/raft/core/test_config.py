"""Tests of `RaftConfig`: default values and the rejection of inconsistent settings."""

import pytest

from copycat.errors import ConfigurationError
from copycat.raft.core.config import RaftConfig


def test_defaults_match_the_documented_values() -> None:
    config = RaftConfig()
    assert (config.election_timeout_ms, config.heartbeat_ms, config.lease_ms) == (500, 100, 250)
    assert (config.inflight_bytes_max, config.append_bytes_max) == (8 << 20, 1 << 20)
    assert (config.freshness_ms, config.transit_ms) == (200, 100)


@pytest.mark.parametrize(
    ("settings", "times"),
    [
        ({"election_timeout_ms": 1500}, (300, 750)),
        ({"election_timeout_ms": 2000, "lease_ms": 300}, (120, 300)),
        ({"election_timeout_ms": 300, "heartbeat_ms": 100}, (100, 250)),
        ({"election_timeout_ms": 260, "heartbeat_ms": 120}, (120, 259)),
    ],
)
def test_heartbeat_and_lease_defaults_derive_from_the_other_timeouts(
    settings: dict[str, int], times: tuple[int, int]
) -> None:
    config = RaftConfig(**settings)
    assert (config.heartbeat_ms, config.lease_ms) == times


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"heartbeat_ms": -1}, "the heartbeat"),
        ({"heartbeat_ms": 500, "lease_ms": 1200, "election_timeout_ms": 500}, "the heartbeat"),
        ({"lease_ms": 200, "heartbeat_ms": 100}, "the lease"),
        ({"lease_ms": 500}, "the lease"),
        ({"inflight_bytes_max": 0}, "inflight_bytes_max"),
        ({"append_bytes_max": 0}, "append_bytes_max"),
        ({"append_bytes_max": -1}, "append_bytes_max"),
    ],
)
def test_inconsistent_timeouts_are_rejected(settings: dict[str, int], named: str) -> None:
    with pytest.raises(ConfigurationError, match=named):
        RaftConfig(**settings)


@pytest.mark.parametrize(
    "settings",
    [
        {"heartbeat_ms": 1, "lease_ms": 3, "election_timeout_ms": 4},
        {"lease_ms": 201},
        {"lease_ms": 499},
        {"inflight_bytes_max": 1, "append_bytes_max": 1},
    ],
)
def test_boundary_settings_are_accepted(settings: dict[str, int]) -> None:
    config = RaftConfig(**settings)
    assert {name: getattr(config, name) for name in settings} == settings
