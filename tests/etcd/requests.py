"""Requests drawn at random: few keys, so that they meet."""

from random import Random
from typing import Any

from copycat.etcd.messages import (
    UNBOUNDED_RANGE_END,
    Compare,
    CompareResult,
    CompareTarget,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    SortOrder,
    SortTarget,
    TxnRequest,
)

KEYS = [bytes(f"{first}{second}", "ascii") for first in "fgh" for second in ("", "a", "b", "c")]
"""Twelve: of more, etcd does not keep the order of those that sort alike."""

LEASE, NO_LEASE = 7, 9


class Requests:
    """revision: of the store, about."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.revision = 1

    def any(self) -> RequestOp:
        """One of any kind."""
        kind = self.random.randrange(40)
        if kind == 0:
            return DeleteRangeRequest(self._key(), UNBOUNDED_RANGE_END)
        return self.range() if kind < 5 else self.put() if kind < 10 else self.delete() if kind < 15 else self.txn()

    def txn(self, level: int = 1) -> TxnRequest:
        """A transaction; most are valid."""
        compare, success, failure = (self.random.randrange(count) for count in (3, 4, 3))
        return TxnRequest(
            tuple(self.compare() for _ in range(compare)),
            tuple(self._within(level) for _ in range(success)),
            tuple(self._within(level) for _ in range(failure)),
        )

    def _within(self, level: int) -> RequestOp:
        kind = self.random.randrange(8)
        if kind == 0 and level < 3:
            return self.txn(level + 1)
        return self.put() if kind < 4 else self.delete() if kind == 4 else self.range()

    def range(self) -> RangeRequest:
        random = self.random
        bounds: Any = [random.choice((0,) * 9 + (self._past(),)) for _ in range(4)]
        return RangeRequest(
            self._key(),
            random.choice((b"", self._key(), UNBOUNDED_RANGE_END)),
            random.randrange(4),
            random.choice((0, 0, 0, 0, self._past(), self.revision + random.randrange(3))),
            random.choice([*SortOrder]),
            random.choice([*SortTarget]),
            random.random() < 0.3,
            random.random() < 0.1,
            *bounds,
        )

    def put(self) -> PutRequest:
        """Wrong in one way at most: of two, etcd names another in a transaction than alone."""
        random = self.random
        key, value, previous = self._key(), b"%d" % random.randrange(5), random.random() < 0.5
        if random.random() < 0.2:
            keeps_value = random.random() < 0.5
            return PutRequest(key, b"" if keeps_value else value, 0, previous, keeps_value, not keeps_value)
        return PutRequest(key, value, random.choice((0,) * 8 + (LEASE,) * 3 + (NO_LEASE,)), previous)

    def delete(self) -> DeleteRangeRequest:
        """Never of all keys from one on: within a transaction, etcd overlooks then what is put as well."""
        return DeleteRangeRequest(self._key(), self.random.choice((b"", self._key())), self.random.random() < 0.5)

    def compare(self) -> Compare:
        random = self.random
        target = random.choice([*CompareTarget])
        wanted: dict[CompareTarget, int | bytes] = {
            CompareTarget.VERSION: random.randrange(4),
            CompareTarget.VALUE: b"%d" % random.randrange(5),
            CompareTarget.LEASE: random.choice((0, LEASE)),
        }
        return Compare(
            self._key(),
            target,
            random.choice([*CompareResult]),
            wanted.get(target, self._past()),
            random.choice((b"", b"", self._key(), UNBOUNDED_RANGE_END)),
        )

    def _key(self) -> bytes:
        return self.random.choice(KEYS)

    def _past(self) -> int:
        return max(1, self.revision - self.random.randrange(60))
