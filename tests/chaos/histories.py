"""A history as a chaos run leaves one, in which everything held, to be doctored by tests."""

from typing import Any

from copycat.testing.history import INFO, INVOKE, NEMESIS, OK, UNSTATED, Event, History
from copycat_trials.workload.reads import LOG_INDICES_EVENT_NAME
from copycat_trials.workload.work import ACQUIRED_EVENT_NAME, OBSERVATIONS_PATH_SUFFIX, STILL_HELD_EVENT_NAME

LEDGER, TOPIC, READS = "ledger", "topic", "reads"


class Writer:
    """Writes a history, a millisecond between lines."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def line(self, process: int | str, kind: str, f: str, resource: str = "", **facts: Any) -> None:
        time = 1_000_000 * (len(self.events) + 1)
        self.events.append(Event(time=time, process=process, type=kind, f=f, resource=resource, **facts))

    def call(self, process: int, f: str, resource: str, argument: Any, answer: Any, key: Any = None) -> None:
        self.line(process, INVOKE, f, resource, key=key, value=argument)
        self.line(process, OK, f, resource, key=key, value=answer)

    def granted(self, process: int, who: str, token: int) -> None:
        """Note that a client has learned that it holds the lock."""
        self.call(process, ACQUIRED_EVENT_NAME, f"lock{OBSERVATIONS_PATH_SUFFIX}", None, (who, token), key="lock")

    def used(self, process: int, who: str, token: int) -> None:
        """Note that it was sure to hold it."""
        self.call(
            process, STILL_HELD_EVENT_NAME, f"lock{OBSERVATIONS_PATH_SUFFIX}", (who, token, 1, 1), UNSTATED, key="lock"
        )

    def fault(self, f: str, **facts: Any) -> None:
        self.line(NEMESIS, INFO, f, value=tuple(sorted(facts.items())))

    def history(self) -> History:
        return History(tuple(self.events), {"seed": 7})


def valid_history(*, entries: tuple[str, ...] = ("0.0-1", "1.1-1", "0.0-2", "last")) -> Writer:
    """Two clients that use everything, a fault, and what is read in the end."""
    log = Writer()
    log.fault("leader", leader="a", term=1)
    log.call(0, "listen", LEDGER, None, 0)
    log.call(1000, "listen", TOPIC, None, None)
    log.call(2000, "put", "map", "x", None, key="0-1")
    log.call(1, "get", "map", None, "x", key="0-1")
    log.call(1, "cas", "value-0", (None, "y"), True)
    log.call(1, "increment", "counter-0", None, 1)
    log.call(2000, "lock", "lock", None, 11)
    log.granted(3000, "ann", 11)
    log.used(3000, "ann", 11)
    log.call(2000, "unlock", "lock", 11, True)
    log.fault(
        "kill", kind="kill", what="leader", whom=("a",), number=0, state="begins", begins=1.0, ends=2.0, amount=0.5
    )
    log.fault("leader", leader=None, term=1)
    log.call(1, "lock", "lock", None, 15)
    log.granted(3001, "bob", 15)
    log.fault("leader", leader="b", term=2)
    log.fault(
        "kill", kind="kill", what="leader", whom=("leader",), number=0, state="ends", begins=1.0, ends=2.0, amount=0.5
    )
    for position, token in enumerate(("0.0-1", "1.1-1", "0.0-2")):
        log.call(2000 if token.startswith("0") else 1, "append", LEDGER, token, position)
    log.call(2001, "append", READS, "0.0-0", 0)
    log.call(2001, "look", READS, ("0.0", "LINEARIZABLE"), (70, 1, "0.0-0"))
    log.fault("heal")
    log.call(999, "append", LEDGER, "last", 3)
    log.call(2000, "publish", TOPIC, "m", 1)
    for position, token in enumerate(entries):
        log.call(0, "receive", LEDGER, None, (position, token))
    log.call(1000, "receive", TOPIC, None, "m")
    log.call(999, "read", LEDGER, None, entries)
    log.call(999, "get", "map", None, "x", key="0-1")
    log.call(999, "read", READS, None, ("0.0-0",))
    log.call(999, LOG_INDICES_EVENT_NAME, f"{READS}{OBSERVATIONS_PATH_SUFFIX}", None, (70,))
    return log
