"""Mistakes in the resources that the first release does not have."""

from tests.canaries.canary import Canary

LATER: tuple[Canary, ...] = (
    Canary(
        name="The number of a counter is missing from a snapshot",
        module="copycat.atomic.counter",
        before='return section("number", [[self._number]])',
        after='return section("number", [])',
        danger="a member that begins with one counts from nothing",
        judges=("6", "10", "27", "28", "30"),
    ),
    Canary(
        name="Permits are granted as long as there is one, however many are asked for",
        module="copycat.coordination.semaphore",
        before="return self._in_use + permits <= limit",
        after="return self._in_use < limit",
        danger="more work at a time than there is room for",
        judges=("21",),
    ),
    Canary(
        name="Of the permits that come back, one is free again",
        module="copycat.coordination.semaphore",
        before="self._in_use -= claim.terms[0]",
        after="self._in_use -= 1",
        danger="after some time nobody is granted any",
        judges=("30", "final state cannot be read"),
    ),
    Canary(
        name="An item comes back to the queue as soon as its lease has begun",
        module="copycat.coordination.queue_machine",
        before="claim.timer = self._executor.schedule(lease_ms, self._end_lease, token)",
        after="claim.timer = self._executor.schedule(1, self._end_lease, token)",
        danger="two do the same work at the same time",
        judges=("15", "21"),
    ),
    Canary(
        name="An item that comes back to the queue is not given to anybody",
        module="copycat.coordination.queue_machine",
        before="""
            else:
                heappush(self._ready_ids, id_)
        """,
        after="",
        danger="nobody ever does what a worker was doing when it was killed",
        judges=("6", "25", "30"),
    ),
    Canary(
        name="A member that begins with a snapshot does not know which keys go with a lease",
        module="copycat.etcd.machine",
        before="""
                self._records[record.key] = record
                self._account_for_record(record)
        """,
        after="self._records[record.key] = record",
        danger="there is a leader still, according to that member, when it is dead and another leads",
        judges=("6", "10", "20", "27", "30"),
    ),
    Canary(
        name="A member that begins with a snapshot does not know how much of the past is kept",
        module="copycat.etcd.machine",
        before="(self.history_revisions,) = part",
        after="pass",
        danger="a client hears from one member what happened, and from another that nobody knows any more",
        judges=("6", "27", "30"),
    ),
    Canary(
        name="A lease that is kept alive ends when it would have ended",
        module="copycat.etcd.machine",
        before="""
        lease.timer.cancel()
        return self._start_lease_timer(id_, lease.ttl)
        """,
        after="return encode_message(LeaseResponse(self._keys.revision, lease.ttl))",
        danger="a database that works is told that another one leads",
        judges=("23",),
    ),
    Canary(
        name="A transaction of the etcd store ignores the comparison of an existing key",
        module="copycat.etcd.machine",
        before="return all(holds(read(each), compare.wanted) for each in (found if count else _MISSING_KEY_RECORDS))",
        after="return bool(count) or all(holds(read(each), compare.wanted) for each in _MISSING_KEY_RECORDS)",
        danger="two candidates both create the key of an election, and both lead",
        judges=("etcd: no order of its",),  # not "10", which an undecided search reports too
    ),
    Canary(
        name="Of several keys that go together, those who follow a store are told of one",
        module="copycat.etcd.machine",
        before="self._history.add(*change)",
        after="change is changes[-1] and self._history.add(*change)",
        danger="whoever has a copy of the store goes on with keys that are gone",
        judges=("38",),
    ),
    Canary(
        name="A transaction has an item done that came back long ago",
        module="copycat.coordination.queue_machine",
        before="return self._check_done(commit, token) if token else None",
        after="return None",
        danger="what was to happen once happens for everybody who ever had the item",
        judges=("21", "40"),
    ),
    Canary(
        name="An item that was put back for later never has its time",
        module="copycat.coordination.queue_machine",
        before="self._schedule_end_of_delay(id_, item.ready_at - self._executor.time, self._item_metadata.key_of(id_))",
        after="pass",
        danger="work is lost that failed once",
        judges=("25", "21", "final state cannot be read"),
    ),
    Canary(
        name="Of the items that are put together the last one is kept",
        module="copycat.coordination.queue_machine",
        before="id_ = self._last_item_id = max(self._executor.index, self._last_item_id + 1)",
        after="id_ = self._last_item_id = self._executor.index",
        danger="work is lost that was acknowledged",
        judges=("6", "21", "25", "final state cannot be read"),
    ),
    Canary(
        name="An id keeps no second item out",
        module="copycat.coordination.queue_machine",
        before="return holder is not None and holder not in self._dead_items",
        after="return False",
        danger="a mail is sent twice whose sender was not sure that it had been put",
        judges=("15", "25"),
        simulation="queues",
    ),
    Canary(
        name="A put returns True for a duplicate that it skips",
        module="copycat.coordination.queue_machine",
        before="""
            if self._is_duplicate(item[3]):
                return False
        """,
        after="""
            if self._is_duplicate(item[3]):
                return True
        """,
        danger="a producer believes that its item was queued, although another item has that id",
        judges=("a repeated put",),
    ),
    Canary(
        name="The id of an item that is done is free at once",
        module="copycat.coordination.queue_metadata",
        before="if is_done and mark.keep_ms:",
        after="if is_done and mark.expires_at:",
        danger="a mail is sent twice that was sent before its sender asked again",
        judges=("15",),
        simulation="late repeats",
    ),
    Canary(
        name="A cancelled item stays in its queue",
        module="copycat.coordination.queue_machine",
        before="if id_ is None or id_ not in self._items or id_ in self._held_ids:",
        after="""
            if id_ in self._items:
                return True
            else:
        """,
        danger="a reminder is sent for an order that has been paid",
        judges=("15", "25"),
    ),
    Canary(
        name="An error that is no fault of an item costs it an attempt",
        module="copycat.coordination.items",
        before="return min(max(now - self._started_at, retry._pause_after(doublings + 1)), retry.pause_max), False",
        after="return min(max(now - self._started_at, retry._pause_after(doublings + 1)), retry.pause_max), True",
        danger="all mails lie aside that were to be sent while the mail server was down",
        judges=("25",),
    ),
    Canary(
        name="A worker of several queues gives an item back to the first of them",
        module="copycat.coordination.queue_selection",
        before="return HeldScope(queue, partial(_identity, claim))",
        after="return HeldScope(queues[0], partial(_identity, claim))",
        danger="an item that has failed once is done by nobody while that worker lives",
        judges=("25",),
    ),
    Canary(
        name="Of many locks one may be held by several",
        module="copycat.coordination.locks",
        before="return claim.terms[0] not in self._holders_by_key",
        after="return True",
        danger="two work at one order at the same time",
        judges=("21", "6"),
    ),
    Canary(
        name="Whoever leaves a group stays in it for as long as its session lives",
        module="copycat.group",
        before="removed = self._members._original_handle.remove(self.name, self._written_entry, timeout=None)",
        after="return None",
        danger="what falls to a process that has left is done by nobody",
        judges=("20",),
    ),
    Canary(
        name="Of the items that a transaction has done together, only the first is",
        module="copycat.coordination.queue_machine",
        before="for token in tokens:",
        after="for token in tokens[:1]:",
        danger="work is done again whose effects were to come once",
        judges=("15",),
    ),
    Canary(
        name="The listeners of a queue are missing from a snapshot",
        module="copycat.coordination.queue_machine",
        before='section("audience", self._audience.snapshot()),',
        after="",
        danger="no operator hears of an item that was set aside",
        judges=("6", "10", "27", "28", "30"),
    ),
)
