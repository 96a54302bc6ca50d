"""The API for writing resources, which are replicated objects that programs share by path.

A custom resource is a StateMachine, which runs on the servers, with methods decorated with `command` or `query`. If
programs need more than these methods, the resource also has a Resource class, whose instances are the programs'
handles. The built-in resources use only this API.

Code on the servers uses `StateMachine`, `Executor`, `Commit`, `Session` and `Scheduled`. Code in programs uses
`Resource`. Both sides share `Command` and `Query` classes, or plain operation ids.
"""

from typing import TYPE_CHECKING

from copycat.raft.client.in_flight import RefusedError
from copycat.raft.client.options import Loss
from copycat.raft.client.submitter import CopycatFuture, HandoverFuture
from copycat.raft.protocol.operations import Command, ConsistencyLevel, Operation, PersistenceMode, Query
from copycat.raft.protocol.rights import NO_RIGHT, Right
from copycat.raft.protocol.state_machine import (
    Commit,
    Derived,
    Executor,
    Many,
    Scheduled,
    Session,
    StateMachine,
    StatePart,
    found_sessions,
    own_sessions,
)
from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.resource.entries import Entry, Lifetime, Lifetimes, encode_lifetime, update_entry
    from copycat.resource.event_stream import EventStream
    from copycat.resource.guard import Guard, Guards
    from copycat.resource.methods import CommandMethod, OperationMethod, QueryMethod, command, query
    from copycat.resource.resource import Resource, ResourceContext, Timeout
    from copycat.resource.state import Audience, iter_parts, rows, section
    from copycat.resource.subscription import OnEnd, OnGap, Subscription, hand_over
else:  # `lazy_module_getattr` explains why these imports are lazy
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "Audience": "copycat.resource.state",
            "CommandMethod": "copycat.resource.methods",
            "Entry": "copycat.resource.entries",
            "EventStream": "copycat.resource.event_stream",
            "Guard": "copycat.resource.guard",
            "Guards": "copycat.resource.guard",
            "Lifetime": "copycat.resource.entries",
            "Lifetimes": "copycat.resource.entries",
            "OnEnd": "copycat.resource.subscription",
            "OnGap": "copycat.resource.subscription",
            "OperationMethod": "copycat.resource.methods",
            "QueryMethod": "copycat.resource.methods",
            "Resource": "copycat.resource.resource",
            "ResourceContext": "copycat.resource.resource",
            "Subscription": "copycat.resource.subscription",
            "Timeout": "copycat.resource.resource",
            "command": "copycat.resource.methods",
            "encode_lifetime": "copycat.resource.entries",
            "hand_over": "copycat.resource.subscription",
            "iter_parts": "copycat.resource.state",
            "query": "copycat.resource.methods",
            "rows": "copycat.resource.state",
            "section": "copycat.resource.state",
            "update_entry": "copycat.resource.entries",
        },
    )

__all__ = [
    "NO_RIGHT",
    "Audience",
    "Command",
    "CommandMethod",
    "Commit",
    "ConsistencyLevel",
    "CopycatFuture",
    "Derived",
    "Entry",
    "EventStream",
    "Executor",
    "Guard",
    "Guards",
    "HandoverFuture",
    "Lifetime",
    "Lifetimes",
    "Loss",
    "Many",
    "OnEnd",
    "OnGap",
    "Operation",
    "OperationMethod",
    "PersistenceMode",
    "Query",
    "QueryMethod",
    "RefusedError",
    "Resource",
    "ResourceContext",
    "Right",
    "Scheduled",
    "Session",
    "StateMachine",
    "StatePart",
    "Subscription",
    "Timeout",
    "command",
    "encode_lifetime",
    "found_sessions",
    "hand_over",
    "iter_parts",
    "own_sessions",
    "query",
    "rows",
    "section",
    "update_entry",
]


def __dir__() -> list[str]:
    return __all__
