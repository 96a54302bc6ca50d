"""Generated calls of Celery's result API, which run against any result backend.

A call is a function of an application and a `Case`. Its outcome is plain data that can be compared between backends.
"""

import copy
import enum
import pickle
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import celery
from celery import _state, states
from celery.app.task import Context
from celery.result import AsyncResult, ResultSet, result_from_tuple
from celery.worker.request import Request

from copycat.util.waiting import Backoff

SOON = 30.0


class Text(str):
    """Stays a subclass when it is joined, as Django's SafeString does."""


class Job(enum.StrEnum):
    NIGHTLY = "nightly"


IDS = ["a", "b", "c", "two words*", "größe/☃", "nul\0", "x" * 5000, "x" * 5000 + "y", Text("text"), Job.NIGHTLY]
ODD_IDS = [UUID(int=7), b"bytes", b"\xff", b"\xfe"]
INVALID_IDS = ["", 7]
VALUES = [
    *(None, 0, True, -1.5, 2**63, "", "é", "lone \udc80", b"\xff\x00", [1, (2, 3)], {"a": {"b": None}}, {1: 2}),
    *(Text("<b>"), Job.NIGHTLY, Decimal("1.10"), datetime(2030, 1, 2, tzinfo=UTC), UUID(int=1), {1, 2}),
]
LARGE = "x" * 1_100_000
ERRORS = [ValueError("no"), KeyError("k", 2), OSError(2, "gone"), celery.exceptions.Retry("later"), Exception()]
SETTINGS = [
    {},
    {"result_serializer": "pickle", "result_extended": True},
    {"result_serializer": "msgpack", "result_expires": timedelta(days=365 * 200)},
    {"result_compression": "zlib", "result_expires": None, "result_extended": True},
    {"result_serializer": "yaml", "result_expires": 0},
    {"result_backend_transport_options": {"global_keyprefix": "shop"}, "result_expires": "3600"},
    {"result_cache_max": 100, "result_failure_expires": 600, "result_backend_always_retry": True},
]


@dataclass
class Case:
    """The arguments from which a call takes what it needs."""

    id: object
    ids: list
    value: object
    error: Exception
    flag: bool

    @classmethod
    def draw(cls, random, name):
        invalid = [] if "Result" in name else INVALID_IDS  # with Redis, the destructor of an AsyncResult would raise
        return cls(
            id=random.choice([*IDS, *ODD_IDS, *invalid]),
            ids=random.sample(IDS, random.randint(1, 3)),
            value=LARGE if random.random() < 0.004 else random.choice(VALUES),
            error=random.choice(ERRORS),
            flag=random.random() < 0.5,
        )


def application(url, settings):
    """Create an application whose tasks wait in memory until `run_tasks` runs them."""
    app = celery.Celery("shop", broker="memory://", backend=url, set_as_current=False)
    app.conf.update(accept_content=["json", "pickle", "msgpack", "yaml"], **settings)
    return app


@contextmanager
def current(app):
    """Make `app` the current application, with a new backend: Redis's backend remembers results that were forgotten."""
    before = _state._tls.current_app
    app.set_current()
    app._backend = backend = app._get_backend()
    try:
        yield
    finally:
        _state._tls.current_app = before
        disconnect(backend)


def disconnect(backend):
    if "client" in vars(backend):
        backend.result_consumer.stop()
        backend.result_consumer._pubsub = None
        backend.client.connection_pool.disconnect()


def plain(value):
    """Return comparable data for a value. Of a time of completion, only the presence is compared."""
    match value:
        case BaseException():
            return type(value).__name__, repr(value.args)
        case AsyncResult() | ResultSet():
            return type(value).__name__, repr(value)
        case dict():
            return {key: bool(each) if key == "date_done" else plain(each) for key, each in value.items()}
        case list() | tuple():
            return [plain(each) for each in value]
    return value


def outcome(call, app, case):
    """Return what a call returns or raises."""
    with current(app):
        try:
            return "returned", plain(call(app, case))
        except celery.exceptions.TimeoutError:
            return "raised", "TimeoutError"  # which Celery words in two ways
        except Exception as error:
            is_from_task = any(type(error) is type(each) and error.args == each.args for each in ERRORS)
            return "raised", plain(error) if is_from_task else type(error).__name__


def _request(case):
    options = {"task": "shop.work", "args": [1], "kwargs": {"a": 2}, "hostname": "w1", "retries": 3, "parent_id": "p"}
    return Context(id=case.id, delivery_info={"routing_key": "orders"}, **options) if case.flag else None


def _result(app, case):
    return app.AsyncResult(case.id)


def _group(app, case):
    return app.GroupResult("group", [app.AsyncResult(each) for each in case.ids])


def _set(app, case):
    return app.ResultSet([app.AsyncResult(each) for each in case.ids])


def _key(app, case):
    key = "raw-" + case.ids[0]
    return key.encode() if case.flag else key


def _waiting(app, ids):
    """Return options for a wait whose outcome does not depend on the order in which results arrive."""
    found = [app.backend.get_state(each) for each in ids]
    is_ready = all(each in states.READY_STATES for each in found)
    failures = sum(each in states.PROPAGATE_STATES for each in found)
    return {"timeout": SOON if is_ready else 0, "interval": 0.001, "propagate": is_ready and failures < 2}


def _join(name, make):
    return lambda app, case: getattr(make(app, case), name)(**_waiting(app, case.ids))


def _get(app, case):
    seen = []
    value = _result(app, case).get(timeout=0, propagate=case.flag, callback=lambda *pair: seen.append(pair))
    return value, seen


def _get_after_parent(app, case):
    result = app.AsyncResult(case.ids[0], parent=app.AsyncResult(case.ids[-1]))
    return result.get(timeout=0, follow_parents=case.flag)


def _then(app, case):
    result, called = app.AsyncResult(case.ids[0]), []
    result.then(lambda each: called.append(each.id))
    result.get(timeout=0, propagate=False)
    return called


def _group_then(app, case):
    group, called = _group(app, case), []
    group.then(lambda each: called.append("group"))
    group[0].then(lambda each: called.append(each.id))
    group.get(**_waiting(app, case.ids))
    return sorted(called)  # with Redis, their order depends on which result arrives last


def _join_with_callback(app, case):
    seen = {}
    _group(app, case).join_native(callback=seen.__setitem__, **_waiting(app, case.ids))
    return seen


def _join_then_forget(app, case):
    """A group keeps the results that it has returned."""
    group = _group(app, case)
    group.get(**_waiting(app, case.ids))
    app.backend.forget(case.ids[0])
    return group.ready(), [each.result for each in group]


def _join_nested(app, case):
    options = _waiting(app, case.ids)
    inner = app.GroupResult("inner", [app.AsyncResult(each) for each in case.ids[1:]])
    return app.GroupResult("outer", [app.AsyncResult(case.ids[0]), inner]).join(**options)


def _iter_native(app, case):
    return dict(_group(app, case).iter_native(timeout=_waiting(app, case.ids)["timeout"], interval=0.001))


def _get_many(app, case):
    seen = {}
    options = {"READY_STATES": states.PROPAGATE_STATES | {"PROGRESS"}} if case.flag else {}
    found = app.backend.get_many(
        case.ids, interval=0.001, max_iterations=2, on_message=lambda meta: seen.update({meta["task_id"]: 1}), **options
    )
    return dict(found), seen


def _progress(make):
    """Return a call that receives the states of a running task. Each state makes the task store the next one."""

    def call(app, case):
        result, seen = app.AsyncResult(f"running-{threading.get_ident()}"), []
        steps = [(1, "PROGRESS"), (2, "PROGRESS"), (case.error, "FAILURE") if case.flag else (3, "SUCCESS")]

        def on_message(meta):
            seen.append((meta["result"], meta["status"]))
            if steps:
                app.backend.store_result(result.id, *steps.pop(0))

        result.forget()
        app.backend.add_pending_result(result)
        pauses = Backoff(0.001)
        while "client" in vars(app.backend) and not app.backend.client.pubsub_channels(f"*{result.id}"):
            pauses.sleep_blocking()  # Redis confirms a subscription later
        app.backend.store_result(result.id, 0, "STARTED")
        return make(app, result).get(timeout=5, interval=0.001, propagate=False, on_message=on_message), seen

    return call


def _copied(make, duplicate):
    def call(app, case):
        twin = duplicate(make(app, case))
        results = twin.results if isinstance(twin, ResultSet) else [twin]
        try:
            return twin, [(each.state, each.backend.as_uri() == app.backend.as_uri()) for each in results]
        finally:
            for each in results:
                disconnect(each.backend)

    return call


def _copied_backend(duplicate):
    def call(app, case):
        twin = duplicate(app.backend)
        try:
            return twin.get_state(case.id), twin.url == app.backend.url, twin.expires == app.backend.expires
        finally:
            disconnect(twin)

    return call


def _pickled(value):
    return pickle.loads(pickle.dumps(value))


def _store_with_child(app, case):
    request = Context(id=case.id, children=[app.AsyncResult(f"child-of-{case.flag}")])
    app.backend.mark_as_done(f"child-of-{True}", 1)
    return app.backend.mark_as_done(case.id, case.value, request=request)


def _set_value(app, case):
    value = [case.ids[0], b"bytes", 5][len(case.ids) - 1]
    return app.backend.set(_key(app, case), value, **({"expires": 600} if case.flag else {}))


def _expire(app, case):
    return bool(
        app.backend.expire(_key(app, case), [600, timedelta(days=365 * 200), -int(case.flag)][len(case.ids) - 1])
    )


def _method(make, name):
    return lambda app, case: getattr(make(app, case), name)()


def _attribute(make, name):
    return lambda app, case: getattr(make(app, case), name)


def _by_id(name):
    return lambda app, case: getattr(app.backend, name)(case.id)


WRITES = {
    "store_result": lambda app, case: app.backend.store_result(case.id, case.value, "PROGRESS", request=_request(case)),
    "mark_as_started": lambda app, case: app.backend.mark_as_started(case.id, pid=1),
    "mark_as_done": lambda app, case: app.backend.mark_as_done(case.id, case.value, request=_request(case)),
    "mark_as_done with children": _store_with_child,
    "mark_as_failure": lambda app, case: app.backend.mark_as_failure(case.id, case.error, "trace", _request(case)),
    "mark_as_retry": lambda app, case: app.backend.mark_as_retry(case.id, case.error, "trace", _request(case)),
    "mark_as_revoked": lambda app, case: app.backend.mark_as_revoked(case.id, "expired", _request(case)),
    "forget": _by_id("forget"),
    "GroupResult.save": _method(_group, "save"),
    "set": _set_value,
}
CALLS = {
    **WRITES,
    **{
        name: _by_id(name)
        for name in (
            *("get_state", "get_status", "get_result", "get_traceback", "get_children", "get_task_meta"),
            *("task_result_exists", "reload_task_result", "get_group_meta", "restore_group", "delete_group"),
        )
    },
    "reload_group_result": lambda app, case: app.backend.reload_group_result("group"),
    "cleanup": lambda app, case: (app.backend.cleanup(), app.backend.process_cleanup()),
    "as_uri": lambda app, case: app.backend.as_uri(include_password=case.flag) == app.conf.result_backend,
    "get": lambda app, case: app.backend.get(_key(app, case)),
    "mget": lambda app, case: app.backend.mget([_key(app, case)] * (len(case.ids) - 1)),
    "delete": lambda app, case: app.backend.delete(_key(app, case)),
    "expire": _expire,
    "incr": lambda app, case: app.backend.incr("count"),
    "get_many": _get_many,
    **{
        f"AsyncResult.{name}": _attribute(_result, name)
        for name in (
            *("state", "status", "result", "info", "traceback", "children", "name", "args", "kwargs", "worker"),
            *("retries", "queue", "supports_native_join"),
        )
    },
    **{
        f"AsyncResult.{name}": _method(_result, name)
        for name in ("ready", "successful", "failed", "exists", "forget", "maybe_throw", "as_tuple", "as_list")
    },
    "AsyncResult.date_done": lambda app, case: type(_result(app, case).date_done).__name__,
    "AsyncResult.get": _get,
    "AsyncResult.get after a parent": _get_after_parent,
    "AsyncResult.get with on_message": _progress(lambda app, result: result),
    "AsyncResult.then": _then,
    "AsyncResult.iterdeps": lambda app, case: list(_result(app, case).iterdeps(intermediate=case.flag)),
    "AsyncResult.collect": lambda app, case: list(_result(app, case).collect(timeout=0)),
    "AsyncResult.build_graph": lambda app, case: len(_result(app, case).build_graph(intermediate=True)),
    "result_from_tuple": lambda app, case: result_from_tuple(_group(app, case).as_tuple(), app).completed_count(),
    **{
        f"{kind}.{name}": _method(make, name)
        for kind, make in (("GroupResult", _group), ("ResultSet", _set))
        for name in ("ready", "waiting", "successful", "failed", "completed_count", "maybe_throw", "forget")
    },
    **{
        f"{kind}.{name}": _join(name, make)
        for kind, make in (("GroupResult", _group), ("ResultSet", _set))
        for name in ("get", "join", "join_native")
    },
    "GroupResult.get with on_message": _progress(lambda app, result: app.GroupResult("group", [result])),
    "GroupResult.join_native with callback": _join_with_callback,
    "GroupResult.get, then forget": _join_then_forget,
    "GroupResult.join nested": _join_nested,
    "GroupResult.iter_native": _iter_native,
    "GroupResult.then": _group_then,
    "GroupResult.restore": lambda app, case: app.GroupResult.restore("group", app=app),
    "GroupResult.delete": _method(_group, "delete"),
    **{
        f"{how} of {kind}": _copied_backend(duplicate) if make is None else _copied(make, duplicate)
        for how, duplicate in (("pickle", _pickled), ("copy", copy.copy), ("deepcopy", copy.deepcopy))
        for kind, make in (("AsyncResult", _result), ("GroupResult", _group), ("the backend", None))
    },
}


def add_tasks(app):
    """Define the tasks that `workflow` uses. Returns the list to which they add what they were called with."""
    calls = []

    def work(*arguments):
        calls.append(repr(arguments))
        return list(arguments)

    def fail(*arguments):
        raise ValueError(arguments[-1])

    def retry(self, *arguments):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return work(*arguments)

    def replace(self, *arguments):
        raise self.replace(celery.group([app.signature("work", [each]) for each in (*arguments, "more")], app=app))

    app.task(work, name="work", shared=False)
    app.task(work, name="ignored", shared=False, ignore_result=True)
    app.task(fail, name="fail", shared=False)
    app.task(fail, name="ignored failure", shared=False, ignore_result=True)
    app.task(retry, name="retry", shared=False, bind=True)
    app.task(replace, name="replace", shared=False, bind=True)
    return calls


def workflow(app, random):
    """Generate a chord, a group or a chain."""
    numbers = iter(range(1000))

    def task(names):
        number = next(numbers)
        return app.signature(random.choice(names), [number], task_id=f"{prefix}-{number}")

    def member(names, may_nest):
        shape = random.random()
        if shape < 0.15:
            return celery.chain(task(["work"]), task(names), app=app)
        if shape < 0.3 and may_nest:
            return celery.chord([task(["work"]), task(["work", "retry"])], task(["work"]), app=app)
        return task(names)

    prefix = random.getrandbits(64)
    kind = random.choice(["chord", "chord", "chord", "group", "chain"])
    names = ["work"] * 4 + ["retry", "replace"] + (["ignored"] if kind == "chord" else [])
    members = [member(names, kind == "chord") for _ in range(random.randint(1, 4))]
    for _ in range(random.choice([0, 0, 1, 2 if kind == "chord" else 1])):
        failure = task(["fail", "ignored failure"] if kind == "chord" else ["fail"])
        members.insert(random.randint(0, len(members)), failure)
    if kind == "chord":
        return celery.chord(members, task(["work"]), app=app)
    return celery.group(members, app=app) if kind == "group" else celery.chain(*members, app=app)


def run_tasks(app, random):
    """Run the tasks that were sent, and those that they send, in a random order."""
    waiting, polls = [], 0
    with app.connection_for_read() as connection:
        queue = app.amqp.queues[app.conf.task_default_queue](connection.default_channel)
        while polls < 20:  # a chord that cannot complete is polled forever
            waiting += iter(lambda: queue.get(no_ack=True, accept=["application/json"]), None)
            if not waiting:
                return
            others = [each for each in waiting if each.headers["task"] != "celery.chord_unlock"]
            message = random.choice(others) if others else waiting[0]
            polls = 0 if others else polls + 1
            waiting.remove(message)
            Request(message, app=app, task=app.tasks[message.headers["task"]]).execute()
