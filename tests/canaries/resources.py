"""Mistakes about what is held: locks, their tokens, and when a client must count them as lost."""

from tests.canaries.canary import Canary

RESOURCES = (
    Canary(
        name="The token of a lock is the session that holds it",
        module="copycat.coordination.wait_queue",
        before="self._fencing_token = max(self._executor.index, self._fencing_token + 1)",
        after="self._fencing_token = claim.session.id",
        danger="a store that keeps the highest token lets an earlier holder write",
        judges=("21", "22"),
    ),
    Canary(
        name="A guard agrees although another holds the lock",
        module="copycat.coordination.wait_queue",
        before="return None if current and token == current else current",
        after="return None if current else current",
        danger="a holder that wakes up late overwrites what the next one wrote",
        judges=("39",),
    ),
    Canary(
        name="Operations are done together although a check refuses",
        module="copycat.resource.atomic_groups",
        before="if rejection := refused or failure:",
        after="if rejection := None:",
        danger="writes are applied whose lock is another's, and transactions whose reads are old",
        judges=("39", "40"),
        simulation="atomic groups",
    ),
    Canary(
        name="A transaction that read no value does not notice that there is one now",
        module="copycat.collections.map_machine",
        before="if version != (0 if record is None else _version_of(record)):",
        after="if version and version != (0 if record is None else _version_of(record)):",
        danger="two transactions create the same entry, and one of them is forgotten",
        judges=("40",),
    ),
)
