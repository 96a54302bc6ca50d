"""Micro-benchmarks of the Raft core and of a map's state machine, without disks or sockets."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import cycle
from typing import Any

from benchmarks.cases.micro.wire import put_operations
from benchmarks.harness.micro import Timer, micro_benchmark, time_with_pyperf
from copycat.collections import DistributedMap
from copycat.collections.map_machine import GET
from copycat.io.serializer import encode_key
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import Committed, Effect, Replicate
from copycat.raft.core.events import Applied, Event, Flushed, Persisted, Proposed, Received
from copycat.raft.core.log_view import LogView
from copycat.raft.core.membership_log import Membership
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.entries import ItemKind, pack_item
from copycat.raft.protocol.messages import AppendResponse, PreVoteResponse, VoteResponse
from copycat.raft.protocol.wire import encode_operations
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing.local import Replicas
from copycat.testing.replicas import Block

LARGE_BATCH_SIZE = 256
BODY = bytes(130)
MEMBERS = Membership(0, ("a", "b", "c"), (), b"")


class IsolatedLeader:
    """The Raft core of the leader of a three-member cluster, with a fake disk and followers that respond instantly."""

    def __init__(self) -> None:
        self._raft = Raft(
            member_id="a",
            memberships=[MEMBERS],
            read_membership=lambda _index, _body: MEMBERS,
            config=RaftConfig(),
            log=LogView(),
            term=0,
            vote="",
            log_time=0,
            random=lambda: 0.5,
            now_ms=0,
        )
        self._now = self._raft.deadline_ms
        self._step()
        self._step(Received("b", PreVoteResponse(term=0, proposed_term=1, granted=True)))
        self._step(Persisted(1, "a"))
        self._commit_and_apply(self._step(Received("b", VoteResponse(term=1, granted=True))))

    def propose(self, count: int) -> None:
        """Take a block of `count` commands from proposal to commit, in the minimum of four steps of the core."""
        self._commit_and_apply(self._step(Proposed(count=count, body=BODY)))

    def _step(self, *events: Event) -> list[Effect]:
        return self._raft.step(self._now, events)

    def _commit_and_apply(self, effects: Sequence[Effect]) -> None:
        last = self._raft.log.last_index
        term = self._raft.term
        rounds = {effect.member: effect.round for effect in effects if isinstance(effect, Replicate)}
        self._step(Flushed(last, term))
        answers = [Received(member, accepting_response(term, number, last)) for member, number in rounds.items()]
        committed = [each.index for each in self._step(*answers) if isinstance(each, Committed)]
        self._step(*map(Applied, committed))


def accepting_response(term: int, number: int, match: int) -> AppendResponse:
    """Build the response of a follower that has accepted all entries up to `match`."""
    return AppendResponse(term=term, round=number, accepted=True, match_index=match, hint_index=0, sent_ms=0)


class IsolatedMap:
    """An in-memory replica with one map and one session, which applies commands directly, without consensus."""

    def __init__(self) -> None:
        self._replicas = Replicas(DistributedMap)
        self._executor = self._replicas.replicas[0].executor
        self._session = self._replicas.register()
        self._sequence = 0
        self._index = self._replicas.index
        machine = DistributedMap.machine_class()
        self.apply(encode_operations([[CATALOG, 0, CREATE, "m", machine.type_name, machine.type_version, 1]]), 1)
        self.resource_id = self._index

    def apply(self, blob: bytes, count: int) -> None:
        """Apply a log block that contains one encoded batch of `count` commands."""
        body = pack_item(ItemKind.COMMANDS, self._session, self._sequence + 1, self._sequence, count, blob)
        self._executor.apply(Block(self._index + 1, count, 0, body))
        self._sequence += count
        self._index += count

    def query(self, blob: bytes, count: int) -> None:
        """Execute an encoded batch of `count` queries."""
        self._executor.query(None, blob, count)


def consensus_timer(count: int) -> Timer:
    return Timer(lambda: partial(IsolatedLeader().propose, count))


def apply_puts_timer(count: int) -> Timer:
    """Create a timer for applying batches of `count` puts. The keys repeat after 40 batches."""

    def setup() -> Callable[[], Any]:
        replica = IsolatedMap()
        rows = [[replica.resource_id, *put[1:]] for put in put_operations(40 * count)]
        blobs = cycle([encode_operations(rows[at : at + count]) for at in range(0, len(rows), count)])
        return lambda: replica.apply(next(blobs), count)

    return Timer(setup, count)


def query_gets_timer(count: int) -> Timer:
    def setup() -> Callable[[], Any]:
        replica = IsolatedMap()
        replica.apply(encode_operations([[replica.resource_id, *put[1:]] for put in put_operations(count)]), count)
        blob = encode_operations(
            [[replica.resource_id, 1, GET, encode_key(f"user-{number}")] for number in range(count)]
        )
        return partial(replica.query, blob, count)

    return Timer(setup, count)


TIMERS = {
    "consensus, a block of 1 command": consensus_timer(1),
    f"consensus, a block of {LARGE_BATCH_SIZE} commands": consensus_timer(LARGE_BATCH_SIZE),
    "apply a put, alone in its block": apply_puts_timer(1),
    f"apply a put, {LARGE_BATCH_SIZE} in a block": apply_puts_timer(LARGE_BATCH_SIZE),
    "answer a get, alone": query_gets_timer(1),
    f"answer a get, {LARGE_BATCH_SIZE} together": query_gets_timer(LARGE_BATCH_SIZE),
}

BENCHMARK = micro_benchmark(
    "core", "Microseconds for one block through a leader's core, and for one operation of a map.", TIMERS
)

if __name__ == "__main__":
    time_with_pyperf("benchmarks.cases.micro.core", TIMERS)
