"""Size limits and step budgets that a seed may lower, called knobs as in FoundationDB's simulator.

Copycat's limits suit states with millions of entries, but a simulated state has only dozens. With the defaults, no
incremental work would ever need a second step. A seed therefore draws each limit between a tiny value and its default.

A knob overrides module constants for the duration of one run. All members of a run share those modules, so they agree
on the limits that affect results.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from random import Random
from typing import Final, NamedTuple


class Knob(NamedTuple):
    """A module constant of Copycat that a simulation may lower.

    Attributes:
        constant: The name of the constant.
        modules: The module of `copycat` that defines the constant, followed by the modules that import it.
        minimum: The lowest value with which Copycat must work. It has the same type as the constant.
    """

    constant: str
    modules: tuple[str, ...]
    minimum: float = 1

    @property
    def default(self) -> float:
        """The constant's current value, which is its default unless a simulation is running."""
        value: float = getattr(import_module(f"copycat.{self.modules[0]}"), self.constant)
        return value


KNOBS: Final = {
    # The budgets of one event-loop iteration.
    "scan-seconds": Knob("SCAN_SECONDS_PER_TURN", ("raft.server.driver",), 0.00001),
    "passes": Knob("PASSES_PER_TURN_MAX", ("raft.server.driver",)),
    "apply-bytes": Knob("APPLY_BYTES_PER_PASS", ("raft.server.driver",)),
    "recent-bytes": Knob("BLOCK_CACHE_BYTES_MAX", ("raft.server.driver",)),
    "freed-objects": Knob("OBJECTS_FREED_PER_STEP", ("raft.machine.timers",)),
    # Snapshots and backups.
    "copied-entries": Knob("ENTRIES_COPIED_PER_STEP", ("raft.machine.timers", "raft.machine.host")),
    "weighed-resources": Knob("RESOURCES_SIZED_PER_STEP", ("raft.machine.snapshot",)),
    "small-state": Knob("SMALL_STATE_OBJECTS_MAX", ("raft.machine.tables",)),
    "encoded-values": Knob("CHUNK_ITEMS_MAX", ("io.serializer",), 4),
    "encoded-bytes": Knob("CHUNK_TARGET_BYTES", ("io.serializer",), 100),
    "copied-values": Knob("SNAPSHOT_CHUNK_ITEMS_MAX", ("io.serializer",), 4),
    "part-bytes": Knob("PART_BYTES", ("resource.state", "resource.entries"), 64),
    "backup-chunk-bytes": Knob("CHUNK_BYTES", ("raft.client.backup",), 500),
    # State checks and quota counts.
    "hashed-bytes": Knob("HASH_CHUNK_BYTES", ("raft.server.checks.state_hasher",), 1000),
    "hashed-sections": Knob("SECTIONS_MAX", ("raft.server.checks.state_hasher",)),
    "counted-bytes": Knob("COUNT_BYTES_PER_PASS", ("raft.server.requests.usage", "raft.server.data_size")),
    "count-valid-bytes": Knob("BYTES_PER_VALIDITY_MS", ("raft.server.requests.usage",)),
    "count-valid-resources": Knob("RESOURCES_PER_VALIDITY_MS", ("raft.server.requests.usage",)),
    # Expiry.
    "timers-per-block": Knob("TIMERS_PER_BLOCK_MAX", ("raft.machine.timers", "raft.offline.restore")),
    "timers-per-resource": Knob("FAIR_SHARE_TIMERS", ("raft.machine.timers",)),
    "cancelled-timers": Knob("STALE_HEAP_ENTRIES_ALLOWED", ("raft.machine.timers",)),
    "log-time-ms": Knob("TICK_INTERVAL_MS_MIN", ("raft.server.leader_tasks",), 100),
    "expired-sessions": Knob("EXPIRIES_PER_HEARTBEAT_MAX", ("raft.server.requests.admission",)),
    "ephemeral-removed": Knob("REMOVE_AT_ONCE_MAX", ("resource.entries_machine",)),
    "ephemeral-removed-per-ms": Knob("REMOVALS_PER_MS", ("resource.entries_machine",)),
    "ephemeral-restored": Knob("RESTORE_BATCH_SIZE", ("resource.entries", "resource.entries_machine")),
    "queue-skipped": Knob("EXPIRED_SKIPS_MAX", ("coordination.queue_machine",)),
    "queue-stale-ids": Knob("STALE_HEAP_ENTRIES_ALLOWED", ("coordination.queue_machine",)),
    "queue-stale-groups": Knob("STALE_HEAP_ENTRIES_ALLOWED", ("coordination.queue_index",)),
    # Paged responses and events.
    "queue-page-items": Knob("PAGE_ITEMS_MAX", ("coordination.queue_machine", "coordination.queue")),
    "page-keys": Knob("PAGE_KEYS_MAX", ("collections.watching",)),
    "page-bytes": Knob("PAGE_BYTES_MAX", ("collections.watching",)),
    "page-scanned-keys": Knob("PAGE_SCANNED_KEYS_MAX", ("collections.watching",)),
    "sorted-keys": Knob("SORT_BATCH_KEYS", ("collections.watched_machine",)),
    "page-changes": Knob("PAGE_CHANGES_MAX", ("resource.state",)),
    "result-part-bytes": Knob("RESULTS_PART_BYTES", ("raft.protocol.entries", "raft.machine.executor"), 16),
    "event-frame-bytes": Knob(
        "FRAME_BYTES_MAX", ("raft.server.requests.event_delivery", "raft.server.requests.event_relay"), 64
    ),
}

KNOB_LOWERING_PROBABILITIES: Final = (0.0, 0.4, 0.8, 1.0)
"""The possible values for the probability with which a simulation lowers each of the limits in KNOBS.

Each simulation picks one value, and uses it for all limits.
"""

BIAS_TO_MINIMUM_EXPONENT: Final = 4
"""The exponent that biases a randomly lowered limit towards its minimum.

A simulated state is so small that it would never reach a limit from the upper part of the range.
"""


def draw_knobs(rng: Random) -> tuple[str, ...]:
    """Choose which of the limits in KNOBS to lower, and return each with its new value as a `name=value` string."""
    share = rng.choice(KNOB_LOWERING_PROBABILITIES)
    drawn = []
    for name, knob in KNOBS.items():
        is_lowered = rng.random() < share
        value = knob.minimum * (knob.default / knob.minimum) ** (rng.random() ** BIAS_TO_MINIMUM_EXPONENT)
        if is_lowered:
            drawn.append(f"{name}={round(value) if isinstance(knob.minimum, int) else round(value, 6)}")
    return tuple(drawn)


def parse_knobs(settings: Iterable[str]) -> dict[str, float]:
    """Parse knob settings of the form `name=value`.

    Raises:
        ValueError: If a name is unknown, or a value is not a number between the knob's minimum and its default.
    """
    values = {}
    for setting in settings:
        name, _, text = setting.partition("=")
        if name not in KNOBS:
            raise ValueError(f"there is no knob {name}; there are {', '.join(KNOBS)}")
        knob = KNOBS[name]
        try:
            value = type(knob.minimum)(text)
        except ValueError:
            value = None
        if value is None or not knob.minimum <= value <= knob.default:
            raise ValueError(f"knob {name} takes a number from {knob.minimum} to {knob.default}, not {text!r}")
        values[name] = value
    return values


@contextmanager
def override_knobs(settings: Iterable[str]) -> Iterator[None]:
    """Set the module constants that the `name=value` strings in `settings` name, and restore them on exit."""
    with ExitStack() as restore:
        for name, value in parse_knobs(settings).items():
            knob = KNOBS[name]
            # Import all modules first. Otherwise a later import would copy the lowered value as its default.
            for module in [import_module(f"copycat.{each}") for each in knob.modules]:
                restore.callback(setattr, module, knob.constant, getattr(module, knob.constant))
                setattr(module, knob.constant, value)
        yield
