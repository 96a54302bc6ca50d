"""Makes the state machines of a replica, and logs what goes wrong in them: errors that no caller gets, and slowness.

A server makes them when it opens, and again to read a snapshot into them. `raft.offline` makes them to replay a log.

An exception in a timer or a session hook has no caller, so it is an ERROR. One in an operation reaches the caller,
without its traceback, which the author of the class needs. If Python raises such ones by itself, as a KeyError, it is a
WARNING. Others are how a class refuses something, and seen with DEBUG.

A timer may fail a thousand times a minute, in each of a thousand resources. So for each kind (class, method and
exception) the log has the first, with its traceback, then the 10th, the 100th and so on.
"""

import logging
from collections import Counter
from collections.abc import Callable

from copycat.errors import ConfigurationError, ProtocolError
from copycat.io.storage.record import Block
from copycat.raft.machine.executor import LogExecutor, Machines
from copycat.raft.machine.host import MachineHost, ReplicaContext
from copycat.raft.machine.single import SingleMachine
from copycat.raft.protocol.entries import BlockKind, ItemKind, iterate_items
from copycat.raft.protocol.operations import ValueCodec
from copycat.raft.protocol.state_machine import StateMachine
from copycat.raft.protocol.wire import decode_operations, encode_msgpack, encode_results

_log = logging.getLogger(__name__)

MakeMachines = Callable[[ReplicaContext, ValueCodec], Machines]
"""Makes the state machines of a replica: one, or a manager of many."""


def new_executor(make_machines: MakeMachines, codec: ValueCodec) -> LogExecutor:
    """An executor at index 0."""
    context = ReplicaContext()
    return LogExecutor(
        context=context,
        machines=make_machines(context, codec),
        decode_operations=decode_operations,
        encode_results=encode_results,
        encode_event=encode_msgpack,
    )


LOGGED = frozenset(10**power for power in range(19))
"""Of what may happen very often, these are logged."""
_UNMEANT = (ArithmeticError, AssertionError, AttributeError, LookupError, NameError, TypeError)
"""What an operation hardly ever raises to refuse a call: it has met a case of which its author did not think."""


class Mishaps:
    """The errors of one replica. They are not part of its state."""

    def __init__(self) -> None:
        self._counts = Counter[tuple[type, str | int, type]]()

    def __call__(self, host: MachineHost, method: str | int, error: Exception, *, has_caller: bool = False) -> None:
        """`method` of the state machine of `host` raised, or an operation with that id. Every member passes over it."""
        kind = type(host.machine), method, type(error)
        self._counts[kind] += 1
        count = self._counts[kind]
        if count not in LOGGED:
            return
        level = logging.ERROR
        if has_caller:
            level = logging.WARNING if isinstance(error, _UNMEANT) else logging.DEBUG
        if _log.isEnabledFor(level):
            name = f"{kind[0].__qualname__}.{host.name_of(method) if isinstance(method, int) else method}"
            often = f"; the {count:,}th {kind[2].__name__} there" if count > 1 else ""
            told = ", which its caller was told" if has_caller else ""
            _log.log(level, "%s: %s raised %s%s%s", host.where, name, _shown(error), told, often, exc_info=error)


def _shown(error: Exception) -> str:
    """An exception that cannot be shown must not stop a member."""
    try:
        return repr(error)
    except Exception:
        return type(error).__name__


def machines_given(machine: Callable[[], StateMachine] | None, machines: MakeMachines | None) -> MakeMachines:
    """A function that makes all state machines, from either of the two. Raises ConfigurationError."""
    if machines is not None and machine is None:
        return machines
    if machine is None or machines is not None:
        raise ConfigurationError("a server needs a state machine: give either machine= or machines=")

    def make(context: ReplicaContext, codec: ValueCodec) -> Machines:
        context.on_mishap = Mishaps()
        return SingleMachine(machine(), context, codec)

    return make


SLOW_MS = 250
"""A quarter of the shortest election timeout by default."""


class Slowness:
    """Names in the log what holds up a member: a command that takes long, or a state that takes long to look at.

    All members and clients wait meanwhile, and a member that stands still for an election timeout is taken for dead.
    """

    def __init__(self) -> None:
        self._counts = Counter[str]()

    def applied(self, executor: LogExecutor, block: Block, ms: int) -> None:
        """A block took so long to be applied."""
        called = Counter[str]()
        if block.kind == BlockKind.ITEMS:
            for kind, _, _, _, _, blob in iterate_items(block.body):
                if kind == ItemKind.COMMANDS:
                    called.update(_names(executor, blob))
        most = (
            ", ".join(f"{count:,} of {name}" for name, count in called.most_common(3)) or "timers, or ends of sessions"
        )
        self._tell(
            f"applying {', '.join(sorted(called)[:3])}",
            f"index {block.first_index} took {ms:,} ms to be applied: {most}. All members wait for that: let a command "
            "do less at a time",
        )

    def looked(self, where: str, ms: int) -> None:
        """The state of a resource took so long to be looked at."""
        self._tell(
            where,
            f"{where} took {ms:,} ms to be put into a snapshot, and no command was applied meanwhile. It can hand over "
            "copies instead, see help(copycat.resource.StateMachine.snapshot)",
        )

    def _tell(self, kind: str, message: str) -> None:
        self._counts[kind] += 1
        if self._counts[kind] in LOGGED:
            _log.warning("%s", message, extra={"event": "slow"})


def _names(executor: LogExecutor, blob: bytes) -> list[str]:
    """Return which operations a batch calls; none of one that cannot be read."""
    names = []
    try:
        operations = decode_operations(blob)
    except ProtocolError:
        return []
    for operation in operations:
        if [*map(type, operation[:3])] != [int, int, int]:
            continue  # any client can send this, and gets a failure as its result
        host = executor.machines.hosts.get(operation[0])
        if host is not None:
            names.append(f"{host.name_of(operation[2])} on {host.path or host.where!r}")
    return names
