"""A queue on the servers: a pool of items. One worker at a time may hold an item, until it is done.

The id of an item is about the log index at which it was put, and decides its place. So an item that comes back from a
worker is the next one again. An item that was taken too often is dead: it is put aside until an operator looks at it.

Source: protocol §4.3, §6.
"""

from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Set
from heapq import heappop, heappush, merge
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from copycat.coordination.claim_pool import PoolClaim, PoolMachine
from copycat.coordination.claim_queue import DELETED, UNKNOWN_AGE
from copycat.coordination.queue_index import DeadIds, ExpiringItems, ReadyItems, in_order
from copycat.resource import (
    NO_RIGHT,
    Audience,
    Commit,
    Derived,
    Executor,
    Right,
    Session,
    found_sessions,
    iter_parts,
    rows,
    section,
)

PUT: Final = 5  # value, milliseconds until it may be taken, most that may wait or 0 -> whether it was put
DONE: Final = 6  # token -> whether it was held
REVIVE: Final = 7  # id of a dead item, or 0 for all -> how many there were
DISCARD: Final = 8  # the same
START: Final = 9  # token: its lease counts from now on -> whether it is held
WRITE: Final = 10  # token of what is done or 0, [value, milliseconds until it may be taken, ...] of what is put
PUT_BACK: Final = 11  # token, milliseconds until it may be taken, whether that was an attempt, why -> as DONE
CLEAR: Final = 12  # -> how many items waited
ADD: Final = 13  # most that may wait or 0, item -> whether it was put, or TOO_MANY
PASS_ON: Final = 14  # token of what is done or 0, [item, ...] of what is put; as WRITE
DONE_ALL: Final = 15  # [token, ...] -> None; or, with none done, the place of the first that is not held
PASS_ALL_ON: Final = 24  # [token, ...] of what is done, [item, ...] of what is put; as DONE_ALL
LISTEN: Final = 25  # SET_ASIDE or EMPTIED
UNLISTEN: Final = 26  # the same

SIZE: Final = 18  # -> how many items wait
DEAD: Final = 19  # id -> [id, value, attempts, ...] of some dead items after it
DEAD_AND_WHY: Final = 20  # id -> [id, value, attempts, why, ...] likewise
NEXT: Final = 21  # limit -> [id, value, attempts, age in ms, ms until it may be taken, ...] of the first that wait
TAKEN: Final = 22  # limit -> [id, value, attempts, age in ms, session, ...] of those that are held longest
UNFINISHED: Final = 23  # -> how many items wait or are held
LENGTHS: Final = 27  # -> how many items wait, and how many are set aside

SET_ASIDE: Final = 4  # event: id, value, attempts, why
EMPTIED: Final = 5  # event: no item waits or is held

TOO_MANY: Final = -1

ITEM_WIDTH: Final = 5
"""An item in ADD and PASS_ON: value, milliseconds until it may be taken, and for which it lives or 0, its id or None,
milliseconds for which that counts when the item is done."""

PAGE_ITEMS_MAX: Final = 1000
PAGE_BYTES_MAX: Final = 256 << 10
"""A page ends with either."""

SPARE: Final = 64
"""So many items that are gone may be among those that are ready, before these are looked through."""

PASSED_OVER_MAX: Final = 1000
"""Before version 5, a claim skips at most this many expired items, and then waits until more of them are removed."""

WHY_MAX: Final = 500
"""Characters of a reason."""


class QueueItem(Struct, gc=False):
    """Something that is to be done.

    Every change makes another, so that a snapshot is a copy of the dict. The collector passes over it: there may be
    very many.

    Attributes:
        attempts: how often it was taken.
        due: log time before which it may not be.
        since: log time at which it was put, taken or returned, whichever was last; UNKNOWN_AGE before version 4.
    """

    value: bytes
    attempts: int = 0
    due: int = 0
    since: int = UNKNOWN_AGE


class QueueMachine(PoolMachine, name="copycat.queue", version=5, upgrades=1):
    """The queue on a server. Since version 2 a worker may put an item back for later, and say why. Since version 3
    items may have an id and a time to live. Since version 4 that ends no item which was taken in time; several items
    can be done at once; programs can look at the items, and listen. Since version 5 a claim finds the next item
    behind any number of expired ones, and snapshots hold the ages of claims.

    The terms of a claim are a lease in milliseconds, 0 for none, and how many attempts an item has; once it holds one,
    the id of that stands after them.
    """

    frees = True
    _ages_version = 5

    def __init__(self) -> None:
        super().__init__()
        self._items: dict[int, QueueItem] = {}  # by id; also those that are held
        self._dead: dict[int, QueueItem] = {}
        self._reasons: dict[int, str] = {}  # of the dead, those that are known
        self._marks = ItemMarks(self._expire, self._forget_id)
        self._newest = 0  # id of the last one that was put
        self._audience = Audience(may_miss=True)
        self._ready = ReadyItems()
        self._expiring = ExpiringItems()
        self._dead_ids = DeadIds()

    def __len__(self) -> int:
        return len(self._items) + len(self._dead)

    def configure(self, executor: Executor) -> None:
        super().configure(executor)
        executor.register_command(PUT, self._put, many=self._put_many)
        executor.register_command(DONE, self._done, check=self._check_done, needs=Right.LOCK, frees=True)
        executor.register_command(START, self._start, needs=Right.LOCK, frees=True)
        executor.register_command(WRITE, self._write, check=self._check_write)  # who has something to be done may lock
        executor.register_command(REVIVE, self._revive)
        executor.register_command(DISCARD, self._discard, frees=True)
        executor.register_command(PUT_BACK, self._put_back_for_later, since=2, needs=Right.LOCK, frees=True)
        executor.register_command(CLEAR, self._clear, since=2, frees=True)
        executor.register_command(ADD, self._add_one, since=3)
        executor.register_command(PASS_ON, self._pass_on, check=self._check_pass_on, since=3)
        executor.register_command(
            DONE_ALL, self._done_all, check=self._check_done_all, since=4, needs=Right.LOCK, frees=True
        )
        executor.register_command(PASS_ALL_ON, self._pass_all_on, check=self._check_pass_all_on, since=4)
        executor.register_command(LISTEN, self._listen, since=4, needs=Right.READ)
        executor.register_command(UNLISTEN, self._unlisten, since=4, needs=NO_RIGHT, frees=True)
        executor.register_query(SIZE, self._size)
        executor.register_query(DEAD, self._dead_behind)
        executor.register_query(DEAD_AND_WHY, self._dead_and_why, since=2)
        executor.register_query(NEXT, self._show_next, since=4)
        executor.register_query(TAKEN, self._show_taken, since=4)
        executor.register_query(LENGTHS, self._lengths, since=4)
        executor.register_query(UNFINISHED, self._unfinished, since=4)

    def upgrade(self, version: int) -> None:
        super().upgrade(version)
        if version == 5 and self._marks:
            # Members may differ in which expired items they have skipped, so the indexes are rebuilt from the items.
            self._rebuild_indexes()
            self._serve()

    @found_sessions
    def close(self, session: Session) -> None:
        self._audience.leave(session)
        super().close(session)

    def delete(self) -> None:
        self._audience.end(self._executor, DELETED)
        for each in (self._items, self._dead, self._reasons, self._ready):
            self._executor.let_go(each)
        self._expiring.clear(self._executor)
        self._items = {}  # first: what is given back now does not wait again
        super().delete()
        self._marks.clear(self._executor)

    def snapshot(self) -> Iterator[Any]:
        """Yield the parts of a pool, and the items."""
        copy, ages = self._executor.copy, array("q")  # numbers that are freed at once, however many

        def noted(entries: Iterator[tuple[int, QueueItem]]) -> Iterator[tuple[Any, ...]]:
            for id_, item in entries:
                if item.since != UNKNOWN_AGE:
                    ages.extend((id_, item.since))
                yield id_, item.value, item.attempts, item.due

        items = noted(copy(self._items))
        numbers = iter(ages)
        dead = ((id_, item.value, item.attempts, item.due) for id_, item in copy(self._dead))
        times = zip(numbers, numbers, strict=True)
        return chain(
            super().snapshot(),
            section("newest", [[self._newest]]),
            section("items", iter_parts(items)),
            section("dead", iter_parts(dead)),
            section("reasons", iter_parts(copy(self._reasons))),
            section("marks", self._marks.marks(self._executor)),
            section("ids", self._marks.done(self._executor)),
            section("history", iter_parts(times)),  # `copycat export` of every release passes over these two names
            section("audience", self._audience.snapshot()),
        )

    def _is_snapshot_exact(self) -> bool:
        return self._executor.version >= 5 or not self._executor.overdue(self._expire)  # see `_has_enough`

    def _count_ended_entries(self) -> int:
        return self._executor.overdue(self._expire)

    def restore(self, parts: Iterable[Any]) -> None:
        super().restore(parts)
        self._rebuild_indexes()
        self._dead_ids += sorted(self._dead)

    def _rebuild_indexes(self) -> None:
        held = {claim.terms[2] for claim in self._held.values()}
        ready = sorted([id_ for id_, item in self._items.items() if not item.due and id_ not in held])
        self._ready = ReadyItems(() if self._marks else ready)
        if self._marks:
            for id_ in ready:
                self._make_ready(id_, self._marks.until(id_))

    def restore_section(self, name: str, part: list[Any]) -> None:
        if name in ("items", "dead"):
            items = self._items if name == "items" else self._dead
            items.update(zip(part[::4], map(QueueItem, part[1::4], part[2::4], part[3::4]), strict=True))
        elif name == "history":
            items = self._items
            for id_, since in rows(part, 2):
                items[id_].since = since
        elif name == "newest":
            (self._newest,) = part
        elif name == "reasons":
            self._reasons.update(rows(part, 2))
        elif name == "marks":
            self._marks.restore_marks(part)
        elif name == "ids":
            self._marks.restore_done(part)
        elif name == "audience":
            self._audience.restore(self._executor, part)
        else:
            raise ValueError(f"a queue has no {name!r}")

    # -- items ---------------------------------------------------------------------------------------------------------

    def _put(self, commit: Commit, value: bytes, delay_ms: int, limit: int) -> bool:
        _check_item(value, delay_ms)
        if type(limit) is not int or limit < 0:
            raise ValueError("the limit is how many may wait")
        if limit and self._size(commit) >= limit:
            return False
        self._add(value, delay_ms)
        self._serve()
        return True

    def _put_many(self, commit: Commit, operations: list[list[Any]], results: list[Any]) -> None:
        """Plain puts, while no worker waits."""
        if self._line:
            return
        items = self._items
        ready = self._ready
        since = self._now()
        for index, (_, _, _, value, delay_ms, limit) in enumerate(operations, commit.index):
            if value.__class__ is not bytes or not delay_ms.__class__ is limit.__class__ is int or delay_ms or limit:
                break
            id_ = self._newest = index if index > self._newest else self._newest + 1
            items[id_] = QueueItem(value, 0, 0, since)
            heappush(ready, id_)
            results.append(True)

    def _add_one(self, commit: Commit, limit: int, *item: Any) -> bool | int:
        _check_marked(*item)
        self._settle(item[3])
        if type(limit) is not int or limit < 0:
            raise ValueError("the limit is how many may wait")
        if self._is_taken(item[3]):
            return False
        if limit and self._size(commit) >= limit:
            return TOO_MANY
        self._add_marked(*item)
        self._serve()
        return True

    def _settle(self, key: bytes | None) -> None:
        """Free an id that an item has whose time is over, before another is put with it."""
        if key is not None:
            self._marks.settle(self._executor, key)
            holder = self._marks.holder(key)
            if holder is not None and self._marks.is_over(self._executor, holder):
                self._remove_expired(holder)

    def _is_taken(self, key: bytes | None) -> bool:
        """Whether this id keeps an item out. What lies aside does not: it may be tried again in a new one."""
        holder = None if key is None else self._marks.holder(key)
        return holder is not None and holder not in self._dead

    def _add_marked(self, value: bytes, delay_ms: int, ttl_ms: int, key: bytes | None, keep_ms: int) -> None:
        """Put an item whose id is free."""
        holder = None if key is None else self._marks.holder(key)
        if holder is not None:
            self._discard(None, holder)
        self._add(value, delay_ms, self._executor.time + ttl_ms if ttl_ms else 0)
        self._marks.begin(self._executor, self._newest, key, keep_ms, ttl_ms)

    def _expire(self, id_: int) -> None:
        """The time to live of an item that waits is over."""
        self._remove_expired(id_)
        ready = self._ready
        items = self._items
        for _ in range(2):  # more than one, so that those that went in another order do not stay
            if ready and ready[0] not in items:
                heappop(ready)
        if len(ready) > SPARE + 2 * len(items):
            ready[:] = sorted(items.keys() & ready)
        self._serve()  # before version 5 a claim may wait because it has skipped PASSED_OVER_MAX items

    def _forget_id(self, key: bytes) -> None:
        self._marks.forget(key)

    def _remove_expired(self, id_: int) -> None:
        self._expiring.drop(self._executor, self._marks.until(id_))
        self._remove(id_)

    def _remove(self, id_: int, *, is_done: bool = False) -> None:
        del self._items[id_]
        self._marks.remove(self._executor, id_, is_done=is_done)
        self._tell_if_empty()

    def _now(self) -> int:
        """The time for `QueueItem.since`."""
        return self._executor.time if self._executor.version >= 4 else UNKNOWN_AGE

    def _add(self, value: bytes, delay_ms: int, until: int = 0) -> None:
        # Above the last one even where several are put at one index.
        id_ = self._newest = max(self._executor.index, self._newest + 1)
        if delay_ms:
            self._executor.schedule(delay_ms, self._ripen, id_)
            self._items[id_] = QueueItem(value, 0, self._executor.time + delay_ms, self._now())
        else:
            self._items[id_] = QueueItem(value, 0, 0, self._now())
            self._make_ready(id_, until)

    def _make_ready(self, id_: int, until: int) -> None:
        """Let claims find an item that expires at log time `until`, or never if that is 0."""
        if until and self._executor.version >= 5:
            self._expiring.add(id_, until)
            return
        heappush(self._ready, id_)

    def _ripen(self, id_: int) -> None:
        """The time of an item that was put with a delay has come."""
        item = self._items.get(id_)
        if item is None:
            return  # cleared
        self._items[id_] = replace(item, due=0)
        self._make_ready(id_, self._marks.until(id_))
        self._serve()

    def _done(self, commit: Commit, token: int) -> bool:
        if self._check_done(commit, token) is not None:
            return False
        claim = self._held[token]
        self._remove(claim.terms[2], is_done=True)
        self._give_back(claim)
        return True

    def _write(self, commit: Commit, token: int, items: list[Any]) -> int | None:
        refusal = self._check_write(commit, token, items)
        if refusal is None:
            self._done(commit, token)
            for item in rows(items, 2):
                self._add(*item)
            self._serve()
        return refusal

    def _check_write(self, commit: Commit, token: int, items: list[Any]) -> int | None:
        for item in rows(items, 2):
            _check_item(*item)
        return self._check_done(commit, token) if token else None

    def _pass_on(self, commit: Commit, token: int, items: list[Any]) -> int | None:
        refusal = self._check_pass_on(commit, token, items)
        if refusal is None:
            self._done(commit, token)
            self._add_all(items)
        return refusal

    def _add_all(self, items: list[Any]) -> None:
        for item in rows(items, ITEM_WIDTH):
            self._settle(item[3])
            if not self._is_taken(item[3]):
                self._add_marked(*item)
        self._serve()

    def _check_pass_on(self, commit: Commit, token: int, items: list[Any]) -> int | None:
        for item in rows(items, ITEM_WIDTH):
            _check_marked(*item)
        return self._check_write(commit, token, [])

    def _done_all(self, commit: Commit, tokens: list[int]) -> int | None:
        return self._pass_all_on(commit, tokens, [])

    def _check_done_all(self, commit: Commit, tokens: list[int]) -> int | None:
        if tokens.__class__ is not list or len({token for token in tokens if type(token) is int}) < len(tokens):
            raise TypeError("what is done is a list of tokens, each of them once")
        return next((place for place, token in enumerate(tokens) if self._check_done(commit, token) is not None), None)

    def _pass_all_on(self, commit: Commit, tokens: list[int], items: list[Any]) -> int | None:
        refusal = self._check_pass_all_on(commit, tokens, items)
        if refusal is None:
            for token in tokens:
                self._done(commit, token)
            self._add_all(items)
        return refusal

    def _check_pass_all_on(self, commit: Commit, tokens: list[int], items: list[Any]) -> int | None:
        self._check_pass_on(commit, 0, items)
        return self._check_done_all(commit, tokens)

    def _put_back_for_later(self, commit: Commit, token: int, delay_ms: int, counts: Any, why: Any) -> bool:
        if type(delay_ms) is not int or type(counts) is not bool or type(why) is not str:
            raise TypeError("an item is put back with a delay, whether that was an attempt, and why")
        if delay_ms < 0 or len(why) > WHY_MAX:
            raise ValueError(f"an item is put back now or later, and a reason has {WHY_MAX} characters at most")
        if self._check_done(commit, token) is not None:
            return False
        claim = self._held[token]
        _, attempts, id_ = claim.terms
        item = self._items[id_]
        if counts and item.attempts >= attempts:
            self._reasons[id_] = why
            self._set_aside(id_)
        else:
            due = self._executor.time + delay_ms if delay_ms else 0
            self._items[id_] = QueueItem(item.value, item.attempts - (not counts), due)
        self._give_back(claim)
        self._serve()
        return True

    def _clear(self, commit: Commit) -> int:
        """Remove the items that wait; workers keep theirs."""
        held = {claim.terms[2] for claim in self._held.values()}
        size = self._size(commit)
        # Earlier versions keep the order that they had, which is in their snapshots.
        places = sorted(held) if self._executor.version >= 4 else filter(held.__contains__, self._items if held else ())
        kept = {id_: self._items[id_] for id_ in places}
        self._executor.let_go(self._items)
        self._items = kept
        self._executor.cancel_all(self._expire)
        self._marks.keep(self._executor, held | self._dead.keys())
        self._executor.let_go(self._ready)
        self._ready = ReadyItems()
        self._expiring.clear(self._executor)
        self._tell_if_empty()
        return size

    def _start(self, commit: Commit, token: int) -> bool:
        """The holder has learnt of its item. The lease counts from here, so it is never over before that."""
        claim = self._held.get(token)
        if claim is None or claim.session.id != commit.session.id:
            return False
        lease_ms, *_ = claim.terms
        if lease_ms and claim.timer is None:
            claim.timer = self._executor.schedule(lease_ms, self._end_lease, token)
        return True

    def _check_done(self, commit: Commit, token: int) -> int | None:
        claim = self._held.get(token)
        return None if claim is not None and claim.session.id == commit.session.id else 0

    def _revive(self, commit: Commit, id_: int) -> int:
        dead = self._take_dead(id_)
        for each, item in dead.items():
            self._items[each] = QueueItem(item.value, since=self._now())
            heappush(self._ready, each)
        self._serve()
        return len(dead)

    def _discard(self, _commit: Commit | None, id_: int) -> int:
        dead = self._take_dead(id_)
        for each in dead:
            self._marks.remove(self._executor, each)
        return len(dead)

    def _take_dead(self, id_: int) -> dict[int, QueueItem]:
        if type(id_) is not int:
            raise TypeError("the id of an item is a whole number")
        if id_:
            item = self._dead.pop(id_, None)
            if item is None:
                return {}
            self._reasons.pop(id_, None)
            del self._dead_ids[bisect_left(self._dead_ids, id_)]
            return {id_: item}
        dead, self._dead = self._dead, {}
        self._reasons.clear()
        self._dead_ids.clear()
        return dead

    def _set_aside(self, id_: int) -> None:
        item = self._dead[id_] = replace(self._items.pop(id_), since=UNKNOWN_AGE)
        insort(self._dead_ids, id_)
        self._marks.stay(id_)
        why = self._reasons.get(id_, "")
        self._audience.publish(self._executor, SET_ASIDE, SET_ASIDE, id_, item.value, item.attempts, why)
        self._tell_if_empty()

    # -- for those who look, or listen ---------------------------------------------------------------------------------

    def _listen(self, commit: Commit, event: int) -> None:
        self._audience.add(commit, _checked_event(event))

    def _unlisten(self, commit: Commit, event: int) -> None:
        self._audience.remove(commit, _checked_event(event))

    def _tell_if_empty(self) -> None:
        if not self._items:
            self._audience.publish(self._executor, EMPTIED, EMPTIED)

    def lengths(self) -> tuple[int, int]:
        """Count the items that wait, and those that are set aside."""
        return len(self._items) - len(self._held) - self._executor.overdue(self._expire), len(self._dead)

    def _lengths(self, _commit: Commit) -> list[int]:
        return [*self.lengths()]

    def _size(self, _commit: Commit) -> int:
        return self.lengths()[0]

    def _unfinished(self, commit: Commit) -> int:
        return self._size(commit) + len(self._held)

    def _show_next(self, _commit: Commit, limit: int) -> list[Any]:
        """Those that may be taken, in that order; then those for later, by their places."""
        items = self._items
        now = self._executor.time
        ready = merge(in_order(self._ready), self._expiring.in_order(now, min(limit, PAGE_ITEMS_MAX)))
        places = chain(ready, (id_ for id_, item in items.items() if item.due))
        waiting = (id_ for id_ in places if id_ in items and not self._marks.is_over(self._executor, id_))
        return self._show_items(((id_, max(0, items[id_].due - now)) for id_ in waiting), limit)

    def _show_taken(self, _commit: Commit, limit: int) -> list[Any]:
        return self._show_items(((claim.terms[2], claim.session.id) for claim in self._held.values()), limit)

    def _show_items(self, found: Iterable[tuple[int, int]], limit: int) -> list[Any]:
        """A page of items.

        Args:
            found: the id of each, and what ends its row.
        """
        page: list[Any] = []
        size = 0
        now = self._executor.time
        for id_, last in islice(found, min(limit, PAGE_ITEMS_MAX)):
            item = self._items[id_]
            page += id_, item.value, item.attempts, UNKNOWN_AGE if item.since == UNKNOWN_AGE else now - item.since, last
            size += len(item.value)
            if size >= PAGE_BYTES_MAX:
                break
        return page

    def _dead_behind(self, _commit: Commit, id_: int) -> list[Any]:
        return [field for each, item in self._page(id_) for field in (each, item.value, item.attempts)]

    def _dead_and_why(self, _commit: Commit, id_: int) -> list[Any]:
        why = self._reasons
        return [
            field for each, item in self._page(id_) for field in (each, item.value, item.attempts, why.get(each, ""))
        ]

    def _page(self, id_: int) -> Iterator[tuple[int, QueueItem]]:
        """Some dead items after this one."""
        size = 0
        first = bisect_right(self._dead_ids, id_)
        for each in self._dead_ids[first : first + PAGE_ITEMS_MAX]:
            item = self._dead[each]
            yield each, item
            size += len(item.value)
            if size >= PAGE_BYTES_MAX:
                break

    # -- as a pool -----------------------------------------------------------------------------------------------------

    def _check(self, lease_ms: int, attempts: int) -> None:  # type: ignore[override]  # of what its claims have
        if type(lease_ms) is not int or type(attempts) is not int:
            raise TypeError("a lease and the number of attempts are whole numbers")
        if lease_ms < 0 or attempts < 1:
            raise ValueError("a lease is not negative, and an item has one attempt at least")

    def _has_enough(self, claim: PoolClaim) -> bool:
        ready = self._ready
        items = self._items
        # Only before version 5 does `_ready` hold expired items. Which of them earlier claims have skipped is not in
        # snapshots, so a restored member may answer differently. The loop stays because old logs must replay as before.
        passed_over = 0
        while ready and ((is_gone := ready[0] not in items) or self._marks.is_over(self._executor, ready[0])):
            if passed_over == PASSED_OVER_MAX:
                return False
            passed_over += not is_gone
            heappop(ready)
        return bool(ready) or self._expiring.first(self._executor.time) is not None

    def _take(self, claim: PoolClaim) -> list[Any]:
        lease_ms, _ = claim.terms
        ready = self._ready
        expiring = self._expiring.first(self._executor.time)
        id_ = heappop(ready) if expiring is None or (ready and ready[0] < expiring) else self._expiring.pop()
        claim.terms = (*claim.terms, id_)
        self._marks.rest(self._executor, id_)
        was = self._items[id_]
        item = self._items[id_] = QueueItem(was.value, was.attempts + 1, was.due, self._now())
        return [item.attempts, lease_ms, item.value]

    def _withdraw(self, commit: Commit, request: int) -> None:
        """Its worker never learnt that it was granted: that was no attempt."""
        claim = self._holdings.get(commit.session.id, {}).get((commit.session.id, commit.instance, request))
        if claim is not None:
            item = self._items[claim.terms[2]]
            self._items[claim.terms[2]] = replace(item, attempts=item.attempts - 1)
        super()._withdraw(commit, request)

    def _end_lease(self, token: int) -> None:
        self._give_back(self._held[token])
        self._serve()

    def _put_back(self, claim: PoolClaim) -> None:
        """Let an item wait again, unless it is done."""
        if claim.timer is not None:
            claim.timer.cancel()
        _, attempts, id_ = claim.terms
        item = self._items.get(id_)
        if item is None:
            return
        if not item.due and item.attempts >= attempts:
            self._set_aside(id_)
            return
        if self._executor.version >= 4:
            self._marks.stay(id_)
            self._items[id_] = replace(item, since=self._executor.time)
        elif not self._marks.wait(self._executor, id_):
            self._remove(id_)
            return
        if item.due:
            self._executor.schedule(item.due - self._executor.time, self._ripen, id_)
        else:
            heappush(self._ready, id_)


def _checked_event(event: object) -> int:
    if type(event) is not int or event not in (SET_ASIDE, EMPTIED):
        raise ValueError("a queue tells of items that are set aside, and that it is empty")
    return event


def _check_marked(value: object, delay_ms: int, ttl_ms: Any, key: object, keep_ms: Any) -> None:
    """Raise for what cannot be put."""
    _check_item(value, delay_ms)
    if type(ttl_ms) is not int or type(keep_ms) is not int or not (key is None or key.__class__ is bytes):
        raise TypeError("a time to live is a whole number, as is how long an id counts, which is canonical bytes")
    if keep_ms < 0 or ttl_ms < 0 or 0 < ttl_ms <= delay_ms:
        raise ValueError("an item lives longer than it waits before it may be taken")


def _check_item(value: object, delay_ms: object) -> None:
    """Raise for what cannot be put."""
    if value.__class__ is not bytes or type(delay_ms) is not int:
        raise TypeError("an item is canonical bytes, and its delay a whole number")
    if delay_ms < 0:
        raise ValueError("an item is put now or later")


class Mark(NamedTuple):
    """key: the id, canonical bytes; None: none. keep_ms: for how long it counts when the item is done. until: the log
    time at which the item goes; 0: never. timer: the id of the timer for that; 0: none is set."""

    key: bytes | None
    keep_ms: int
    until: int = 0
    timer: int = 0


class _Holders(dict[bytes, int], Derived):
    """id -> the item that has it."""


class ItemMarks:
    """The marks of the items of one queue, by their places in it. Some have an id, which keeps a second equal one out,
    and a time to live.

    An id belongs to one item at a time. It counts while that waits or is being done, and then for as long as the item
    says. The time to live has a timer while the item waits; who has taken it keeps it.

    Args:
        expire: methods of the state machine. They are called with a place when that item's time to live is over, and
            with an id when it counts no longer: for `remove` and `forget`.
        forget: methods of the state machine. They are called with a place when that item's time to live is over, and
            with an id when it counts no longer: for `remove` and `forget`.
    """

    def __init__(self, expire: Callable[[int], None], forget: Callable[[bytes], None]) -> None:
        self._expire = expire
        self._forget = forget
        self._marks: dict[int, Mark] = {}
        self._holders = _Holders()
        self._done: dict[bytes, int] = {}  # ids of items that are done, which still count; and their timers

    def __len__(self) -> int:
        return len(self._marks)

    def begin(self, executor: Executor, place: int, key: bytes | None, keep_ms: int, ttl_ms: int) -> None:
        """An item was put."""
        if key is not None:
            self._holders[key] = place
        if key is not None or ttl_ms:
            self._marks[place] = Mark(key, keep_ms, executor.time + ttl_ms if ttl_ms else 0)
            self.wait(executor, place)

    def holder(self, key: bytes) -> int | None:
        """The place of the item that has this id; 0: it is done, and the id still counts; None: no item has it."""
        return 0 if key in self._done else self._holders.get(key)

    def until(self, place: int) -> int:
        """Return the log time at which a waiting item expires, or 0 if it never does."""
        mark = self._marks.get(place)
        return 0 if mark is None else mark.until

    def is_over(self, executor: Executor, place: int) -> bool:
        """Whether the item waits though its time to live is over: very many end together, and it has yet to go."""
        mark = self._marks.get(place)
        return mark is not None and mark.timer != 0 and mark.until <= executor.time

    def settle(self, executor: Executor, key: bytes) -> None:
        """Forget the id of an item that is done, if it counts no longer."""
        timer = executor.timer(self._done.get(key, 0))
        if timer is not None and timer.due <= executor.time:
            timer.cancel()
            self.forget(key)

    def wait(self, executor: Executor, place: int) -> bool:
        """The item waits to be taken, for the first time or again. False: its time to live is over."""
        mark = self._marks.get(place)
        if mark is None or not mark.until:
            return True
        rest_ms = mark.until - executor.time
        if rest_ms <= 0:
            return False
        self._marks[place] = mark._replace(timer=executor.schedule(rest_ms, self._expire, place).id)
        return True

    def rest(self, executor: Executor, place: int) -> None:
        """The item is taken, so its time does not end it."""
        mark = self._marks.get(place)
        if mark is not None and mark.timer:
            _cancel(executor, mark.timer)
            self._marks[place] = mark._replace(timer=0)

    def stay(self, place: int) -> None:
        """The item no longer goes by itself: it was taken in time, or is set aside."""
        mark = self._marks.get(place)
        if mark is None:
            return
        if mark.key is None:
            del self._marks[place]
        else:
            self._marks[place] = mark._replace(until=0)

    def remove(self, executor: Executor, place: int, *, is_done: bool = False) -> None:
        """The item is gone."""
        mark = self._marks.pop(place, None)
        if mark is None:
            return
        if mark.timer:
            _cancel(executor, mark.timer)
        if mark.key is not None:
            del self._holders[mark.key]
            if is_done and mark.keep_ms:
                self._done[mark.key] = executor.schedule(mark.keep_ms, self._forget, mark.key).id

    def forget(self, key: bytes) -> None:
        """The id of an item that is done counts no longer."""
        del self._done[key]

    def keep(self, executor: Executor, places: Set[int]) -> None:
        """Only the items in these places are left."""
        marks = self._marks
        holders = self._holders
        self._marks = {place: marks[place] for place in sorted(places & marks.keys())}
        self._holders = _Holders((mark.key, place) for place, mark in self._marks.items() if mark.key is not None)
        executor.let_go(marks)
        executor.let_go(holders)

    def clear(self, executor: Executor) -> None:
        """The queue is gone."""
        self.keep(executor, frozenset())
        executor.let_go(self._done)

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def marks(self, executor: Executor) -> Iterator[list[Any]]:
        """Parts of a snapshot: what items have."""
        return iter_parts((place, *mark) for place, mark in executor.copy(self._marks))

    def done(self, executor: Executor) -> Iterator[list[Any]]:
        """The others: ids that count though their items are done."""
        return iter_parts(executor.copy(self._done))

    def restore_marks(self, part: list[Any]) -> None:
        """Take a part of `marks`."""
        for place, *mark in rows(part, 5):
            self._marks[place] = Mark(*mark)
            if mark[0] is not None:
                self._holders[mark[0]] = place

    def restore_done(self, part: list[Any]) -> None:
        """Take a part of `done`."""
        self._done.update(rows(part, 2))


def _cancel(executor: Executor, timer_id: int) -> None:
    timer = executor.timer(timer_id)
    if timer is not None:
        timer.cancel()
