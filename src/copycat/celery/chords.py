"""Counted chords, in which the last task of the header sends the body. The sender's `count_chords` enables them.

The results of the header decide whether a chord is complete. The count only says when to read them, so a task that is
counted twice causes one more read. A task that is not counted, as after a kill, causes a delay: each chord also has one
slow poll, which reads the same results.

A chord has three parts:

- The *mark*, in the options of the body, has the chord's id and size. Celery copies it into the header's messages.
- The *record* is the state of a task with the chord's id. It is STARTED, with the ids of the header, and then SUCCESS.
- The *poll* is Celery's `chord_unlock`, with that task as its header and an empty group as its body. Celery's own code
  therefore repeats the poll until the chord is over, and can neither lose nor send the real body.

A process finishes a chord while it holds a claim, and stores SUCCESS last. If it is killed, the poll or the redelivered
task repeats the sends with the same delivery tags, so that the queues drop them.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from celery.canvas import Signature
from celery.exceptions import ChordError, SoftTimeLimitExceeded
from celery.result import AsyncResult, ResultSet
from celery.states import PENDING, PROPAGATE_STATES, READY_STATES, STARTED, SUCCESS
from kombu.exceptions import OperationalError

from copycat import PersistenceMode
from copycat.blocking import DistributedMap
from copycat.celery.messages import CHORD_DEDUPLICATION_SECONDS, new_chord_id, repeatable_sends
from copycat.celery.refusals import TROUBLE_OR_SWITCH
from copycat.errors import PermissionDeniedError, UnknownResourceError
from copycat.plugins import stored_key
from copycat.util.clock import monotonic

if TYPE_CHECKING:
    from copycat.celery.results import Backend, TaskMeta

_log = logging.getLogger(__name__)

MARK_OPTION: Final = "copycat_chord"
BODY_ARGUMENT: Final = "copycat_body"
"""The keyword argument of a poll that holds the real body."""

POLL_SECONDS_MIN: Final = 10.0
POLL_SECONDS_MAX: Final = 300.0
"""The interval between polls doubles up to this limit, so a missed count at most doubles a chord's duration."""
POLL_RETRIES_MAX: Final = 10**9
"""The retry limit of a poll. None would mean the limit that `task_annotations` gives to all tasks."""
RECORD_TTL_SECONDS: Final = 30 * 86400.0
"""How long the record of an unfinished chord outlasts its latest poll, as after a purge."""
CLAIM_TTL_SECONDS: Final = 600.0
"""How long a claim lasts if its process lives, but could not release it."""

_ROUTE_OPTIONS: Final = ("queue", "priority", "exchange", "exchange_type", "routing_key", "headers", "stamped_headers")
_TEMPORARY_ERRORS: Final = (*TROUBLE_OR_SWITCH, OperationalError, SoftTimeLimitExceeded)
_PERMISSION_ERRORS: Final = (PermissionDeniedError, UnknownResourceError)  # a user without any right sees no queue

ErrorClasses = tuple[type[BaseException], ...]
HeaderIds = list["str | HeaderIds"]
"""The ids of a header's tasks. A nested list stands for a group at the end of a chain or of an inner chord."""


class CountedChords:
    """Starts, counts and finishes the counted chords of a result backend.

    Args:
        get_entries: Returns the map of results.
        repeat: Makes a call, and repeats it while the cluster refuses it, as the backend does for a result.
        put_state: Stores a key's encoded state with a TTL, unless the stored state is SUCCESS.
    """

    def __init__(
        self,
        backend: "Backend",
        *,
        get_entries: Callable[[], DistributedMap[str, Any]],
        repeat: Callable[..., Any],
        put_state: Callable[[str, Any, float], None],
    ) -> None:
        self._backend = backend
        self._app = backend.app
        self._get_entries = get_entries
        self._repeat = repeat
        self._put_state = put_state

    def start(self, group_id: str, results: list[AsyncResult], body: Signature) -> None:
        """Mark the body of a chord whose header is about to be sent, send the poll, and store the record."""
        chord_id = new_chord_id()
        header = _ids_of(results)
        body.options[MARK_OPTION] = [chord_id, len(list(_flatten(header)))]
        began = monotonic()
        self._send_poll(group_id, chord_id, body)  # first, so that an outage raises what `delay()` raises
        self._store_record(chord_id, STARTED, header, RECORD_TTL_SECONDS)
        if monotonic() - began > POLL_SECONDS_MIN / 2:  # the poll may have found no record, and ended
            self._send_poll(group_id, chord_id, body)

    def _send_poll(self, group_id: str, chord_id: str, body: Signature) -> None:
        # Celery routes the poll as it would route the body.
        routing = {name: body.options[name] for name in _ROUTE_OPTIONS if name in body.options}
        empty_group = Signature(body.task, kwargs={"tasks": []}, options=routing, subtask_type="group", app=self._app)
        self._backend.fallback_chord_unlock(
            self._app.GroupResult(group_id, [self._app.AsyncResult(chord_id, backend=self._backend)]),
            empty_group,
            countdown=POLL_SECONDS_MIN,
            interval=POLL_SECONDS_MIN,
            max_retries=POLL_RETRIES_MAX,
            **{BODY_ARGUMENT: body},
        )

    def count(self, body: dict[str, Any] | None) -> None:
        """Count a finished task in the header of `body`, if the body has a mark. After the last, finish the chord."""
        if (mark := _mark_of(body)) is None:
            return
        chord_id, size = mark
        try:
            if self._repeat(lambda: self._get_entries().add(f"{chord_id}/count", ttl=RECORD_TTL_SECONDS)) >= size:
                # Only the worker of the poll is known to have the right to use the body's queue.
                self._finish_if_ready(chord_id, body, (*_TEMPORARY_ERRORS, *_PERMISSION_ERRORS))
        except Exception as error:  # Celery would call the error callbacks of the task, or reconnect its main loop
            _log.warning("cannot count or finish %s now, so its next poll will: %r", chord_id, error)

    def poll(self, task_id: str) -> "TaskMeta | None":
        """If the caller is the poll of the chord `task_id`, try to finish the chord. Return SUCCESS if it is over."""
        task = self._app.current_worker_task
        is_poll = task is not None and task.name == "celery.chord_unlock"
        arguments = task.request.kwargs if is_poll else {}
        mark = _mark_of(arguments.get(BODY_ARGUMENT))
        if mark is None or mark[0] != task_id:
            return None
        arguments["interval"] = min(2 * arguments["interval"], POLL_SECONDS_MAX)  # Celery sends it with the next poll
        if self._finish_if_ready(task_id, arguments[BODY_ARGUMENT], _TEMPORARY_ERRORS):
            return {"status": SUCCESS, "result": None}
        if arguments["interval"] == POLL_SECONDS_MAX:
            self._backend.expire(self._backend.get_key_for_task(task_id), RECORD_TTL_SECONDS)
        return {"status": STARTED, "result": None}

    def _finish_if_ready(self, chord_id: str, body: dict[str, Any] | None, postponing: ErrorClasses) -> bool:
        """Send or fail the body if all tasks of the header have finished, and return whether the chord is over.

        Args:
            postponing: The errors of a send that are raised, so that a poll repeats it. Other errors fail the body.
        """
        if (header := self._read_unfinished_header(chord_id)) is None:
            return True
        states = self._read_states(list(_flatten(header)))
        if not all(state["status"] in READY_STATES for state in states.values()):
            return False
        entries = self._get_entries()
        claim = f"{chord_id}/claim"
        token = uuid4().hex  # a repeated call may find its own claim
        take = partial(entries.put_if_absent, claim, token, ttl=CLAIM_TTL_SECONDS, mode=PersistenceMode.EPHEMERAL)
        try:
            if self._repeat(take) not in (None, token):
                return False
            if self._read_unfinished_header(chord_id) is not None:  # the previous claim may have ended just now
                self._finish(chord_id, self._app.signature(body).clone(), header, states, postponing)
        finally:
            with suppress(*TROUBLE_OR_SWITCH):
                entries.remove(claim, token)
        return True

    def _finish(
        self, chord_id: str, body: Signature, header: HeaderIds, states: "dict[str, TaskMeta]", postponing: ErrorClasses
    ) -> None:
        del body.options[MARK_OPTION]  # Celery would pass it on to the tasks of an inner chord
        try:
            _send_body(chord_id, body, _values_of(header, states), postponing)
        except ChordError as error:
            _log.exception("%s has failed", chord_id)
            self._fail_body(body, error)
        self._store_record(chord_id, SUCCESS, None, CHORD_DEDUPLICATION_SECONDS)
        self._get_entries().remove(f"{chord_id}/count")

    def _fail_body(self, body: Signature, error: ChordError) -> None:
        try:
            self._backend.chord_error_from_stack(body, error)
        except _TEMPORARY_ERRORS:
            raise
        except Exception:  # as with a chain in Celery 5.4. Each further poll would call the error callbacks again
            _log.exception("cannot store the failure of a chord's body")

    def _read_states(self, task_ids: list[str]) -> "dict[str, TaskMeta]":
        found = self._backend.mget(map(self._backend.get_key_for_task, task_ids))
        return {
            task_id: {"status": PENDING, "result": None} if data is None else self._backend.decode_result(data)
            for task_id, data in zip(task_ids, found, strict=True)
        }

    def _read_unfinished_header(self, chord_id: str) -> HeaderIds | None:
        header: HeaderIds | None = self._read_states([chord_id])[chord_id]["result"]
        return header

    def _store_record(self, chord_id: str, state: str, header: HeaderIds | None, ttl: float) -> None:
        # A repeated send starts an inner chord again, which must not reopen it.
        key = stored_key(self._backend.get_key_for_task(chord_id))
        data = self._backend.encode({"status": state, "result": header})
        self._repeat(partial(self._put_state, key, data, ttl), data)


def _send_body(chord_id: str, body: Signature, values: list[Any], postponing: ErrorClasses) -> None:
    """Send a body. `find_purpose` knows this function, so that a full queue leaves the send to the next poll."""
    try:
        with repeatable_sends(chord_id):
            body.delay(values)
    except postponing:
        raise
    except Exception as error:
        raise ChordError(f"Callback error: {error!r}") from error


def _mark_of(body: dict[str, Any] | None) -> tuple[str, int] | None:
    """Return the id and size of the counted chord that has this body, or None."""
    mark: tuple[str, int] | None = body.get("options", {}).get(MARK_OPTION) if isinstance(body, dict) else None
    return mark


def _ids_of(results: list[AsyncResult]) -> HeaderIds:
    return [_ids_of(each.results) if isinstance(each, ResultSet) else each.id for each in results]


def _flatten(header: HeaderIds) -> Iterator[str]:
    for each in header:
        yield from _flatten(each) if isinstance(each, list) else [each]


def _values_of(header: "str | HeaderIds", states: "dict[str, TaskMeta]") -> Any:
    """Return the results of a header, or raise the ChordError of its first failed task."""
    if isinstance(header, list):
        return [_values_of(each, states) for each in header]
    value = states[header]["result"]
    if states[header]["status"] in PROPAGATE_STATES:
        raise ChordError(f"Dependency {header} raised {value!r}") from value if isinstance(value, Exception) else None
    return value
