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


INITIAL_VALUE: Final = "initial value"
"""The subject of the digests of attributes. They are noted only where the recorded schema has other values."""

BODY: Final = "body"
"""The subject of the digests of commands without their parameters' defaults, by operation id."""

UNBRANCHED: Final = "no branch"
"""The subject of a list of the methods that do the same in every version. An earlier class can compare only those."""


def digest_notes(subject: str, machine_type: Capability, digests: Mapping[str, str]) -> list[Capability]:
    """Encode digests of the leader's class as capabilities, so that a TYPES entry can record them."""
    return [(f"{_prefix(subject, machine_type)}{name} {digest}()", 0) for name, digest in digests.items()]


def noted_digests(subject: str, machine_type: Capability, recorded: Iterable[Capability]) -> dict[str, str]:
    """Return the digests that `digest_notes` has recorded for a class, by name."""
    prefix = _prefix(subject, machine_type)
    notes = (text[len(prefix) : -len("()")].rpartition(" ") for text, _ in recorded if text.startswith(prefix))
    return {name: digest for name, _, digest in notes}


def _prefix(subject: str, machine_type: Capability) -> str:
    return f"{SCHEMA_PREFIX}{subject} in {machine_type!r} "
