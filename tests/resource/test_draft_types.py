"""With the plugin, mypy understands the spellings of a first draft. `make types` checks this file."""

import functools
from collections.abc import Callable
from dataclasses import field
from datetime import timedelta
from decimal import Decimal
from typing import ParamSpec, TypeVar, assert_type

import pytest

import copycat
from copycat import blocking
from copycat.errors import SerializationError
from copycat.resource import EventStream, StateMachine, command, query

P = ParamSpec("P")
R = TypeVar("R")


def logged(method: Callable[P, R]) -> Callable[P, R]:
    @functools.wraps(method)
    def wrapper(*arguments: P.args, **named: P.kwargs) -> R:
        return method(*arguments, **named)

    return wrapper


class Poll(StateMachine):
    votes: dict[str, int] = {}  # noqa: RUF012
    names: list[str] = field(default_factory=list)
    voted = EventStream[str]()

    def __init__(self) -> None:
        self.is_open = True

    @command
    @logged
    def vote(self, option: str) -> int:
        self.votes[option] = self.count(option) + 1
        return self.votes[option]

    @query
    def count(self, option: str) -> int:
        return self.votes.get(option, 0)

    @query
    def winner(self) -> str:
        return max(self.votes, key=self.count)

    @command
    def submit(self, *options: str, **weights: int) -> list[int]:
        self.executor.schedule(Decimal(10**6), self.close, "time", interval_ms=timedelta(days=1))
        return [self.vote(each) for each in (*options, *weights)]

    @command
    def close(self, reason: str) -> str:
        self.is_open = False
        return reason

    @command(id="remove")
    def delete(self, option: str) -> int:
        return self.votes.pop(option)

    @query
    def snapshot(self) -> dict[str, int]:
        return self.votes

    @command
    def start(self, hours: int) -> bool:
        return self.is_open

    def helper(self) -> None:
        assert_type(self.close("early"), str)
        self.vote(1)  # type: ignore[arg-type]  # wrong on purpose


class DoublePoll(Poll):
    @command
    def vote(self, option: str) -> int:
        super().vote(option)
        return assert_type(super().vote(option), int)

    @command
    def close(self, reason: str) -> str:
        return super().close(reason).upper()


async def test_operation_is_a_future_on_a_handle_and_a_plain_call_inside() -> None:
    async with copycat.open(resources=[DoublePoll]) as cc:
        poll = await cc.create("poll", DoublePoll)

        assert assert_type(await poll.submit("soup", tea=1), list[int]) == [2, 2]
        assert assert_type(await poll.delete("tea"), int) == 2
        assert assert_type(await poll.close("late"), str) == "LATE"


def test_blocking_handle_has_typed_operations() -> None:
    with blocking.open(resources=[DoublePoll]) as cc:
        poll = cc.create("poll", DoublePoll)

        assert assert_type(poll.vote("soup"), int) == 2
        assert assert_type(poll.with_timeout(20).winner(), str) == "soup"
        assert assert_type(poll.close("late"), str) == "LATE"
        assert assert_type(poll.start(1), bool) is False
        assert assert_type(poll.start(Poll.count, "soup").get(), int) == 2
        assert assert_type(cc.get("poll", DoublePoll).delete("soup"), int) == 2
        assert assert_type(poll(Poll.count, "soup"), int) == 0
        with pytest.raises(SerializationError):
            poll.vote(1)  # type: ignore[arg-type]  # wrong on purpose
        with pytest.raises(AttributeError):
            poll.helper()  # type: ignore[attr-defined]  # wrong on purpose
