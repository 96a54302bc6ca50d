"""A log that a test writes by hand, and applies to a replica."""

from typing import Any

from copycat.raft.machine.executor import Results
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.wire import decode_chunks, decode_results, encode_chunks, encode_operations
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing.local import Replicas


class Log:
    """A log with one session and one resource. It checks that all replicas have the same results."""

    def __init__(self, resource: Any) -> None:
        self.replicas = Replicas(resource)
        self.session = self.replicas.register()
        self.sequence = 0
        self.target = self.apply([CATALOG, 0, CREATE, "x", resource.machine_class().type_name, 1, 1])[0][0]

    def apply(self, *operations: list[Any]) -> list[Any]:
        blob = encode_operations(list(operations))
        outcome = self.replicas.append(ItemKind.COMMANDS, self.session, self.sequence + 1, 0, len(operations), blob)
        self.sequence += len(operations)
        assert isinstance(outcome, Results)
        return decode_results(outcome.data)

    def add_restored_replica(self) -> None:
        replica = self.replicas.make()
        restore(replica.executor, decode_chunks(encode_chunks(capture(self.replicas.replicas[0].executor))))
        self.replicas.replicas.append(replica)
