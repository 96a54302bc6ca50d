"""Logs the leader's outcomes of mixed transactions, so that no client acts on an outcome that only some members have.

`raft/machine/transaction_outcomes` describes the problem. A client gets its results from the leader, and its events
from any member. If it mixed two histories of a queue, it could miss the grant of a job, which would stay taken forever.
Three rules prevent that:

1. Events, and the results that may depend on a transaction, wait until the transaction's outcome is in the log.
2. A follower that deviates from the logged outcomes serves no clients until it is repaired.
3. A new leader that deviates logs its own outcomes, and evicts the sessions that may have seen the earlier outcomes.

A sole member follows the same rules, because it may replay a transaction with edited code after a kill.

The leader normally adds the record to its next block. It appends a separate block only if a result or an event waits.

Source: protocol §5.16.
"""

import logging

from copycat.raft.machine.executor import LogExecutor, Outcome, Results, SessionTerminated
from copycat.raft.protocol.wire import encode_msgpack

_log = logging.getLogger(__name__)

EVICTION_REASON = "a transaction has had different outcomes on different members"


class OutcomeRecorder:
    """Records the outcomes of transactions in the log, and withholds their results until then, for one term.

    Attributes:
        withheld_results: The results that wait for the record of an earlier transaction.
    """

    def __init__(self, executor: LogExecutor) -> None:
        self.withheld_results: list[Results] = []
        self._executor = executor
        self._transactions = executor.context.transactions
        self._proposed_index = 0

    @property
    def is_record_due(self) -> bool:
        """Whether this leader has applied a transaction that none of its proposed records covers."""
        unrecorded = self._transactions.unrecorded
        return bool(unrecorded) and next(reversed(unrecorded)) > self._proposed_index

    def encode_record(self) -> bytes:
        """Return the blob of an OUTCOMES item for the current state."""
        executor = self._executor
        targets: list[int] = []
        sessions: list[int] = []
        # A leader has applied all earlier records before it is ready, so only its first record can contradict them.
        if self._transactions.deviates and not self._proposed_index:
            targets = sorted(self._transactions.targets)
            sessions = [each.id for each in executor.sessions if self._uses_affected_resource(each.id)]
            _log.error(
                "this leader has decided a transaction differently from an earlier leader, and ends the %d sessions "
                "that use its built-in resources. An edit that changes whether a command in a transaction raises needs "
                "a new version of the class",
                len(sessions),
                extra={"index": executor.applied_index},
            )
        self._proposed_index = executor.applied_index
        return encode_msgpack([executor.applied_index, self._transactions.checksum, targets, sessions])

    def take_deliverable(self, outcomes: list[Outcome]) -> list[Outcome]:
        """Return the outcomes that may be sent to clients now, and keep the other results for a later call.

        Results that an earlier call withheld come first.
        """
        # The results of a session precede the notice of its end.
        ended = {each.session for each in outcomes if type(each) is SessionTerminated}
        candidates = [*self.withheld_results, *outcomes]
        self.withheld_results = []
        deliverable: list[Outcome] = []
        for each in candidates:
            if type(each) is Results and each.session not in ended and self._must_wait(each):
                self.withheld_results.append(each)
            else:
                deliverable.append(each)
        return deliverable

    def _must_wait(self, results: Results) -> bool:
        """Return whether `results` may depend on a transaction whose outcome is not in the log yet."""
        unrecorded = self._transactions.unrecorded
        if not unrecorded or results.index < next(iter(unrecorded)):
            return False
        # A transaction grants nothing, so its own result is sent at once, like that of any other command of a user.
        has_only_transactions = all(results.index - back in unrecorded for back in range(results.count))
        return not has_only_transactions and self._uses_affected_resource(results.session)

    def _uses_affected_resource(self, session_id: int) -> bool:
        session = self._executor.sessions.get(session_id)
        return session is not None and not self._transactions.targets.isdisjoint(session.used_machine_ids)
