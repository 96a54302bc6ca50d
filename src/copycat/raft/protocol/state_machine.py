"""The tools of the author of a state machine: StateMachine, Commit, Session, Executor and Scheduled.

A state machine is a pure function of the log. It takes time from the log (`Executor.time`), never from a clock. It
draws no random numbers, does no I/O, and never iterates a set of strings where order matters. So every replica, and
every replay, computes the same.

Source: protocol §4, §5.7; ARCHITECTURE.md "Time comes from the log".
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol, Self, TypeVar

from copycat.errors import ConfigurationError
from copycat.raft.protocol.operations import ConsistencyLevel, Operation, check_methods, methods_of, type_arguments
from copycat.raft.protocol.rights import Right

GAP: Final = -1 << 63
"""The id of the event that tells a handle that it missed some: the least that travels; the others are yours.

Its argument is whether that is because the user may not read there any more; none means no.
"""


class Session(Protocol):
    """A client's session as a state machine sees it: the same object at every commit of that session.

    `id` is the log index of its registration, so ids grow and are never reused. `user` is whose certificate the client
    has: "user/ann", or "member/a" of a program that is a member; "" for one without.
    """

    @property
    def id(self) -> int: ...

    @property
    def is_open(self) -> bool:
        """Whether it has not ended yet."""

    @property
    def user(self) -> str: ...

    @property
    def hears_gaps(self) -> bool:
        """Whether the client understands that it misses events, see `Executor.publish`."""

    @property
    def _asks_again(self) -> bool:
        """Whether the client asks again when only a part of its entries has returned."""


class Commit:
    """One operation as it is applied.

    Args:
        index: its place in the log; for a query, the last index applied.
        time: what the leader's wall clock showed when it was appended, in milliseconds since 1970, never decreasing;
            only for display. Spans are measured in log time, with `Executor.time`.
        session: whose operation it is.
        instance: the handle within the session it came through; two handles are two participants.
    """

    __slots__ = ("index", "instance", "session", "time")

    def __init__(self, index: int, time: int, session: Session, instance: int) -> None:
        self.index = index
        self.time = time
        self.session = session
        self.instance = instance


Many = Callable[[Commit, list[list[Any]], list[Any]], None]
"""`many(commit, operations, results)`: several operations with one id, of one handle, in a loop of their own.

Each of `operations` is [resource, handle, id, *arguments]. `commit` is the first one's; each command has the index
after the one before it, queries have all the same. From the front on, the result of each is appended to `results`:
None, a bool, int, float, str or bytes. It may stop, or raise, before any of them: those without a result must not have
been begun, and are called one by one. State and results are to be as these calls would leave them; nothing is published
and no timer is set.
"""


class Scheduled(Protocol):
    """A timer of a state machine. `id` is its own forever, see `Executor.timer`."""

    @property
    def id(self) -> int: ...

    @property
    def due(self) -> int:
        """The log time from which on it fires (next)."""

    def cancel(self) -> None:
        """Never fire (again). Does nothing after the only firing or an earlier cancel."""


class Executor(Protocol):
    """The executor that `configure` is handed: registers operations, schedules timers, tells time."""

    @property
    def index(self) -> int:
        """The index being applied."""

    @property
    def time(self) -> int:
        """Log time in milliseconds: never falls, and runs while a leader does. Measure spans with it."""

    @property
    def version(self) -> int:
        """The version of the state machine that is in force here in the log, in `configure` always the first; see
        `StateMachine.upgrade`.
        """

    @property
    def sessions(self) -> Iterator[Session]:
        """The open sessions, in order of registration."""

    def session(self, session_id: int) -> Session | None:
        """The open session with this id: a machine that was restored finds those again whose ids it kept."""

    def timer(self, timer_id: int) -> Scheduled | None:
        """The timer with this `Scheduled.id`; None when it has fired for the last time or was cancelled."""

    def register(
        self,
        operation: type[Operation[Any]],
        callback: Callable[[Commit, Any], Any],
        *,
        check: Callable[[Commit, Any], None] | None = None,
        since: int = 1,
        until: int | None = None,
        needs: Right | None = None,
        frees: bool = False,
    ) -> None:
        """Call `callback(commit, operation)` for every operation of this class.

        Raises ConfigurationError when its id is taken or it has none, or for versions that the machine does not have.

        Args:
            check: for a command that is to be done together with commands to other resources, all or none. Called as
                `callback` before any of them is done, it raises what speaks against this one, and changes nothing. One
                of them may lack a check.
            since: the first version of the state machine that does so, and the first that does not any more. In the
                others the machine has no such operation, unless another is registered for them.
            until: the first version of the state machine that does so, and the first that does not any more. In the
                others the machine has no such operation, unless another is registered for them.
            needs: the rights that a user must have at the resource's path; None: WRITE for a command, READ for a query.
            frees: whether this command does nothing but remove, or lets others do so. Then members that are short of
                memory take it still, and no others.
        """

    def register_command(
        self,
        operation_id: int,
        callback: Callable[..., Any],
        *,
        many: Many | None = None,
        check: Callable[..., Any] | None = None,
        since: int = 1,
        until: int | None = None,
        needs: Right = Right.WRITE,
        frees: bool | Callable[..., bool] = False,
    ) -> None:
        """Call `callback(commit, *arguments)` for commands with this id, without an object for each.

        The arguments and the result are what MessagePack carries: None, bool, int of 64 bits, float, str, bytes, and
        lists and dicts of these.

        Raises ConfigurationError when the id is taken, or for versions that the machine does not have.

        Args:
            check: as for `register`, called with `commit` and the arguments. It may also return what speaks against the
                command, as a result is returned; None agrees.
            many: for an operation that is called very often: does what `callback` would for several that came together,
                see `Many`. None: each is called by itself.
            since: as for `register`; `frees` may also be a function of the arguments that says so.
            until: as for `register`; `frees` may also be a function of the arguments that says so.
            needs: as for `register`; `frees` may also be a function of the arguments that says so.
            frees: as for `register`; `frees` may also be a function of the arguments that says so.
        """

    def register_query(
        self,
        operation_id: int,
        callback: Callable[..., Any],
        *,
        many: Many | None = None,
        since: int = 1,
        until: int | None = None,
        needs: Right = Right.READ,
    ) -> None:
        """Register a query, as `register_command` does a command: neither may change state."""

    def register_check(self, operation_id: int, check: Callable[..., Any], *, needs: Right = Right.READ) -> None:
        """Have `check(commit, *arguments)` decide about commands to other resources that come together with it.

        It changes nothing. They are done if it returns None; anything else, which travels as a result does, is why
        none of them is. What it raises refuses them, too.

        Raises ConfigurationError when the id is taken.
        """

    def schedule(
        self, delay_ms: int, callback: Callable[..., None], *arguments: Any, interval_ms: int = 0
    ) -> Scheduled:
        """Call a bound method of the state machine after `delay_ms` of log time, then every `interval_ms` if not zero.

        The arguments are what a serializer encodes, and what they come back as, because timers are part of snapshots:
        an object of a class that is not registered is a dict. Fires before the entry whose time reaches it, in order of
        due time, never early. If very many are due together, some fire before later entries: see `overdue`. Legal only
        while a command or a session's start or end is applied.

        Raises ConfigurationError when the delay is not positive or the callback is not a method of the machine,
        SerializationError for arguments that cannot be encoded.
        """

    def overdue(self, callback: Callable[..., None]) -> int:
        """Count the timers that call this method, are due, and have yet to fire: with the next entries of the log.

        There are some only if very many are due together. A machine whose callers must not notice that compares
        `Scheduled.due` with `time`.
        """

    def cancel_all(self, callback: Callable[..., None]) -> None:
        """Cancel every timer that calls this method, at once, however many there are."""

    def let_go(self, container: dict[Any, Any] | list[Any]) -> None:
        """Free a large dict or list little by little. The machine has put another in its place, and nothing else refers
        to this one."""

    def copy(self, entries: dict[Any, Any]) -> Iterator[tuple[Any, Any]]:
        """Copy the items of a dict for `snapshot`, in the order in which they were added. They can be read once. A
        large dict is copied little by little, so the member keeps answering, unless `snapshot` itself reads them."""

    def publish(self, session: Session, instance: int, event_id: int, *arguments: Any, may_miss: bool = False) -> None:
        """Tell a handle something: `instance` of `session`, as they came with one of its commits.

        The client hears it once, and in the order of publishing, whichever server it is connected to or leads. The
        arguments are what MessagePack carries. A session that has ended is passed over. Legal only while a command or a
        session's start or end is applied, or a timer fires; never in a query.

        Args:
            may_miss: whether a client that does not keep up may miss it. The handle hears the event GAP then, before
                what comes later, and a `Subscription` calls `on_gap`. Too much of what must not be missed ends the
                session.
        """

    def publish_to(
        self, handles: Iterable[tuple[int, int]], event_id: int, *arguments: Any, may_miss: bool = False
    ) -> None:
        """`publish` to many handles, each a session's id and an instance: much quicker than one by one."""

    def encode_as(self, value: Any, kind: Any) -> bytes:
        """Encode a value that programs read as `kind`: the same on all members, although the class of some has a field
        more. Raises SerializationError for what is no `kind`, TooLargeError."""

    def all_have(self, operation_id: int) -> bool:
        """Whether the classes of all members have this command, as far as the log tells here."""


Hook = TypeVar("Hook", bound=Callable[..., None])


def own_sessions(hook: Hook) -> Hook:
    """Call this `expire` or `close` for sessions only that have sent commands to the resource.

    That is quicker where there are many resources. It may still be called for others, on one member and not on another:
    it must do nothing then.
    """
    hook.__dict__["is_for_own_sessions"] = True
    return hook


def found_sessions(hook: Hook) -> Hook:
    """Mark a hook as `own_sessions` does, for a machine whose `restore` asks `Executor.session` for those that have
    something here.

    Then the end of a session stays cheap after a snapshot, too, however many resources there are. Mark every hook.
    """
    hook.__dict__["is_for_found_sessions"] = True
    return own_sessions(hook)


def is_for_found_sessions(hook: Callable[..., None]) -> bool:
    """Whether `found_sessions` has marked it."""
    return getattr(hook, "is_for_found_sessions", False)


def is_for_own_sessions(hook: Callable[..., None]) -> bool:
    """Whether `own_sessions` has marked it."""
    return getattr(hook, "is_for_own_sessions", False)


class Derived:
    """The base of what a state machine keeps only to be quick: an order, an index. Subclass it for what holds that.

    It must follow from the rest of the state. Queries may change it, replicas may differ in it, and no snapshot
    holds it. It must therefore not influence any result, event or timer. A machine that rebuilds it at any moment must
    behave like one that never does. In particular, never count a limit on work in it, such as "skip at most 1,000
    stale entries", because a rebuilt index has other stale entries.
    """


class StatePart:
    """A part of the state that is no plain data, such as a database or an array. Subclass it for what holds that.

    The machine annotates the attribute, as all state, and makes the object in `__init__`. Its state goes into snapshots
    as the object says. One in the body of the class is a descriptor that gives each machine its own, as `EventStream`.
    """

    def snapshot(self) -> Iterable[Any]:
        """The state as it is now, in parts that a serializer encodes; the same on every replica."""
        raise NotImplementedError

    def restore(self, executor: "Executor", part: Any) -> None:
        """Take one of these parts, in their order: on an object that was just made."""
        raise NotImplementedError

    @found_sessions
    def leave(self, session: "Session") -> None:
        """A session has ended. This may be called for those only that have sent commands to the resource; marked with
        `found_sessions`, also after a snapshot."""

    def restored_from_backup(self, executor: "Executor") -> None:
        """The state continues as that of a new cluster, see `StateMachine.restored_from_backup`."""


class Attributes(Protocol):
    """The state of a machine that keeps it in annotated attributes; see `StateMachine.snapshot`."""

    def snapshot(self, machine: "StateMachine") -> list[Any]: ...

    def restore(self, machine: "StateMachine", parts: Iterable[Any]) -> None: ...


def is_shipped(type_name: str) -> bool:
    """Whether this is one of Copycat's own state machines."""
    return type_name.rpartition(".")[0] == "copycat"


def levels_of(machines: "Iterable[type[StateMachine]]") -> dict[str, int]:
    """The latest version of each type that can be upgraded, by name."""
    return {each.type_name: each.latest_version for each in machines if each.latest_version > each.type_version}


def _errors_by_name(machine: str, errors: Iterable[Any]) -> dict[str, type[Exception]]:
    """Raises ConfigurationError for what no client could be told."""
    found: dict[str, type[Exception]] = {}
    for error in errors:
        if not isinstance(error, type) or not issubclass(error, Exception) or issubclass(error, StopIteration):
            raise ConfigurationError(f"errors= of {machine} takes classes of exceptions, not {error!r}")
        found[error.__name__] = error
    return found


HANDED_IN: Final = frozenset({"commit", "executor"})


class _HandedIn:
    """An attribute that a machine with `@command` or `@query` has at times. Where it has none, this says why."""

    def __init__(self, when: str) -> None:
        self._when = when

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self._name = name

    def __get__(self, machine: object | None, owner: type[Any]) -> Any:
        raise AttributeError(f"{owner.__name__} has a self.{self._name} {self._when}")


class StateMachine:
    """The base of state machines, which do the same on all members of a cluster. Its operations are methods, see
    `copycat.resource.command`, or registered by `configure`.

    Override the session hooks when needed. Hooks run at one index everywhere, `expire` before `close`. An exception
    raised by an operation becomes its result on every replica. Annotate the attributes that are the state, in the body
    of the class, or override `snapshot` and `restore`.

    name: what the log and other programs know it by: `class Bank(StateMachine, name="acme.bank", version=1)`. A class
    with methods that are operations has its own name unless it says another.

    errors: classes of exceptions that programs get as themselves, and not as an ApplicationError, when an operation
    raises them: `class Bank(StateMachine, errors=[OverdrawnError])`. The caller gets a new error of that class or
    subclass, with the text only.

    Quotas count the elements of its annotated dicts, lists and sets, or use `__len__` if the class has one.

    Another version is another type, unless the class can run the earlier ones too: `version=3, upgrades=1` continues
    with resources of version 1, as they were, and becomes version 3 when every member has this class; see `upgrade`.
    """

    type_name: ClassVar[str] = ""
    type_version: ClassVar[int] = 1  # by which the catalog and clients know the type: the first that the class can run
    latest_version: ClassVar[int] = 1
    _errors: ClassVar[dict[str, type[Exception]]] = {}  # by name
    _attributes: Attributes  # set by the host that runs the machine

    # Handed to machines whose methods are operations. In others these names are free.
    if TYPE_CHECKING:
        commit: Commit
        executor: Executor

        # `create("bank", Bank)` is typed as a Bank, which has the operations. Its handle has these besides.
        def with_timeout(self, timeout: float | None) -> Self: ...
        def with_consistency(self, consistency: ConsistencyLevel) -> Self: ...
        def with_guard(self, guard: Any) -> Self: ...
    else:
        commit = _HandedIn("only while one of its operations runs: timers and hooks have no caller")
        executor = _HandedIn("when __init__ has returned, if it has a @command or a @query")

    def __init_subclass__(
        cls,
        name: str = "",
        version: int = 1,
        upgrades: int | None = None,
        errors: Iterable[type[Exception]] = (),
        **options: Any,
    ) -> None:
        super().__init_subclass__(**options)
        cls._errors = {**cls._errors, **_errors_by_name(cls.__name__, errors)}
        if type_arguments(cls):
            for method in methods_of(cls):
                setattr(cls, method.name, method.within(cls))
        methods = methods_of(cls)
        if methods:
            name = name or cls.__name__
            check_methods(methods, version)
            for base in cls.__mro__[: cls.__mro__.index(StateMachine)]:
                if taken := vars(base).keys() & HANDED_IN:
                    raise ConfigurationError(
                        f"{base.__name__}.{min(taken)} needs another name: a machine with a @command or a @query finds "
                        "the commit or the executor there"
                    )
        if version < 1:
            raise ConfigurationError(f"the version of state machine {cls.__name__} must be 1 or more, not {version}")
        if upgrades is not None and not (name and 1 <= upgrades < version):
            raise ConfigurationError(
                f"state machine {cls.__name__} needs a name, and upgrades= an earlier version than {version}, not "
                f"{upgrades}"
            )
        cls.type_name = name
        cls.type_version = upgrades or version
        cls.latest_version = version

    def configure(self, executor: Executor) -> None:
        """Register every operation."""

    def upgrade(self, version: int) -> None:
        """Set the attributes that are new in `version`, which this resource has from now on.

        Called on every member at one index, for each version after the first, one after another; for a resource that is
        created later, right after `configure`. It may publish and set timers. What it raises is logged and ignored.
        """

    def register(self, session: Session) -> None:
        """A session began."""

    def expire(self, session: Session) -> None:
        """A session ended because nothing was heard from it. See also `own_sessions`."""

    def close(self, session: Session) -> None:
        """A session ended, for whatever reason. See also `own_sessions`."""

    def _ignores_end_of_session(self, _session_id: int) -> bool:
        """Whether the end of this session certainly changes nothing. A session may have used very many resources."""
        return False

    def delete(self) -> None:
        """The resource was deleted: release what this holds."""

    def restored_from_backup(self) -> None:
        """The state continues as that of a new cluster, and every session of the old one has ended. What clients were
        told there of later indices did not happen here. See `copycat restore`.
        """

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def snapshot(self) -> Iterable[Any]:
        """The state, in parts that a serializer encodes. `restore` is handed equal ones.

        Return quickly, because nothing else happens meanwhile. A list is encoded at once, which suits a small state. An
        iterator is asked for its parts a few at a time while commands continue, so it must go over copies made here:
        `return iter_parts(executor.copy(self.entries))`, of entries that are replaced rather than changed. Parts of
        some kilobytes are best. Their order must be the same on every replica: that of a dict is, that of a set is not.

        Without an override this is every attribute annotated in the body of the class, as `accounts: dict[str, int]`.
        No command is applied until all are encoded, or copied: that is quicker for dicts and lists of plain values, and
        of dataclasses whose fields are annotated as such. Annotations say how it is decoded. Left out are those of
        ClassVar and Executor, and what is Derived. A StatePart says itself what it holds. Any other attribute, a
        Session among them, is a SnapshotError: keep `session.id`.
        """
        return self._attributes.snapshot(self)

    def _is_snapshot_exact(self) -> bool:
        """Whether a machine that is restored from a snapshot taken now behaves like this one.

        Only an old version of a shipped machine may say no, and only while some of its timers are overdue.
        """
        return True

    def _count_ended_entries(self) -> int:
        """Count the entries that clients no longer see, and that timers have yet to remove."""
        return 0

    def restore(self, parts: Iterable[Any]) -> None:
        """Become the state that `snapshot` handed over: once, on a machine that has just been configured.

        Parts of `iter_parts` are read with `rows`: `for part in parts: self.entries.update(rows(part, 2))`.

        Timers and sessions are there already: `Executor.timer` and `Executor.session` find them. An override takes
        every part. What it raises stops the member.
        """
        self._attributes.restore(self, parts)
