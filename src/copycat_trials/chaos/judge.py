"""The checks of a chaos run, which look for violated guarantees in its history and in the members' data."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from copycat.builtin_resources import machine_factory
from copycat.errors import CopycatError
from copycat.io.serializer import Serializer
from copycat.io.storage.inspection import inspect_directory, read_valid_blocks
from copycat.io.storage.storage import ReadOnlyDisk
from copycat.raft.offline.replay import replay
from copycat.resource import ConsistencyLevel, StateMachine
from copycat.testing.history import OK, Event, History
from copycat.testing.state_dump import ReplicaDump, dump_replica, replica_differences
from copycat_trials.chaos.clients import CHAOS_WORKLOADS
from copycat_trials.workload import workload
from copycat_trials.workload.ledger import LedgerMachine
from copycat_trials.workload.reads import ReadAnalysis, ReadsWorkload
from copycat_trials.workload.work import CheckResult, is_client_operation

READ_OPERATIONS = frozenset({"get", "read", "look", "receive", "listen", "close"})
"""The operations that are ignored when write throughput and write outages are measured.

`listen` and `close` are really writes, but they are too rare to matter.
"""


def check_history(history: History) -> list[CheckResult]:
    """Run the checkers of all chaos workloads on `history`."""
    return workload.run_checkers(history, CHAOS_WORKLOADS)


def max_read_staleness(history: History) -> float:
    """Return the greatest staleness of any SERIALIZABLE read, in seconds.

    A read's staleness is how long a newer value had been known when the read was invoked.
    """
    knowledge = ReadAnalysis(history.only(ReadsWorkload.path))
    ages = (knowledge.staleness_of(each) for each in knowledge.reads if each.level is ConsistencyLevel.SERIALIZABLE)
    return max(ages, default=0.0)


def is_acknowledged_write(event: Event) -> bool:
    """Return whether `event` is the acknowledgement of a client's write."""
    return event.type == OK and event.f not in READ_OPERATIONS and is_client_operation(event)


def longest_write_outage(history: History, until: int) -> float:
    """Return the longest gap between two acknowledged writes, in seconds, up to the time `until` in nanoseconds."""
    times = [each.time for each in history.events if is_acknowledged_write(each) and each.time <= until]
    return max(_gaps_between(times), default=0) / 1e9


def _gaps_between(times: Iterable[int]) -> Iterator[int]:
    last = None
    for time in times:
        if last is not None:
            yield time - last
        last = time


MemberState = tuple[int, ReplicaDump]  # the log's chained checksum up to an index, and the state at that index


def compare_members(
    directories: Mapping[str, Path], index: int, machines: Sequence[type[StateMachine]] = ()
) -> CheckResult:
    """Check that all members have the same log and state up to `index` (invariants 4, 6, 27 and 30).

    Args:
        directories: The data directory of each member.
        index: A log index that all members reported as applied.
        machines: The state machines that the members load in addition to the ledger and the built-in types.
    """
    states: dict[str, MemberState] = {}
    violations = []
    for name, directory in directories.items():
        violations += [f"{name} differed, and was repaired: see {each}" for each in directory.glob("*.replaced")]
        try:
            states[name] = _replay_member_state(directory, index, machines)
        except CopycatError as error:
            violations.append(f"{name}: {error}")
    for name, (chain, state) in list(states.items())[1:]:
        first = next(iter(states))
        known_chain, known_state = states[first]
        if chain != known_chain:
            violations.append(f"the logs of {first} and {name} differ at {index} or before")
        elif state != known_state:
            apart = replica_differences(known_state, state)
            violations.append(f"{first} and {name} differ at {index}: {apart}")
    return CheckResult(name="members: equal", checked=index, parts=len(states), breaches=tuple(violations))


def _replay_member_state(directory: Path, index: int, machines: Sequence[type[StateMachine]]) -> MemberState:
    """Replay a data directory up to `index`, and return the log's chained checksum and the resulting state.

    Raises:
        CopycatError: If the data cannot be read, or the log ends before `index`.
    """
    disk = ReadOnlyDisk()
    found = inspect_directory(disk, str(directory))
    if found.last_index < index:
        raise CopycatError(f"the log ends at {found.last_index}, and {index} was applied")
    executor = replay(disk, found, machine_factory([LedgerMachine, *machines]), Serializer(), index)
    chain = next((block.chain for block in read_valid_blocks(disk, found, index)), found.base.chain)
    return chain, dump_replica(executor)
