"""What a leader records about itself in the list of capabilities, besides the digests of its code.

A note changes no replicated state. It only tells a member whether its own code may repeat a call differently. Each
leader replaces all notes before it serves. Their names have the prefix of schemas, so release 0.18 drops them, too.

Source: protocol §7.2.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from copycat.raft.protocol.entries import SCHEMA_PREFIX, Capability

PAUSED_NOTE: Final[Capability] = (f"{SCHEMA_PREFIX}paused()", 0)
"""The leader admits no more commands. No caller is told the effects of the timers and hooks that follow."""

UNSAFE_STATE_NOTE: Final[Capability] = (f"{SCHEMA_PREFIX}unsafe state()", 0)
"""No snapshot can hold the leader's state, so neither a graceful shutdown nor a repair preserves its results."""


def initial_value_notes(machine_type: Capability, digests: Mapping[str, str]) -> list[Capability]:
    """Return the notes on the leader's initial values, which are needed where the recorded schema has other values."""
    return [(f"{_value_prefix(machine_type)}{name} {digest}()", 0) for name, digest in digests.items()]


def noted_initial_values(machine_type: Capability, recorded: Iterable[Capability]) -> dict[str, str]:
    """Undo `initial_value_notes`."""
    prefix = _value_prefix(machine_type)
    notes = (text[len(prefix) : -len("()")].rpartition(" ") for text, _ in recorded if text.startswith(prefix))
    return {name: digest for name, _, digest in notes}


def _value_prefix(machine_type: Capability) -> str:
    return f"{SCHEMA_PREFIX}initial value of {machine_type!r} "
