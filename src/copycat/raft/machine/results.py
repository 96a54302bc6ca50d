"""Limits the memory that the results of a batch take while the batch runs.

The executor decides which results are too large when the batch is complete, from their sizes alone. Until then, a
result that will certainly be too large is replaced by its size. This changes no outcome.

Source: protocol §5.2.
"""

from collections.abc import Callable
from typing import Any, Final

from copycat.raft.protocol.entries import RESULT_BYTES_MAX, RESULTS_BYTES_MAX, RESULTS_TOGETHER_MAX
from copycat.raft.protocol.operations import OperationFailure, Oversized

SCALARS: Final = frozenset({type(None), bool, int, float})
"""The types of results that have at most nine bytes."""


class AnswerTooLargeError(Exception):
    """The results of a batch of queries exceed one answer, so the remaining queries need not run."""


class ResultBudget:
    """Counts the large results of the batch that is running. A batch of one operation needs no `begin` and `end`.

    Attributes: measure: Returns the size of a result as it is encoded. The executor sets it.

    Attributes:
        small: Results of up to this length need not be added, because a whole batch of them is not too large.
        size_max: The next result is too large if it has more bytes.
    """

    __slots__ = ("_are_queries", "_count", "_size", "measure", "size_max", "small")

    measure: Callable[[Any], int]

    def __init__(self) -> None:
        self._are_queries = False
        self._count = 1
        self._size = 0
        self.small = RESULTS_BYTES_MAX
        self.size_max = RESULT_BYTES_MAX

    def begin(self, count: int, are_queries: bool) -> None:
        """Start counting for a batch of `count` operations."""
        self._are_queries = are_queries
        self._count = count
        self.small = RESULTS_BYTES_MAX // count

    def end(self) -> bool:
        """Finish the batch. Returns whether its results are known to exceed RESULTS_BYTES_MAX together."""
        size = self._size
        self._count = 1
        self._size = 0
        self.small = RESULTS_BYTES_MAX
        self.size_max = RESULT_BYTES_MAX
        return size > RESULTS_BYTES_MAX

    def add(self, result: Any) -> Any:
        """Count a result: a failure, or anything with a length that no later operation can change.

        Returns:
            The result, or an `Oversized` if it is too large whatever the rest of the batch returns.

        Raises:
            AnswerTooLargeError: The batch has several queries, and their results do not fit one answer.
        """
        if len(result.message if result.__class__ is OperationFailure else result) <= self.small:
            return result
        size = self.measure(result)
        if self._count > 1:
            self._size += size
            if self._are_queries and self._size > RESULTS_BYTES_MAX:
                raise AnswerTooLargeError
            if self._size > RESULTS_TOGETHER_MAX:
                self.size_max = RESULTS_TOGETHER_MAX // self._count
        return Oversized(size) if size > self.size_max else result
