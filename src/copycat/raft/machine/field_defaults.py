"""Records the defaults of records' fields beside the schemas, so that a class can drop a field that was never set.

A class that lacks a stored field does not know the default of that field, so the log has its digest. Without a digest,
every stored value counts as data. The digests are not in the schema's text, because members compare that text with the
schemas of release 0.18.

Source: protocol §7.2.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from copycat.raft.machine.context import MachineContext
from copycat.raft.protocol.entries import SCHEMA_PREFIX, Capability, recorded_schemas
from copycat.util.class_edits import DroppedValues

_DIGESTS_MAX: Final = 7000  # the name of a capability has at most 65,535 bytes


def defaults_to_record(
    context: MachineContext[Any],
    proposed: Iterable[Capability],
    own_schemas: Mapping[Capability, str],
    find_digests: Callable[[Capability], list[str]],
) -> list[Capability]:
    """Return the capabilities that hold the defaults for the schemas among the `proposed` capabilities."""
    found = []
    for key, schema in recorded_schemas(proposed).items():
        # During a deployment the log keeps the earlier schema, and only the log still has its defaults.
        digests = find_digests(key) if schema == own_schemas.get(key) else _recorded_digests(context, key)
        if digests:
            found.append((f"{_prefix_of(key)}{' '.join(digests[:_DIGESTS_MAX])}()", 0))
    return found


def facts_of_dropped_data(context: MachineContext[Any], key: Capability, dropped: DroppedValues) -> set[str]:
    """Return a fact for each dropped field that had another value than its default. See `Finding.evidence`."""
    defaults = {*_recorded_digests(context, key)} if dropped else set()
    return {fact for fact, digests in dropped.items() if not digests <= defaults}


def _recorded_digests(context: MachineContext[Any], key: Capability) -> list[str]:
    prefix = _prefix_of(key)
    names = (name for name, _ in context.recorded_capabilities if name.startswith(prefix))
    return next(names, "").removeprefix(prefix).removesuffix("()").split()


def _prefix_of(key: Capability) -> str:
    return f"{SCHEMA_PREFIX}defaults of {key[0]!r} {key[1]}: "
