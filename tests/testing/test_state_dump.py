"""Tests of which replica state is compared between members, and which is local to a member."""

from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.state_machine import Commit, Executor, StateMachine
from copycat.raft.protocol.wire import encode_operations
from copycat.testing.state_dump import dump_replica, replica_differences
from tests.raft.machine.restoring import log_of

TELL = 1


class Herald(StateMachine, name="test.herald", version=1):
    """Publishes what it is told to whoever told it."""

    def configure(self, executor: Executor) -> None:
        executor.register_command(TELL, lambda commit, text: self.tell(executor, commit, text))

    def tell(self, executor: Executor, commit: Commit, text: str) -> None:
        executor.publish(commit.session, 0, 1, text)


def test_replica_dump_ignores_events_that_are_waiting_to_be_sent() -> None:
    log = log_of(Herald)
    log.replicas.append(log.make())
    session = log.register()
    log.append(ItemKind.COMMANDS, session, 1, 0, 1, encode_operations([[0, 0, TELL, "hello"]]))
    one, other = (replica.executor for replica in log.replicas)
    one.context.sessions_with_new_events[session] = None  # as it is until its driver asks; the log has asked both

    assert one.context.sessions_with_new_events != other.context.sessions_with_new_events
    assert replica_differences(dump_replica(one), dump_replica(other)) == ""
    assert dump_replica(one) == dump_replica(other)
