"""The checks of a chaos run, which look for violated guarantees in its history and in the members' data."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from copycat.errors import CopycatError
from copycat.io.serializer import Serializer
from copycat.io.storage.inspection import blocks_of, inspect_directory
from copycat.io.storage.storage import ReadOnlyDisk
from copycat.raft.offline.replay import replay
from copycat.resource import ConsistencyLevel, StateMachine
from copycat.shipped import machines_for
from copycat.testing.history import OK, Event, History
from copycat.testing.state_dump import ReplicaDump, dump_replica, replica_differences
from copycat_trials.chaos.clients import WORKS
from copycat_trials.workload import workload
from copycat_trials.workload.ledger import LedgerMachine
from copycat_trials.workload.reads import Knowledge, ReadsWork
from copycat_trials.workload.work import Check, is_of_clients

READS = frozenset({"get", "read", "look", "receive", "listen", "close"})
"""The operations that do not count as writes. `listen` and `close` do write, but are rare."""


def judge(history: History) -> list[Check]:
    """Run the checkers of all chaos workloads on `history`."""
    return workload.judge(history, WORKS)


def oldest_answer(history: History) -> float:
    """Return the greatest staleness of any SERIALIZABLE read, in seconds.

    A read's staleness is how long a newer value had been known when the read was invoked.
    """
    knowledge = Knowledge(history.only(ReadsWork.path))
    ages = (knowledge.age(each) for each in knowledge.answers if each.level is ConsistencyLevel.SERIALIZABLE)
    return max(ages, default=0.0)


def is_write(event: Event) -> bool:
    """Return whether `event` is the acknowledgement of a client's write."""
    return event.type == OK and event.f not in READS and is_of_clients(event)


def longest_stop(history: History, until: int) -> float:
    """Return the longest gap between two acknowledged writes, in seconds, up to the time `until` in nanoseconds."""
    times = [each.time for each in history.events if is_write(each) and each.time <= until]
    return max(_differences(times), default=0) / 1e9


def _differences(times: Iterable[int]) -> Iterator[int]:
    last = None
    for time in times:
        if last is not None:
            yield time - last
        last = time


State = tuple[int, ReplicaDump]  # the log's chained checksum up to an index, and the state at that index


def compare_members(directories: Mapping[str, Path], index: int, machines: Sequence[type[StateMachine]] = ()) -> Check:
    """Check that all members have the same log and state up to `index` (invariants 4, 6, 27 and 30).

    Args:
        directories: The data directory of each member.
        index: A log index that all members reported as applied.
        machines: The state machines that the members load in addition to the ledger and the built-in types.
    """
    states: dict[str, State] = {}
    breaches = []
    for name, directory in directories.items():
        try:
            states[name] = _state_at(directory, index, machines)
        except CopycatError as error:
            breaches.append(f"{name}: {error}")
    for name, (chain, state) in list(states.items())[1:]:
        first = next(iter(states))
        known_chain, known_state = states[first]
        if chain != known_chain:
            breaches.append(f"the logs of {first} and {name} differ at {index} or before")
        elif state != known_state:
            apart = replica_differences(known_state, state)
            breaches.append(f"{first} and {name} differ at {index}: {apart}")
    return Check(name="members: equal", checked=index, parts=len(states), breaches=tuple(breaches))


def _state_at(directory: Path, index: int, machines: Sequence[type[StateMachine]]) -> State:
    """Replay a data directory up to `index`, and return the log's chained checksum and the resulting state.

    Raises:
        CopycatError: If the data cannot be read, or the log ends before `index`.
    """
    disk = ReadOnlyDisk()
    found = inspect_directory(disk, str(directory))
    if found.last_index < index:
        raise CopycatError(f"the log ends at {found.last_index}, and {index} was applied")
    executor = replay(disk, found, machines_for([LedgerMachine, *machines]), Serializer(), index)
    chain = next((block.chain for block in blocks_of(disk, found, index)), found.base.chain)
    return chain, dump_replica(executor)
