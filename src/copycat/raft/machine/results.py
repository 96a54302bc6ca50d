"""Limits the memory that a batch's results occupy while the batch is executing.

Once a batch is complete, the executor replaces each result that is too large with a failure. To decide that, it needs
only the size of each result. So a result that is already certain to be too large is freed during the batch, and an
`OversizedValue` that records its size takes its place. This does not change what clients receive.

Source: protocol §5.2.
"""

from collections.abc import Callable
from typing import Any, Final

from copycat.raft.protocol.entries import RESULT_BYTES_MAX, RESULTS_BYTES_MAX, SPLIT_RESULTS_BYTES_MAX
from copycat.raft.protocol.operations import OperationFailure, OversizedValue

SCALAR_RESULT_TYPES: Final = frozenset({type(None), bool, int, float})
"""The result types whose encoding takes at most nine bytes."""


class AnswerTooLargeError(Exception):
    """The results of a batch of queries do not fit in one response, so the remaining queries need not run."""


class ResultBudget:
    """Tracks the total size of the large results in the batch that is executing.

    Call `start_batch` before a batch and `finish_batch` after it. Both calls may be skipped for a batch of one
    operation.

    Attributes:
        measure_result_bytes: Returns the encoded size of a result. The executor sets this function.
        uncounted_result_length_max: Results up to this length are not counted. Even a whole batch of such results fits
            in a response.
        next_result_bytes_max: The size limit for the next result, in bytes.
    """

    __slots__ = (
        "_is_query_batch",
        "_operation_count",
        "_total_bytes",
        "measure_result_bytes",
        "next_result_bytes_max",
        "uncounted_result_length_max",
    )

    measure_result_bytes: Callable[[Any], int]

    def __init__(self) -> None:
        self._is_query_batch = False
        self._operation_count = 1
        self._total_bytes = 0
        self.uncounted_result_length_max = RESULTS_BYTES_MAX
        self.next_result_bytes_max = RESULT_BYTES_MAX

    def start_batch(self, count: int, are_queries: bool) -> None:
        """Start tracking the result sizes of a batch of `count` operations."""
        self._is_query_batch = are_queries
        self._operation_count = count
        self.uncounted_result_length_max = RESULTS_BYTES_MAX // count

    def finish_batch(self) -> bool:
        """Reset the budget, and return whether the batch's results are known to exceed RESULTS_BYTES_MAX in total."""
        size = self._total_bytes
        self._operation_count = 1
        self._total_bytes = 0
        self.uncounted_result_length_max = RESULTS_BYTES_MAX
        self.next_result_bytes_max = RESULT_BYTES_MAX
        return size > RESULTS_BYTES_MAX

    def add(self, result: Any) -> Any:
        """Add the size of a result to the batch's total.

        Args:
            result: An `OperationFailure`, an immutable value or an encoded value. A mutable value is not allowed,
                because a later operation could change its size.

        Returns:
            `result` itself, or an `OversizedValue` placeholder if `result` is already certain to be too large to send.

        Raises:
            AnswerTooLargeError: If the batch has several queries, and their results do not fit in one response.
        """
        length = len(result.message) + len(result.attributes) if result.__class__ is OperationFailure else len(result)
        if length <= self.uncounted_result_length_max:
            return result
        size = self.measure_result_bytes(result)
        if self._operation_count > 1:
            self._total_bytes += size
            if self._is_query_batch and self._total_bytes > RESULTS_BYTES_MAX:
                raise AnswerTooLargeError
            if self._total_bytes > SPLIT_RESULTS_BYTES_MAX:
                self.next_result_bytes_max = SPLIT_RESULTS_BYTES_MAX // self._operation_count
        return OversizedValue(size) if size > self.next_result_bytes_max else result
