"""Lets a test's leaders stay below `SERVING_LEVEL_MIN`, as a leader of release 0.18 does under `level_max`.

A leader of this release never does so. But a member must still apply, check and snapshot what such a leader has logged,
as its follower or its successor.
"""

from copycat.raft.protocol.levels import CORE_LEVEL_NAME
from copycat.raft.server.leader_tasks import FeatureLevelRaiser


def hold_levels(monkeypatch, level, versions=()):
    """Keep Copycat at `level`, and the types in `versions` at those versions. Clear the result to let them rise."""
    held = {CORE_LEVEL_NAME: level, **dict(versions)}
    propose = FeatureLevelRaiser._propose_rising

    def propose_held(raiser, admission, wanted, in_force):
        propose(raiser, admission, {name: min(each, held.get(name, each)) for name, each in wanted.items()}, in_force)

    monkeypatch.setattr(FeatureLevelRaiser, "_propose_rising", propose_held)
    return held
