"""Levels: how members of different releases agree on the behaviour of entries.

If two members computed different results from one entry, their states would differ. So a change of behaviour waits
until every member can do it, and begins at one index everywhere. A level is a number under a name: OWN, or a type of
state machine. Each begins at 1 and only grows. Members announce in their hellos how far they can go. The leader logs a
raise when all can, and it is in force from the next item on.

Code that depends on Copycat's own level compares it with the names here. Old branches stay while data of their time can
be opened, and must give the same results, events, timers and state.

Source: protocol §7.3.
"""

import enum
from collections.abc import Mapping, Sequence
from typing import Final

OWN: Final = "copycat"


class Level(enum.IntEnum):
    """Copycat's own: one line for each change. Numbers that were released never move."""

    FIRST = 1  # what commit d370359 does
    REFUSALS_MARKED = 2  # kept results tell what was refused before it began from what the state machine raised
    RESULTS_AS_RETURNED = 3  # of a state machine without resources: what it changes later is not in them
    EVENTS_IN_PARTS = 4  # what one index publishes ends no session of a client that takes it in parts
    DEPTH_LIMITED = 5  # results and events that not every Python could read are refused, and halt no member
    GAPS_TOLD = 6  # a client that does not keep up misses events that may be missed, gets a GAP, and keeps its session
    ACCESS = 7  # the log may say who calls, and what users may do
    TOGETHER = 8  # the catalog has operations of several state machines done at one index, all or none
    SESSION_NAMES = 9  # the log says what sessions are called, and may say that one is not to live on
    MEMORY_TOLD = 10  # a client learns at once, not when its time is up, that its command finds no memory
    LISTENERS_TOLD = 11  # a listener that may no longer read gets a GAP that says so, for what it does not hear
    BACKUP_RIGHT = 12  # users can be given the right to take backups, and no other to administer
    QUOTAS = 13  # the log may say how much a user or a path may take
    RESULTS_IN_PARTS = 14  # what a batch has returned is kept and sent in parts, and none is lost because of the others
    LEFT_HEAR_NOTHING = 15  # a session that is left hears nothing more, also once its user has the right again
    SESSIONS_LEARN = 16  # a registration that is repeated gives an old session what its client knows by now
    ETCD_STAYS_CLOSED = 17  # clients of etcd still need a right when the last one at their keys was taken away
    TIMERS_IN_PARTS = 18  # a block fires so many timers at most; those that are left fire with the next blocks
    METRICS_RIGHT = 19  # users can be given the right to read metrics, which shows them nothing else
    REVOCATIONS_KEPT = 20  # revoking a serial number for a second user keeps it revoked for the first


NEWEST = max(Level)
"""How far this release can go."""


def above_first(levels: Mapping[str, int]) -> dict[str, int]:
    """Return what is worth saying of these, in order of name: a missing level is 1."""
    return {name: level for name, level in sorted(levels.items()) if level > Level.FIRST}


def within(levels: Mapping[str, int], level_max: int) -> dict[str, int]:
    """These, none beyond `level_max`; 0: as they are."""
    return {name: min(level, level_max or level) for name, level in levels.items()}


def why_unfit(
    member: str, in_force: Mapping[str, int], levels: Mapping[str, int], types: Sequence[tuple[str, int]] = ()
) -> str:
    """Explain why `member`, which can go up to `levels`, cannot go on at those in force, and what to do; "" when it
    can.

    Args:
        types: the (name, version) of each type of state machine it runs; none for one that does not say. A type that it
            lacks is left out here: it can have no resource of it, and is stopped when it meets one.
    """
    known = {**dict(sorted(types)), **levels}
    for name, level in sorted(in_force.items()):
        highest = known.get(name, Level.FIRST)
        if highest < level and (name == OWN or name in known or not types):
            what = "release" if name == OWN else "version of that state machine"
            return (
                f"the cluster is at level {level} of {name!r}, and {member} knows {highest:d}: "
                f"start it with the {what} that the other members run"
            )
    return ""
