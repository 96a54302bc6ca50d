"""Two replicas of a cluster with users: a test says who calls, and what they send."""

from typing import Any

from copycat import atomic, collections, coordination
from copycat.raft.machine.access import SET_SESSION_OWNER
from copycat.raft.machine.executor import AdminCommandApplied, Results, SessionRegistered
from copycat.raft.protocol.entries import REGISTER, ItemKind, pack_item
from copycat.raft.protocol.operations import OperationFailure
from copycat.raft.protocol.rights import AdminCommand, Caller, Right
from copycat.raft.protocol.wire import decode_results, encode_msgpack, encode_operations
from copycat.resource.loading import exported_resource_classes
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing.local import Replicas
from copycat.testing.replicas import Block

SHIPPED = exported_resource_classes(atomic, collections, coordination)
ADMIN = Caller("user/admin", "1")


class Users:
    """Replicas that must agree at every index, and a session for each caller."""

    def __init__(self, *resources: Any, levels: dict[str, int] | None = None) -> None:
        self.log = Replicas(*(resources or SHIPPED), count=2, **({} if levels is None else {"levels": levels}))
        self.sequences: dict[int, int] = {}

    @property
    def executor(self) -> Any:
        return self.log.replicas[0].executor

    def administer(self, act: AdminCommand, *arguments: str | int, caller: Caller = ADMIN) -> AdminCommandApplied:
        done = self.log.append(ItemKind.ACCESS, 0, 0, 0, 1, encode_msgpack([act, *caller, arguments]))
        assert isinstance(done, AdminCommandApplied)
        return done

    def allow(self, user: str, path: str, rights: Right) -> None:
        assert self.administer(AdminCommand.GRANT, user, path, rights).refusal is None

    def turn(self, mode: str) -> OperationFailure | None:
        return self.administer(AdminCommand.MODE, mode).refusal

    def session(self, name: str, serial: str = "2") -> int:
        """A session of this user's, as a leader registers it: in one piece with whose it is."""
        nonce = len(self.sequences).to_bytes(15, "big") + b"u"
        own = encode_msgpack([SET_SESSION_OWNER, f"user/{name}" if "/" not in name else name, serial, [nonce]])
        body = pack_item(ItemKind.REGISTER, 0, 0, 0, 1, REGISTER.pack(nonce, bytes(16), 5000))
        body += pack_item(ItemKind.ACCESS, 0, 0, 0, 1, own)
        (registered,) = self.apply(2, body)
        assert isinstance(registered, SessionRegistered)
        self.sequences[registered.session.id] = 0
        return registered.session.id

    def apply(self, count: int, body: bytes) -> list[Any]:
        """Have a block applied on every replica; what the first one says of it."""
        log = self.log
        log.blocks.append(Block(log.index + 1, count, log.time, body))
        outcomes = [replica.executor.apply(log.blocks[-1]) for replica in log.replicas]
        return outcomes[0]

    def commands(self, session: int, *operations: list[Any]) -> list[Any]:
        """The results of one batch."""
        (outcome,) = self.apply(len(operations), self.batch(session, *operations))
        assert isinstance(outcome, Results)
        return decode_results(outcome.data)

    def batch(self, session: int, *operations: list[Any]) -> bytes:
        first = self.sequences[session] + 1
        self.sequences[session] += len(operations)
        blob = encode_operations(list(operations))
        return pack_item(ItemKind.COMMANDS, session, first, first - 1, len(operations), blob)

    def query(self, caller: Caller, *operations: list[Any], session: int = 0) -> list[Any]:
        """The results, whatever session the queries name."""
        named = self.executor.sessions.get(session)
        data = self.executor.query(named, encode_operations(list(operations)), len(operations), caller)
        assert data is not None
        return decode_results(data)

    def create(self, session: int, path: str, resource: Any) -> int:
        """The id of a resource."""
        machine = resource.machine_class()
        (entry,) = self.commands(session, [CATALOG, 0, CREATE, path, machine.type_name, machine.type_version, 1])
        assert not isinstance(entry, OperationFailure), entry
        return int(entry[0])


def kinds(results: list[Any]) -> list[str]:
    """What each result is: "" for one that is no failure."""
    return [result.kind if isinstance(result, OperationFailure) else "" for result in results]


BOTH = Right.READ | Right.WRITE
WAYS = {
    "at once": [("patroni", "etcd", BOTH)],
    "one after the other": [("patroni", "etcd", Right.READ), ("patroni", "etcd", Right.WRITE)],
    "with a slash": [("patroni", "etcd/", BOTH)],
    "of several users": [("patroni", "etcd", BOTH), ("reader", "etcd", Right.READ)],
    "from above, too": [("patroni", "etcd", BOTH), ("patroni", "", BOTH)],
    "from above before": [("patroni", "", BOTH), ("patroni", "etcd", BOTH)],
}
"""How the last right at etcd can be taken away: who loses which, and where."""
