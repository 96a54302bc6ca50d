"""The rows of `coming-from`, whose tests are in `test_translations.py`."""

import re

from tests.fragments.inventory import FRAGMENTS
from tests.fragments.rows import NoInvariant, Tested

LOCKS = "coming-from#a-lock-there-and-here/"
NAMES = "coming-from#names-there-names-here/"


def key_of(mention):
    """Return the key of the only row whose first cell has `mention`."""
    keys = [key for key in FRAGMENTS if key.startswith((LOCKS, NAMES)) and mention in key.partition("/")[2]]
    return keys[0] if len(keys) == 1 else f"{len(keys)} rows of coming-from mention {mention}"


def offered_for(mention):
    """Return the text that translates `mention`. Semicolons divide both cells of a row into corresponding parts."""
    there, here = (cell.split("; ") for cell in FRAGMENTS[key_of(mention)].text.strip("| ").split(" | "))
    if len(there) != len(here):
        return "; ".join(here)
    return next(translation for part, translation in zip(there, here, strict=True) if mention in part)


def code_for(mention, word=""):
    """Return the first piece of code with `word` among those that translate `mention`."""
    return next(code for code in re.findall(r"`(.+?)`", offered_for(mention)) if word in code)


def row(mention, invariant, *tests):
    names = tuple(test if "::" in test else f"tests/fragments/test_translations.py::test_{test}" for test in tests)
    return Tested(key_of(mention), invariant, names)


ROWS = [
    row("holder is killed", "the lock of a killed holder becomes free", "lock_of_a_killed_holder_becomes_free"),
    row("works longer", "a running holder keeps its lock", "holder_keeps_its_lock_without_extending_it"),
    row("holder loses it", "a holder is told of its loss", "holder_that_loses_its_lock_is_told_and_cannot_write"),
    row("The server fails", "the lock outlasts a member", "holder_keeps_its_lock_without_extending_it"),
    row("Fencing token", "each holder has a higher token", "waiters_get_the_lock_in_order_with_growing_tokens"),
    row("Who is next", "waiters are served in order", "waiters_get_the_lock_in_order_with_growing_tokens"),
    row("asks again", "a holder is not granted its lock again", "lock_is_not_reentrant"),
    row("blocking_timeout", "a second client waits, and then gets an error", "timeout_of_a_held_lock_raises"),
    row("a lock for each key", "only holders of the same key exclude each other", "block_admits_as_many_as_there"),
    row("blocking=False", "the calls answer as those of redis-py do", "calls_of_a_lock_answer_as_in_redis"),
    row("acquire(10)", "a second client waits, and then gets an error", "timeout_of_a_held_lock_raises"),
    row("lock.extend", "the lock lasts, and its holder knows", "holder_keeps_its_lock_without_extending_it"),
    row(
        "LockNotOwnedError",
        "these errors are raised in the same situations",
        "timeout_of_a_held_lock_raises",
        "holder_that_loses_its_lock_is_told_and_cannot_write",
    ),
    row("RWMutex", "readers share the lock, and a writer does not", "block_admits_as_many_as_there"),
    row("get_semaphore", "at most `limit` clients are inside", "block_admits_as_many_as_there"),
    row(
        "LeaderLatch",
        "one client leads at a time",
        "block_admits_as_many_as_there",
        "elected_function_runs_once_unless_it_loses_its_leadership",
    ),
    row("APScheduler", "missed runs are not made up one by one", "missed_runs_are_coalesced_as_in_apscheduler"),
    row("r.delete", "the calls store and remove as Redis does", "writes_and_expiries_are_those_of_redis"),
    row(
        "kazoo `create`",
        "only one client creates a key; an update creates none, and keeps the lifetime",
        "only_one_client_creates_a_node",
        "update_creates_no_key_as_in_etcd",
        "update_keeps_a_node_ephemeral",
    ),
    row("shelve", "a view behaves as a shelf and as a set do", "views_behave_as_a_shelf_and_a_set"),
    row("SETNX", "keys are claimed and expire as in Redis", "writes_and_expiries_are_those_of_redis"),
    row("keepttl", "the expiry stays, as in Redis", "writes_and_expiries_are_those_of_redis"),
    row("r.ttl(key)", "the remaining lifetime is that of Redis", "remaining_lifetimes_are_those_of_redis"),
    row("timedelta", "the key expires as in Redis", "writes_and_expiries_are_those_of_redis"),
    row("memcached", "a full cache drops the oldest write", "full_cache_drops_the_oldest_write"),
    row("r.incr(key)", "counts add up, and never expire", "counts_are_those_of_redis"),
    row(
        "ephemeral=True",
        "a node has one creator, and ends with its session; a persistent node returns",
        "only_one_client_creates_a_node",
        "only_a_persistent_node_returns_after_a_lost_session",
    ),
    row(
        "ModRevision",
        "only one of two conflicting updates succeeds, and it keeps the lifetime",
        "one_of_two_updates_of_a_version_succeeds",
        "update_keeps_a_node_ephemeral",
    ),
    row("with a prefix", "the same keys are selected as in etcd", "ranges_and_watches_are_those_of_etcd"),
    row("WithSort", "the same keys come in the same order as in etcd", "ranges_and_watches_are_those_of_etcd"),
    row("ErrCompacted", "the watch begins with the same change as in etcd", "ranges_and_watches_are_those_of_etcd"),
    row("add_entry_listener", "each listener gets its kind of change", "each_listener_gets_its_kind_of_change"),
    row("DataWatch", "a reader gets the first state and each later state", "watcher_has_the_first_and_last_state"),
    row("NewSTM", "concurrent updates lose nothing", "concurrent_transactions_lose_no_update"),
    NoInvariant(key_of("Lua"), "it has no call, and links to a guide whose fragments have rows"),
    row("SharedCount", "the additions of all clients count", "counts_are_those_of_redis"),
    row("r.sadd", "the calls answer as those of Redis do", "set_answers_as_in_redis"),
    row(
        "r.rpush",
        "items arrive at once and in order; a locked item returns, and a delayed item waits",
        "list_delivers_as_in_redis",
        "locked_item_returns_and_delayed_item_waits",
    ),
    row("r.zadd", "the ranking equals that of Redis", "ranking_is_that_of_redis"),
    row("r.publish", "a subscriber gets the same messages as in Redis", "subscriber_gets_what_it_gets_in_redis"),
    row("SetPartitioner", "members are listed, and a shard has one worker", "shard_has_one_worker_at_a_time"),
    NoInvariant(key_of("DoubleBarrier"), "it has no call, and links to recipes that have rows"),
    row("client.add_listener", "a lost session goes through kazoo's states", "states_are_those_of_kazoo"),
    row("client.retry", "a call outlasts a leader, and takes effect once", "call_is_repeated_and_counts_once"),
    row(
        "redis-cli get",
        "hosts take turns, as under flock; a missing key is no failure, as for redis-cli",
        "get_in_a_shell_answers_as_redis_cli",
        "tests/fragments/test_shell.py::test_hosts_run_the_locked_program_one_after_another",
    ),
    row("-stale", "the read needs no majority", "stale_read_needs_no_majority"),
    row("snapshot save", "a command that never ends is not put into a crontab", "scheduled_backup_is_a_service"),
    row(
        "such as Patroni",
        "the gateway answers as etcd does",
        "tests/etcd/test_gateway_like_etcd.py::test_gateway_responses_match_real_etcd_for_random_requests_and_watches",
    ),
    NoInvariant(key_of("streams"), "it offers nothing to copy"),
]
