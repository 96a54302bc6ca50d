"""Chords, in which the last task of the header sends the body.

The outcomes of the header decide whether a chord is complete. The count only says when to read them, so a task that is
counted twice causes one more read. A task that is not counted, as after a kill, causes a delay: each chord also has one
slow poll, which reads the same outcomes.

A chord has four parts:

- The *mark*, in the options of the body, has the chord's id and size. Celery copies it into the header's messages.
- The *record* is the state of a task with the chord's id. It is STARTED, with the ids of the header, and then SUCCESS.
- The *outcomes* are what the header's tasks have returned or raised, stored under the chord's id until the chord ends.
  The tasks' states cannot serve instead: they expire, tasks write them, and two chords can have the same task ids.
- The *poll* is described in `chord_polls.py`.

A task that was revoked or killed, or ran in a worker of release 0.18, may have a finished state but no outcome. That
state then becomes its outcome, unless the state names another writer than this chord.

A process finishes a chord while it holds a claim, and stores SUCCESS last. If it is killed, the poll or the redelivered
task repeats the sends with the same delivery tags, so that the queues drop them.
"""

import logging
from collections import UserList
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from celery.app.task import Context
from celery.canvas import Signature
from celery.exceptions import ChordError, SoftTimeLimitExceeded
from celery.result import AsyncResult, ResultSet
from celery.states import FAILURE, PROPAGATE_STATES, READY_STATES, STARTED, SUCCESS
from kombu.exceptions import EncodeError, OperationalError

from copycat import PersistenceMode
from copycat.blocking import DistributedMap
from copycat.celery.chord_polls import (
    BODY_ARGUMENT,
    POLL_SECONDS_MAX,
    POLL_SECONDS_MIN,
    POLL_TASK,
    TASK_IDS_ARGUMENT,
    adapt_poll_sends,
    find_queues,
    lacks_error_callback,
    route_unknown_tasks,
    send_poll,
)
from copycat.celery.messages import CHORD_DEDUPLICATION_SECONDS, is_send_repeatable, new_chord_id, repeatable_sends
from copycat.celery.refusals import TROUBLE_OR_SWITCH
from copycat.errors import PermissionDeniedError, TooLargeError, UnknownResourceError
from copycat.plugins import stored_key
from copycat.util.clock import monotonic

if TYPE_CHECKING:
    from copycat.celery.results import Backend, TaskMeta

_log = logging.getLogger(__name__)

MARK_OPTION: Final = "copycat_chord"
QUEUES_OPTION: Final = "copycat_queues"
"""The option of a body that holds the queues of its tasks, as far as the chord's sender knows them."""
WRITER_FIELD: Final = "copycat_writer"
"""The field of a header task's state that holds the id of its chord, or `RUNNING_TASK`."""
RUNNING_TASK: Final = "task"
"""The writer of a finished state that a task has stored itself. The task may still return another value."""
CHORD_FIELD: Final = "copycat_chord"
"""The field that holds the id of the chord if the writer is `RUNNING_TASK`."""

RECORD_TTL_SECONDS: Final = 30 * 86400.0
"""How long an outcome lasts at most, and how long the record of an unfinished chord outlasts its latest poll."""
CLAIM_TTL_SECONDS: Final = 600.0
"""How long a claim lasts if its process lives, but could not release it."""

_TEMPORARY_ERRORS: Final = (*TROUBLE_OR_SWITCH, OperationalError, SoftTimeLimitExceeded)
_PERMISSION_ERRORS: Final = (PermissionDeniedError, UnknownResourceError)  # a user without any right sees no queue

ErrorClasses = tuple[type[BaseException], ...]
HeaderIds = list["str | HeaderIds"]
"""The ids of a header's tasks. A nested list stands for a group at the end of a chain or of an inner chord."""


class CountedChords:
    """Starts, counts and finishes the chords of a result backend.

    Args:
        get_entries: Returns the map of results.
        repeat: Makes a call, and repeats it while the cluster refuses it, as the backend does for a result.
        put_state: Stores a key's encoded state with a TTL, unless the stored state is SUCCESS.
        delete_many: Deletes the values of several keys.
    """

    def __init__(
        self,
        backend: "Backend",
        *,
        get_entries: Callable[[], DistributedMap[str, Any]],
        repeat: Callable[..., Any],
        put_state: Callable[[str, Any, float], None],
        delete_many: Callable[[list[str]], None],
    ) -> None:
        self._backend = backend
        self._app = backend.app
        self._get_entries = get_entries
        self._repeat = repeat
        self._put_state = put_state
        self._delete_many = delete_many

    def start(self, group_id: str, results: list[AsyncResult], body: Signature) -> None:
        """Mark the body of a chord whose header is about to be sent, send the poll, and store the record."""
        chord_id = new_chord_id()
        header = _ids_of(results)
        task_ids = list(_flatten(header))
        body.options[MARK_OPTION] = [chord_id, len(task_ids)]
        if not body.subtask_type:  # the options of a canvas would override the routes of its tasks
            _pin_route(body, self._app.tasks.get(body.task))
        body.options[QUEUES_OPTION] = find_queues(self._app, body)
        poll = partial(send_poll, self._backend, group_id, chord_id, task_ids, body)
        began = monotonic()
        poll()  # first, so that an outage raises what `delay()` raises
        if not is_send_repeatable():  # the queues drop a repeated header, so its tasks would not store states again
            self._repeat(partial(self._forget_finished_states, task_ids))
        self._store_record(chord_id, STARTED, header, RECORD_TTL_SECONDS)
        if monotonic() - began > POLL_SECONDS_MIN / 2:  # the poll may have found no record, and ended
            poll()

    def _forget_finished_states(self, task_ids: list[str]) -> None:
        """Forget the results of an earlier run with the same ids. A stored SUCCESS is never replaced."""
        for task_id, data in self._read(task_ids, self._backend.get_key_for_task).items():
            if self._backend.decode(data)["status"] in READY_STATES:
                self._backend.forget(task_id)

    def count(self, request: Context, state: str, result: Any) -> None:
        """Store the outcome of a header's task and count it, if its chord has a mark. After the last, finish it."""
        body = getattr(request, "chord", None)
        if (mark := mark_of(body)) is None or not request.id:
            return
        chord_id, size = mark
        try:
            self._store_outcome(chord_id, request.id, state, result)
            count = self._repeat(lambda: self._get_entries().add(_count_key(chord_id), ttl=RECORD_TTL_SECONDS))
            if 1 < count < size:
                return
            if (header := self._read_unfinished_header(chord_id)) is None:  # the task was delivered again after the end
                self._delete_many([_outcome_key(chord_id, request.id), _count_key(chord_id)])
            elif count >= size:
                # Only the worker of the poll is known to have the right to use the body's queue, and its callbacks.
                failure = (ChordError,) if lacks_error_callback(self._app, body) else ()
                self._finish_if_ready(chord_id, header, body, (*_TEMPORARY_ERRORS, *_PERMISSION_ERRORS, *failure))
        except Exception as error:  # Celery would call the error callbacks of the task, or reconnect its main loop
            _log.warning("cannot count or finish %s now, so its next poll will: %r", chord_id, error)

    def _store_outcome(self, chord_id: str, task_id: str, state: str, result: Any) -> None:
        def store(state: str, result: Any) -> None:
            data = self._backend.encode({"status": state, "result": self._backend.encode_result(result, state)})
            self._store(_outcome_key(chord_id, task_id), data, RECORD_TTL_SECONDS)

        try:
            store(state, result)
        except (EncodeError, TooLargeError) as error:  # no later attempt could store this outcome
            store(FAILURE, error)

    def poll(self, task_id: str) -> "TaskMeta | None":
        """If the caller is the poll of the chord `task_id`, try to finish the chord. Return SUCCESS if it is over."""
        task = self._app.current_worker_task
        arguments = task.request.kwargs if task is not None and task.name == POLL_TASK else {}
        mark = mark_of(arguments.get(BODY_ARGUMENT))
        if mark is None or mark[0] != task_id:
            return None
        adapt_poll_sends(self._app)
        arguments["interval"] = min(2 * arguments["interval"], POLL_SECONDS_MAX)  # Celery sends it with the next poll
        if (header := self._read_unfinished_header(task_id)) is None:
            self._delete_leftovers(task_id, arguments.get(TASK_IDS_ARGUMENT, []))
        elif not self._finish_if_ready(task_id, header, arguments[BODY_ARGUMENT], _TEMPORARY_ERRORS):
            if arguments["interval"] == POLL_SECONDS_MAX:
                self._backend.expire(self._backend.get_key_for_task(task_id), RECORD_TTL_SECONDS)
            return {"status": STARTED, "result": None}
        return {"status": SUCCESS, "result": None}

    def _delete_leftovers(self, chord_id: str, task_ids: list[str]) -> None:
        """Delete what a finished chord still has, because a killed process or a worker of 0.18 has finished it."""
        self._delete_many(list(self._read(_temporary_keys(chord_id, task_ids), str)))

    def _finish_if_ready(
        self, chord_id: str, header: HeaderIds, body: dict[str, Any] | None, postponing: ErrorClasses
    ) -> bool:
        """Send or fail the body if all tasks of the header have finished, and return whether the chord is over.

        Args:
            postponing: The errors that are raised, so that a poll finishes the chord. Other errors fail the body.
        """
        if (outcomes := self._collect_outcomes(chord_id, list(_flatten(header)))) is None:
            return False
        entries = self._get_entries()
        claim = f"{chord_id}/claim"
        token = uuid4().hex  # a repeated call may find its own claim
        take = partial(entries.put_if_absent, claim, token, ttl=CLAIM_TTL_SECONDS, mode=PersistenceMode.EPHEMERAL)
        try:
            if self._repeat(take) not in (None, token):
                return False
            if self._read_unfinished_header(chord_id) is not None:  # the previous claim may have ended just now
                self._finish(chord_id, self._app.signature(body).clone(), header, outcomes, postponing)
        finally:
            with suppress(*TROUBLE_OR_SWITCH):
                entries.remove(claim, token)
        return True

    def _collect_outcomes(self, chord_id: str, task_ids: list[str]) -> "dict[str, TaskMeta] | None":
        """Return the outcomes of all tasks, or None if a task has not finished."""
        stored = self._read(task_ids, partial(_outcome_key, chord_id))
        outcomes = {task_id: self._backend.decode(data) for task_id, data in stored.items()}
        # A success outranks a failure, as when the process of a task is killed just after it has stored its result.
        doubtful = [each for each in task_ids if each not in outcomes or outcomes[each]["status"] != SUCCESS]
        adopted = {}
        for task_id, data in self._read(doubtful, self._backend.get_key_for_task).items():
            state = self._backend.decode(data)
            is_news = state["status"] == SUCCESS if task_id in outcomes else state["status"] in READY_STATES
            if is_news and state.get(WRITER_FIELD, chord_id) == chord_id:
                outcomes[task_id] = state
                adopted[task_id] = data
        if all(each in outcomes for each in task_ids):
            return {task_id: self._backend.meta_from_decoded(outcome) for task_id, outcome in outcomes.items()}
        for task_id, data in adopted.items():  # the state may expire before the other tasks finish
            self._store(_outcome_key(chord_id, task_id), data, RECORD_TTL_SECONDS)
        return None

    def _finish(
        self,
        chord_id: str,
        body: Signature,
        header: HeaderIds,
        outcomes: "dict[str, TaskMeta]",
        postponing: ErrorClasses,
    ) -> None:
        del body.options[MARK_OPTION]  # Celery would pass it on to the tasks of an inner chord
        route_unknown_tasks(self._app, body, body.options.pop(QUEUES_OPTION, {}))
        try:
            _send_body(chord_id, body, _values_of(header, outcomes), postponing)
        except postponing:
            raise
        except ChordError as error:
            _log.exception("%s has failed", chord_id)
            self._fail_body(body, error)
        self._store_record(chord_id, SUCCESS, None, CHORD_DEDUPLICATION_SECONDS)
        self._delete_many(_temporary_keys(chord_id, list(outcomes)))

    def _fail_body(self, body: Signature, error: ChordError) -> None:
        try:
            self._backend.chord_error_from_stack(body, error)
        except _TEMPORARY_ERRORS:
            raise
        except Exception:  # as with a chain in Celery 5.4. Each further poll would call the error callbacks again
            _log.exception("cannot store the failure of a chord's body")

    def _read(self, names: list[str], key_of: Callable[[str], str | bytes]) -> dict[str, Any]:
        """Return the stored value of each name that has one."""
        found = self._backend.mget(map(key_of, names)) if names else []
        return {name: data for name, data in zip(names, found, strict=True) if data is not None}

    def _read_unfinished_header(self, chord_id: str) -> HeaderIds | None:
        data = self._backend.get(self._backend.get_key_for_task(chord_id))
        header: HeaderIds | None = None if data is None else self._backend.decode(data)["result"]
        return header

    def _store_record(self, chord_id: str, state: str, header: HeaderIds | None, ttl: float) -> None:
        # A repeated send starts an inner chord again, which must not reopen it.
        data = self._backend.encode({"status": state, "result": header})
        self._store(self._backend.get_key_for_task(chord_id), data, ttl)

    def _store(self, key: str | bytes, data: str | bytes, ttl: float) -> None:
        self._repeat(partial(self._put_state, stored_key(key), data, ttl), data)


def _send_body(chord_id: str, body: Signature, values: list[Any], postponing: ErrorClasses) -> None:
    """Send a body. `find_purpose` knows this function, so that a full queue leaves the send to the next poll."""
    try:
        with repeatable_sends(chord_id):
            body.delay(values)
    except postponing:
        raise
    except Exception as error:
        raise ChordError(f"Callback error: {error!r}") from error


def _pin_route(body: Signature, task: object) -> None:
    """Copy the route of a body's task into its options, because the worker that sends the body may lack that task."""
    for name in ("queue", "exchange", "routing_key"):
        if isinstance(value := getattr(task, name, None), str):
            body.options.setdefault(name, value)


def mark_of(body: dict[str, Any] | None) -> tuple[str, int] | None:
    """Return the id and size of the counted chord that has this body, or None."""
    mark: tuple[str, int] | None = body.get("options", {}).get(MARK_OPTION) if isinstance(body, dict) else None
    return mark


def _count_key(chord_id: str) -> str:
    return f"{chord_id}/count"


def _outcome_key(chord_id: str, task_id: str) -> str:
    return f"{chord_id}/outcome/{task_id}"


def _temporary_keys(chord_id: str, task_ids: list[str]) -> list[str]:
    """Return the keys that a chord needs only until it ends."""
    return [*(_outcome_key(chord_id, task_id) for task_id in task_ids), _count_key(chord_id)]


def _ids_of(results: list[AsyncResult]) -> HeaderIds:
    # Celery has unrolled the groups of a list, but not those of a generator, which it wraps in a UserList.
    is_generator = isinstance(results, UserList)
    ids: HeaderIds = []
    for each in results:
        if not isinstance(each, ResultSet):
            ids.append(each.id)
        elif is_generator and getattr(each, "parent", None) is None:  # a group with a parent ends a chain or a chord
            ids += _ids_of(each.results)
        else:
            ids.append(_ids_of(list(each.results)))
    return ids


def _flatten(header: HeaderIds) -> Iterator[str]:
    for each in header:
        yield from _flatten(each) if isinstance(each, list) else [each]


def _values_of(header: "str | HeaderIds", outcomes: "dict[str, TaskMeta]") -> Any:
    """Return the results of a header, or raise the ChordError of its first failed task."""
    if isinstance(header, list):
        return [_values_of(each, outcomes) for each in header]
    value = outcomes[header]["result"]
    if outcomes[header]["status"] in PROPAGATE_STATES:
        raise ChordError(f"Dependency {header} raised {value!r}") from value if isinstance(value, Exception) else None
    return value
