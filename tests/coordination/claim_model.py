"""What becomes of claims, in two lists: the model that lines and pools on the servers are compared with."""

from typing import Any, ClassVar

from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, precondition, rule

from copycat.coordination.wait_queue import (
    ACQUIRE,
    GRANTED,
    LIST_REQUESTS,
    REFUSED,
    RELEASE,
    TIMED_OUT,
    WAITING,
    WITHDRAW,
)
from copycat.resource import StateMachine
from copycat.testing import StateMachineHarness

INSTANCES = st.integers(1, 2)
Key = tuple[Any, int, int]  # session, instance, request


class ClaimModel(RuleBasedStateMachine):
    """First come, first served. Subclass for a machine, and for what its claims ask for: one of one, here."""

    kind: ClassVar[type[StateMachine]]
    sessions = Bundle("sessions")

    def __init__(self) -> None:
        super().__init__()
        self.machine = StateMachineHarness(self.kind)
        self.now = self.machine.time
        self.requests = 0
        self.asks: dict[int, tuple[int, int]] = {}  # by request: permits, limit
        self.held: dict[Key, int] = {}  # the token
        self.waiting: list[Key] = []
        self.due: dict[int, int] = {}  # by request
        self.told: dict[int, list[tuple[int, int]]] = {}  # by session: event, request
        self.tokens: list[int] = []

    # -- for subclasses ------------------------------------------------------------------------------------------------

    def terms(self, permits: int, more: int) -> tuple[int, ...]:
        """What a claim has besides its number and its patience: permits and limit, if anything."""
        return ()

    def token_of(self, answer: Any) -> int:
        """That of a claim which was granted at once."""
        token: int = answer
        return token

    def holders(self) -> list[Key]:
        """Who holds, as the machine has it."""
        raise NotImplementedError

    # -- what happens --------------------------------------------------------------------------------------------------

    @rule(target=sessions)
    def begin(self) -> Any:
        session = self.machine.session()
        self.told[session.id] = []
        return session

    @rule(
        session=sessions,
        instance=INSTANCES,
        wait=st.sampled_from([-1, -1, 0, 1, 5, 1000]),
        permits=st.integers(1, 3),
        more=st.integers(0, 2),
    )
    def claim(self, session: Any, instance: int, wait: int, permits: int, more: int) -> None:
        if not session.is_open:
            return
        self.requests += 1
        key, terms = (session, instance, self.requests), self.terms(permits, more)
        self.asks[self.requests] = (permits, permits + more) if terms else (1, 1)
        is_free = not self.waiting and self.fits(key)
        answer = self.machine.apply(ACQUIRE, self.requests, wait, *terms, session=session, instance=instance)
        if is_free:
            self.grant(key, self.token_of(answer))
        elif wait == 0:
            assert answer == REFUSED
        else:
            assert answer == WAITING
            self.waiting.append(key)
            if wait > 0:
                self.due[self.requests] = self.now + wait

    @rule(session=sessions, instance=INSTANCES, back=st.integers(0, 5))
    def withdraw(self, session: Any, instance: int, back: int) -> None:
        if session.is_open:
            key = (session, instance, self.requests - back)
            self.machine.apply(WITHDRAW, key[2], session=session, instance=instance)
            self.gone(lambda each: each == key)

    @precondition(lambda self: self.tokens)
    @rule(session=sessions, back=st.integers(0, 4))
    def release(self, session: Any, back: int) -> None:
        if session.is_open:
            token = self.tokens[max(-len(self.tokens), -1 - back)]
            own = [key for key, held in self.held.items() if held == token and key[0] is session]
            assert self.machine.apply(RELEASE, token, session=session) is bool(own)
            self.gone(lambda each: each in own)

    @rule(session=sessions, expired=st.booleans())
    def end(self, session: Any, expired: bool) -> None:
        if session.is_open:
            (self.machine.expire if expired else self.machine.close)(session)
            self.gone(lambda each: each[0] is session)

    @rule(milliseconds=st.sampled_from([1, 4, 1000]))
    def advance(self, milliseconds: int) -> None:
        self.machine.advance(milliseconds / 1000)
        self.now += milliseconds
        for due, request in sorted((due, request) for request, due in self.due.items()):
            if due <= self.now and request in self.due:  # it may have been granted by one before it
                (key,) = [each for each in self.waiting if each[2] == request]
                self.told[key[0].id].append((TIMED_OUT, request))
                self.gone(lambda each, key=key: each == key)  # type: ignore[misc]  # a lambda with a default

    # -- what is to be -------------------------------------------------------------------------------------------------

    def in_use(self) -> int:
        return sum(self.asks[key[2]][0] for key in self.held)

    def fits(self, key: Key) -> bool:
        permits, limit = self.asks[key[2]]
        return self.in_use() + permits <= limit

    def grant(self, key: Key, token: int) -> None:
        assert token > max(self.tokens, default=0)
        self.held[key] = token
        self.tokens.append(token)

    def gone(self, is_gone: Any) -> None:
        """These claims have ended; whoever can be served then, from the first on, is."""
        for key in [each for each in self.waiting if is_gone(each)]:
            self.waiting.remove(key)
            self.due.pop(key[2], None)
        for key in [each for each in self.held if is_gone(each)]:
            del self.held[key]
        while self.waiting and self.fits(self.waiting[0]):
            key = self.waiting.pop(0)
            self.due.pop(key[2], None)
            self.told[key[0].id].append((GRANTED, key[2]))
            tokens = [event.arguments[1] for event in self.machine.events(key[0]) if event.arguments[0] == key[2]]
            self.grant(key, tokens[-1])

    @invariant()
    def it_is_the_same(self) -> None:
        line = self.machine.machine._wait_queue.values()
        assert self.holders() == list(self.held)
        assert [(each.session, each.instance, each.request_id) for each in line] == self.waiting
        holding, waiting, *shown = self.machine.query(LIST_REQUESTS, 100)
        assert (holding, waiting) == (len(self.held), len(self.waiting))
        assert [[(session_id, instance) for session_id, instance, *_ in claims] for claims in shown] == [
            [(session.id, instance) for session, instance, _ in claims] for claims in (self.held, self.waiting)
        ]
        for session in {key[0] for key in [*self.waiting, *self.held]}:
            assert [(event.id, event.arguments[0]) for event in self.machine.events(session)] == self.told[session.id]

    def teardown(self) -> None:
        self.machine.check_replay()
