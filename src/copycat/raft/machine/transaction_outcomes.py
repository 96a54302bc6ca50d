"""Tracks whether this replica and its leaders have decided the same transactions in the same way.

A user's command that raises aborts its transaction. If it raises on only some members, as during a deployment, their
built-in resources differ, too: one member hands a job to a worker, and another member does not have the job.

Each replica therefore keeps a checksum of the indices at which such *mixed* transactions were aborted. The leader logs
its own checksum in an OUTCOMES item. A replica that has another checksum *deviates*. All of this is in snapshots, so
neither a restart nor a replay with edited code hides a deviation. `raft/server/requests/outcome_recorder` acts on it.

Source: protocol §5.16.
"""

from collections.abc import Iterable
from typing import Any

CHECKSUM_FACTOR = 1_000_003
CHECKSUM_MODULUS = (1 << 61) - 1  # a prime


class TransactionOutcomes:
    """The outcomes of the transactions that have both a user's operation and a command of a built-in resource.

    Attributes:
        checksum: The checksum of all outcomes so far.
        unrecorded: The checksum after each transaction that no OUTCOMES item covers yet, by index, oldest first.
        deviates: Whether the latest OUTCOMES item has contradicted this replica.
        targets: The ids of the built-in resources that an unrecorded or deviating outcome may have affected.
    """

    __slots__ = ("_recorded_checksum", "checksum", "deviates", "targets", "unrecorded")

    def __init__(self) -> None:
        self.checksum = 0
        self.unrecorded: dict[int, int] = {}
        self.deviates = False
        self.targets: set[int] = set()
        self._recorded_checksum = 0  # this replica's checksum before the unrecorded transactions

    def add(self, index: int, targets: list[int], *, is_mixed: bool, is_aborted: bool) -> None:
        """Note the transaction at `index`, which has commands for the built-in resources `targets`."""
        if is_mixed:
            if is_aborted:
                self.checksum = (self.checksum * CHECKSUM_FACTOR + index) % CHECKSUM_MODULUS
            self.unrecorded[index] = self.checksum
        # Any transaction can carry a difference from a resource that it reads to a resource that it writes.
        if self.unrecorded or self.deviates:
            self.targets.update(targets)

    def compare(self, index: int, checksum: int, targets: Iterable[int]) -> None:
        """Apply an OUTCOMES item, which has the leader's checksum at `index`.

        Args:
            targets: The resources in which that leader may differ from earlier leaders.
        """
        for covered in [each for each in self.unrecorded if each <= index]:
            self._recorded_checksum = self.unrecorded.pop(covered)
        self.deviates = self._recorded_checksum != checksum
        self.targets.update(targets)
        if not self.deviates and not self.unrecorded:
            self.targets.clear()

    def snapshot(self) -> list[Any]:
        """Return the arguments for `restore`, or [] in the initial state."""
        fields = [
            self.checksum,
            self._recorded_checksum,
            [*self.unrecorded.items()],
            self.deviates,
            sorted(self.targets),
        ]
        return fields if any(fields) else []

    def restore(
        self, checksum: int, recorded: int, unrecorded: list[tuple[int, int]], deviates: bool, targets: list[int]
    ) -> None:
        self.checksum = checksum
        self._recorded_checksum = recorded
        self.unrecorded = dict(unrecorded)
        self.deviates = deviates
        self.targets = set(targets)
