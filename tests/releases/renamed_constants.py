"""Private constants whose values are stored or sent, and whose Python names have changed since a release.

The comparison with that release still requires the same values.
"""

from typing import Final

RENAMED_CONSTANTS: Final = {
    "copycat.atomic.counter.ADD_FOR": "ADD_WITH_TTL",
    "copycat.atomic.counter.SET_FOR": "SET_WITH_TTL",
    "copycat.atomic.value.RETURN": "RESTORE_ENTRIES",
    "copycat.collections.map_machine.NEWS": "PREFIX_CHANGED",
    "copycat.collections.map_machine.NOW": "LATEST_INDEX",
    "copycat.collections.map_machine.OF_KEY": "SINGLE_KEY_EVENT_OFFSET",
    "copycat.collections.map_machine.RETURN": "RESTORE_ENTRIES",
    "copycat.collections.set.RETURN": "RESTORE_ENTRIES",
    "copycat.coordination.claim_pool.CLAIM": "ACQUIRE",
    "copycat.coordination.claim_pool.GUARD": "CHECK_TOKEN",
    "copycat.coordination.claim_pool.LINE": "LIST_REQUESTS",
    "copycat.coordination.claim_pool.TOKENS_OF_ONE_INDEX": "TOKENS_PER_INDEX",
    "copycat.coordination.claim_queue.CLAIM": "ACQUIRE",
    "copycat.coordination.claim_queue.GUARD": "CHECK_TOKEN",
    "copycat.coordination.claim_queue.HOLDS": "IS_HOLDER",
    "copycat.coordination.claim_queue.LINE": "LIST_REQUESTS",
    "copycat.coordination.claim_queue.TOKEN": "GET_HOLDER_TOKEN",
    "copycat.coordination.queue_machine.ADD": "PUT_WITH_OPTIONS",
    "copycat.coordination.queue_machine.DEAD": "LIST_DEAD",
    "copycat.coordination.queue_machine.DEAD_AND_WHY": "LIST_DEAD_WITH_REASONS",
    "copycat.coordination.queue_machine.NEXT": "LIST_WAITING",
    "copycat.coordination.queue_machine.PASS_ALL_ON": "DONE_ALL_AND_PUT",
    "copycat.coordination.queue_machine.PASS_ON": "DONE_AND_PUT",
    "copycat.coordination.queue_machine.SET_ASIDE": "DEAD_LETTERED",
    "copycat.coordination.queue_machine.SPARE": "STALE_HEAP_ENTRIES_ALLOWED",
    "copycat.coordination.queue_machine.START": "START_LEASE",
    "copycat.coordination.queue_machine.TAKEN": "LIST_TAKEN",
    "copycat.coordination.queue_machine.TOO_MANY": "QUEUE_FULL",
    "copycat.coordination.queue_machine.UNFINISHED": "COUNT_UNFINISHED",
    "copycat.coordination.topic.ABOUT": "KEYED_MESSAGE",
    "copycat.coordination.topic.LISTENERS": "COUNT_LISTENERS",
    "copycat.coordination.topic.LISTEN_ABOUT": "LISTEN_TO_KEY",
    "copycat.coordination.topic.PUBLISH_ABOUT": "PUBLISH_KEYED",
    "copycat.coordination.topic.UNLISTEN_ABOUT": "UNLISTEN_TO_KEY",
    "copycat.etcd.machine.NOW": "CURRENT_REVISION",
    "copycat.etcd.machine.SKIPPED": "RESTORE_REVISION_BUMP",
    "copycat.etcd.machine.TTL_MIN": "LEASE_TTL_SECONDS_MIN",
    "copycat.io.msgpack.REGISTERED": "REGISTERED_TYPE",
    "copycat.raft.machine.access.ACCESS": "ACCESS_TARGET_ID",
    "copycat.raft.machine.access._AT_PATHS": "_PATH_RIGHTS_MASK",
    "copycat.raft.machine.access._PART_COUNT": "_SESSIONS_PER_PART",
    "copycat.raft.machine.snapshot.ACCESS_TARGET": "ACCESS_TARGET_ID",
    "copycat.raft.machine.snapshot.Kind": "SnapshotRecordKind",
    "copycat.raft.machine.snapshot.Section.REST": "REMAINING_MACHINES",
    "copycat.raft.machine.snapshot.WEIGHED_AT_ONCE": "RESOURCES_SIZED_PER_STEP",
    "copycat.raft.protocol.chunks.PIECE": "FRAGMENT_KIND",
    "copycat.raft.protocol.chunks.Tag.POLL_REQUEST": "PRE_VOTE_REQUEST",
    "copycat.raft.protocol.chunks.Tag.POLL_RESPONSE": "PRE_VOTE_RESPONSE",
    "copycat.raft.protocol.entries.End": "SessionEndReason",
    "copycat.raft.protocol.hashes.Finding": "StateCheckResult",
    "copycat.raft.protocol.levels.Level.GAPS_TOLD": "GAP_EVENTS",
    "copycat.raft.protocol.levels.Level.LEFT_HEAR_NOTHING": "NO_EVENTS_AFTER_EVICTION",
    "copycat.raft.protocol.levels.Level.LISTENERS_TOLD": "PERMISSION_GAP_EVENTS",
    "copycat.raft.protocol.levels.Level.MEMORY_TOLD": "NO_MEMORY_REFUSALS",
    "copycat.raft.protocol.levels.Level.REFUSALS_MARKED": "FAILURE_OUTCOMES",
    "copycat.raft.protocol.levels.Level.SESSIONS_LEARN": "SESSION_LEVEL_UPGRADES",
    "copycat.raft.protocol.levels.Level.TOGETHER": "TRANSACTIONS",
    "copycat.raft.protocol.operations._ASYNC_GENERATOR": "_CO_ASYNC_GENERATOR",
    "copycat.raft.protocol.operations._COROUTINE": "_CO_COROUTINE",
    "copycat.raft.protocol.operations._GENERATOR": "_CO_GENERATOR",
    "copycat.raft.protocol.operations._VARIABLE_ARGUMENTS": "_CO_VARARGS",
    "copycat.raft.protocol.operations._VARIABLE_KEYWORDS": "_CO_VARKEYWORDS",
    "copycat.raft.protocol.rights.Act": "AdminCommand",
    "copycat.raft.protocol.wire.PIECE": "FRAGMENT_KIND",
    "copycat.raft.protocol.wire.Tag.POLL_REQUEST": "PRE_VOTE_REQUEST",
    "copycat.raft.protocol.wire.Tag.POLL_RESPONSE": "PRE_VOTE_RESPONSE",
    "copycat.resource.operations.SOME_SESSIONS": "SESSIONS_BY_ID",
}
"""The last part of the current name, by the full name in earlier releases. An entry may also be an enum class."""


def current_name(name: str) -> str:
    """Return today's full name of a constant or enum member."""
    owner, _, last = name.rpartition(".")
    if name in RENAMED_CONSTANTS:
        return f"{owner}.{RENAMED_CONSTANTS[name]}"
    return f"{current_name(owner)}.{last}" if owner in RENAMED_CONSTANTS else name
