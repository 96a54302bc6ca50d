"""The core's view of the log: the index, term, checksum chain and size of each block, without its contents.

The metadata is stored in four flat arrays and searched by bisection, so a log of millions of blocks creates no objects
for the garbage collector to visit (docs/decisions/0007-the-block-is-the-unit.md).
"""

from array import array
from bisect import bisect_left, bisect_right

from copycat.errors import InvariantError, broken, check


class LogView:
    """The metadata of the log's blocks, which are contiguous from `base_index + 1` to `last_index`.

    A block is a batch of consecutive entries of one term. Its *chain* is the running CRC-32 of all block bodies up to
    and including its own.

    The *base* is the last entry that was compacted into a snapshot. Its term and chain are retained for the consistency
    check of the append that follows it. Index 0 precedes the first entry, and has term 0 and chain 0.
    """

    __slots__ = (
        "_checksums",
        "_first_indexes",
        "_sizes",
        "_terms",
        "base_checksum",
        "base_index",
        "base_term",
        "last_index",
    )

    def __init__(self, base_index: int = 0, base_term: int = 0, base_chain: int = 0) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self.base_checksum = base_chain
        self.last_index = base_index
        self._first_indexes = array("Q")
        self._terms = array("Q")
        self._checksums = array("I")
        self._sizes = array("I")

    @property
    def last_term(self) -> int:
        return self._terms[-1] if self._terms else self.base_term

    @property
    def last_checksum(self) -> int:
        return self._checksums[-1] if self._checksums else self.base_checksum

    def append(self, first_index: int, count: int, term: int, chain: int, size: int) -> None:
        """Add a block, which must start at `last_index + 1` and must not have a lower term than the last block."""
        if first_index != self.last_index + 1:
            raise broken("a block must directly follow the last block", first_index, self.last_index)
        if count <= 0:
            raise broken("a block holds at least one entry", first_index)
        if term < (self._terms[-1] if self._terms else self.base_term):
            raise broken("terms in a log must not decrease", term, self.last_term)
        self._first_indexes.append(first_index)
        self._terms.append(term)
        self._checksums.append(chain)
        self._sizes.append(size)
        self.last_index = first_index + count - 1

    def truncate_after(self, index: int) -> None:
        """Drop the blocks after `index`, which must be the last index of a block."""
        keep = bisect_right(self._first_indexes, index)
        check(self.block_end_at_or_below(index) == index, "truncation must fall between blocks", index)
        for column in (self._first_indexes, self._terms, self._checksums, self._sizes):
            del column[keep:]
        self.last_index = index

    def discard_to(self, index: int) -> None:
        """Drop the blocks up to `index`, which must be the last index of a block and becomes the new base."""
        term = self.term_at(index)
        chain = self.checksum_at(index)
        if term is None or chain is None:
            raise InvariantError(
                f"a log can only be discarded up to the end of a block, and index {index} is not the end of one"
            )
        discarded_count = bisect_right(self._first_indexes, index)
        for column in (self._first_indexes, self._terms, self._checksums, self._sizes):
            del column[:discarded_count]
        self.base_index = index
        self.base_term = term
        self.base_checksum = chain

    def reset(self, index: int, term: int, chain: int) -> None:
        """Drop all blocks, and restart the log after `index`, the last entry covered by a snapshot."""
        for column in (self._first_indexes, self._terms, self._checksums, self._sizes):
            del column[:]
        self.base_index = index
        self.base_term = term
        self.base_checksum = chain
        self.last_index = index

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not contain that entry."""
        if index == self.last_index:
            return self.last_term
        if index == self.base_index:
            return self.base_term
        if not self.base_index < index <= self.last_index:
            return None
        return self._terms[bisect_right(self._first_indexes, index) - 1]

    def checksum_at(self, index: int) -> int | None:
        """Return the running checksum after the block that ends at `index`, or None if no block ends there."""
        if index == self.base_index:
            return self.base_checksum
        block = bisect_right(self._first_indexes, index) - 1
        return self._checksums[block] if block >= 0 and self._block_last_index(block) == index else None

    def term_and_checksum_at(self, index: int) -> tuple[int, int] | None:
        """Return the term and running checksum of the block that ends at `index`, or None if no block ends there."""
        firsts = self._first_indexes
        if index == self.last_index and firsts:  # fast path for the common case
            return self._terms[-1], self._checksums[-1]
        if index == self.base_index:
            return self.base_term, self.base_checksum
        block = bisect_right(firsts, index) - 1
        end = firsts[block + 1] - 1 if block + 1 < len(firsts) else self.last_index
        return (self._terms[block], self._checksums[block]) if block >= 0 and end == index else None

    def block_end_at_or_below(self, index: int) -> int:
        """Return the highest index at or below `index` at which a block ends, or `base_index` if there is none."""
        if index >= self.last_index:
            return self.last_index
        block = bisect_right(self._first_indexes, index) - 1
        if block < 0:
            return self.base_index
        return index if self._block_last_index(block) == index else self._first_indexes[block] - 1

    def index_before_term(self, index: int) -> int:
        """Return the index just before the first entry that has the same term as the entry at `index`.

        A follower sends this as a hint, so that the leader can skip a whole conflicting term when it backtracks.
        """
        check(self.base_index <= index <= self.last_index, "no term at an index outside the log", index)
        if index == self.base_index:
            return index
        return (
            self._first_indexes[bisect_left(self._terms, self._terms[bisect_right(self._first_indexes, index) - 1])] - 1
        )

    def blocks_within_size(self, first_index: int, size_max: int) -> tuple[int, int]:
        """Return the last index and total size of the blocks from `first_index` on that fit in `size_max` bytes.

        The first block is always included, even if it is larger than `size_max`.
        """
        firsts = self._first_indexes
        sizes = self._sizes
        if firsts and firsts[-1] == first_index:  # fast path for the common case
            return self.last_index, sizes[-1]
        block = bisect_right(firsts, first_index) - 1
        if block < 0 or firsts[block] != first_index:
            raise broken("a span must start at the first index of a block", first_index)
        size = sizes[block]
        block += 1
        while block < len(firsts) and size + sizes[block] <= size_max:
            size += sizes[block]
            block += 1
        return firsts[block] - 1 if block < len(firsts) else self.last_index, size

    def bytes_after_index(self, index: int, block_bytes_min: int = 0) -> int:
        """Return the total size of the blocks that start after `index`, counting each as at least `block_bytes_min`."""
        return sum(max(size, block_bytes_min) for size in self._sizes[bisect_right(self._first_indexes, index) :])

    def _block_last_index(self, block: int) -> int:
        return self._first_indexes[block + 1] - 1 if block + 1 < len(self._first_indexes) else self.last_index
